# SPDX-License-Identifier: Apache-2.0
"""Builds the virtual environments with uv."""

from __future__ import annotations

import hashlib
import os
from concurrent.futures import ThreadPoolExecutor
from typing import TYPE_CHECKING

from setup_env import layout, uv, vllm_release
from setup_env.console import run_logged
from setup_env.runner import profile_environment

if TYPE_CHECKING:
    from pathlib import Path

    from setup_env.console import Console
    from setup_env.profiles import Plan

_TORCH = "torch.txt"
_LEFT_OUT = "left-out.txt"
_PROJECT = ("pyproject.toml", "umbp/__init__.py")


def build(console: Console, *plans: Plan) -> list[str]:
    """Brings environments up to date, side by side. Returns a digest of each one's inputs."""
    with ThreadPoolExecutor() as pool:
        return list(pool.map(lambda plan: _build(plan, console), plans))


def _build(plan: Plan, console: Console) -> str:
    folder = plan.folder
    python, record = layout.environment_python(folder), folder / "setup-digest"
    pins = [plan.vllm_requirements, "dev.txt", *(["mori.txt"] if plan.with_mori else [])]
    inputs = [layout.REQUIREMENTS / name for name in (*pins, _TORCH, _LEFT_OUT)]
    inputs += [layout.ROOT / name for name in _PROJECT]
    digest = hashlib.sha256("".join(map(_read, inputs)).encode()).hexdigest()
    # An environment breaks if it is moved, or if its interpreter is removed.
    if not (python.exists() and str(folder) in _read(folder / "bin" / "activate")):
        uv.run(f"{folder.name}-venv", "venv", "--clear", "--python", plan.python, folder)
    if _read(record) == digest:
        return digest
    record.unlink(missing_ok=True)
    with console.step(f"{folder.name}: install vLLM, the tools and umbp"):
        # Relative paths, because uv splits some of these at spaces.
        files = [f"--directory={layout.REQUIREMENTS}", *(f"--requirements={one}" for one in pins)]
        files += [f"--overrides={_TORCH}", f"--excludes={_LEFT_OUT}"]
        project = ["--editable", str(layout.ROOT), "--reinstall-package=umbp"]
        uv.run(f"{folder.name}-install", "pip", "install", "--python", python, *files, *project)
        vllm_release.name_cpu_build(folder)
    with console.step(f"{folder.name}: check that vLLM can be imported"):
        run_logged(
            [python, "-c", "from vllm import LLM"],
            f"{folder.name}-check",
            advice=f"vLLM cannot be imported; remove {folder} and run this again",
            # Later programs then find the bytecode of everything that this check imports.
            environment=profile_environment("plain", folder, os.environ),
        )
    record.write_text(digest, encoding="utf-8")
    return digest


def _read(file: Path) -> str:
    return file.read_text(encoding="utf-8") if file.exists() else ""
