# SPDX-License-Identifier: Apache-2.0
"""Lets an environment import the Python files of another vLLM release than its own.

vLLM's newest releases have no CPU build. Most of vLLM is Python, so a new release can use the
compiled code and the dependencies of an older CPU build. `tools/vllm_cpu_kernels` has the few
kernels that the older build lacks.
"""

from __future__ import annotations

import os
import platform
import re
import shutil
import subprocess
import tempfile
import zipfile
from pathlib import Path

from setup_env import layout
from setup_env.console import NETWORK_ADVICE, SetupError, run_logged
from setup_env.files import replace_text

PIN = "vllm-newest.txt"
_KERNELS = "vllm_cpu_kernels"
_ENTRY_POINTS = f"""\
[vllm.platform_plugins]
older_cpu_build = {_KERNELS}:register
"""


def pinned() -> str:
    """Returns the release of vLLM that the profile `newest` uses."""
    text = (layout.REQUIREMENTS / PIN).read_text(encoding="utf-8")
    found = re.search(r"^vllm==(\S+)$", text, re.MULTILINE)
    assert found is not None, PIN
    return found[1]


def latest(python: Path) -> str:
    """Returns the newest release on the package index.

    Args:
        python: An interpreter that has pip.

    Raises:
        SetupError: The index cannot be reached.
    """
    command = [str(python), "-m", "pip", "index", "versions", "vllm", *_any_linux()]
    answer = subprocess.run(command, capture_output=True, text=True, check=False)
    found = re.match(r"vllm \((\S+)\)", answer.stdout)
    if found is None:
        raise SetupError(f"pip did not find the newest vLLM: {NETWORK_ADVICE}")
    return found[1]


def prepare(version: str, environment: Path) -> Path:
    """Makes a folder from which an environment imports this release of vLLM.

    Downloads the release unless an earlier call did.

    Args:
        version: The release, such as "0.35.0".
        environment: A virtual environment with a CPU build of vLLM.

    Returns:
        The folder, for `PYTHONPATH`.

    Raises:
        SetupError: The release cannot be downloaded.
    """
    folder = layout.release_folder(version)
    if not folder.exists():
        with tempfile.TemporaryDirectory(dir=layout.ENVS) as scratch:
            unpacked = Path(scratch) / "unpacked"
            _unpack(_download(version, environment, Path(scratch)), unpacked)
            unpacked.rename(folder)
    replace_text(_name(version, folder) / "entry_points.txt", _ENTRY_POINTS)
    _link(layout.ROOT / "tools" / _KERNELS, folder)
    for library in environment.glob("lib/python*/site-packages/vllm/*.so"):
        _link(library, folder / "vllm")
    return folder


def name_cpu_build(environment: Path) -> None:
    """Lists the distribution `vllm-cpu` also as `vllm`, whose version the command `vllm` needs."""
    (listed,) = environment.glob("lib/python*/site-packages/vllm_cpu-*.dist-info")
    for earlier in listed.parent.glob("vllm-*+cpu.dist-info"):
        shutil.rmtree(earlier)
    _name(listed.stem.partition("-")[2], listed.parent)


def _any_linux() -> list[str]:
    """Options that let pip download wheels that do not fit this machine's Python or glibc."""
    machine = platform.machine()
    tags = [f"manylinux_2_{minor}_{machine}" for minor in range(17, 50)]
    options = ["--only-binary", ":all:", "--python-version", "3.12"]
    return options + [word for tag in tags for word in ("--platform", tag)]


def _download(version: str, environment: Path, folder: Path) -> Path:
    command = [str(layout.environment_python(environment)), "-m", "pip", "download", "--no-input"]
    command += ["--progress-bar", "off", "--no-deps", "--no-cache-dir", "-d", str(folder)]
    command += [*_any_linux(), f"vllm=={version}"]
    run_logged(command, f"vllm-{version}", advice=NETWORK_ADVICE)
    return next(folder.glob("*.whl"))


def _unpack(wheel: Path, folder: Path) -> None:
    """Unpacks the Python files of the package `vllm`, and nothing else."""
    with zipfile.ZipFile(wheel) as archive:
        names = archive.namelist()
        chosen = [name for name in names if name.startswith("vllm/") and name.endswith(".py")]
        archive.extractall(folder, chosen)


def _name(version: str, folder: Path) -> Path:
    """Writes vLLM's metadata, and returns their folder. "cpu" in the version means a CPU build."""
    listed = folder / f"vllm-{version}+cpu.dist-info"
    listed.mkdir(exist_ok=True)
    metadata = f"Metadata-Version: 2.1\nName: vllm\nVersion: {version}+cpu\n"
    replace_text(listed / "METADATA", metadata)
    return listed


def _link(target: Path, folder: Path) -> None:
    link = folder / target.name
    if not link.is_symlink() or os.readlink(link) != str(target):
        link.unlink(missing_ok=True)
        link.symlink_to(target)
