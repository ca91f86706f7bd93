# SPDX-License-Identifier: Apache-2.0
"""Every command works right after `pip install .`, without vLLM, torch or MORI."""

import json
import os
import re
import shutil
import subprocess
import sys
from collections.abc import Callable
from pathlib import Path

import pytest
from manifest_files import write
from traced_cores import traced, whole_life

import umbp
from umbp.cli.main import app

pytestmark = [pytest.mark.network, pytest.mark.xslow]

ROOT = Path(__file__).parents[2]

Run = Callable[..., "subprocess.CompletedProcess[str]"]


@pytest.fixture(scope="module")
def run(tmp_path_factory: pytest.TempPathFactory) -> Run:
    """Runs a program of a new environment in which only umbp was installed."""
    folder = tmp_path_factory.mktemp("install")
    # pip would write its build folder into the source.
    ignored = shutil.ignore_patterns("__pycache__")
    (folder / "source").mkdir()
    # The image's wheel is built from only these files, and Docker copies a link as a link.
    copied = re.findall(r"^COPY (.+) \S+$", (ROOT / "deploy/Dockerfile").read_text(), re.M)
    for name in " ".join(copied).split():
        if (ROOT / name).is_dir():
            shutil.copytree(ROOT / name, folder / "source" / name, symlinks=True, ignore=ignored)
        else:
            shutil.copy(ROOT / name, folder / "source")
    environment = {name: text for name, text in os.environ.items() if "PYTHON" not in name}

    def run(program: str, *arguments: str) -> "subprocess.CompletedProcess[str]":
        return subprocess.run(
            [folder / "new/bin" / program, *arguments],
            env=environment,
            cwd=folder,
            capture_output=True,
            text=True,
            check=False,
        )

    python = str(folder / "new/bin/python")
    for command in (
        ["venv", "--without-pip", str(folder / "new")],
        ["pip", "--python", python, "install", "--no-compile", "--quiet", str(folder / "source")],
    ):
        subprocess.run([sys.executable, "-m", *command], env=environment, check=True)
    shutil.rmtree(folder / "source")
    return run


def test_the_environment_has_no_vllm_and_no_torch(run: Run) -> None:
    program = "import importlib.util as u; print(u.find_spec('vllm'), u.find_spec('torch'))"
    assert run("python", "-c", program).stdout == "None None\n"
    assert run("umbp", "--version").stdout.startswith(f"umbp {umbp.__version__} (Python ")


def test_every_command_has_help(run: Run) -> None:
    for command in app.registered_commands:
        assert command.callback is not None
        done = run("umbp", command.callback.__name__.replace("_", "-"), "--help")
        assert (done.returncode, done.stderr) == (0, "")
    for kind in ("standalone", "master"):
        assert run("umbp", "serve", kind, "--help").stdout.startswith("Usage: umbp serve")


def test_the_wheel_has_the_dashboard_the_alerts_the_units_and_the_manifests(run: Run) -> None:
    files = {path.name: path for path in (ROOT / "deploy").iterdir() if path.name != "Dockerfile"}
    files["dashboard.json"] = ROOT / "dashboards/umbp.json"
    assert run("umbp", "file").stdout.split() == sorted(files)
    for name, path in files.items():
        assert run("umbp", "file", name).stdout == path.read_text()
    done = run("umbp", "file", "umbp.json")
    assert (done.returncode, done.stdout) == (2, "")
    assert "no file 'umbp.json'; choose one of alerts.yml, dashboard.json" in done.stderr


@pytest.mark.skipif(not (shutil.which("gcc") and shutil.which("make")), reason="needs gcc and make")
def test_the_wheel_builds_the_hip_runtime_on_cuda(run: Run) -> None:
    _, where, problem = run("umbp", "mori-setup").stdout.splitlines()
    assert Path(where.removeprefix("it is in "), "libamdhip64.so.7").exists()
    assert problem.startswith("MORI is not installed")


def test_commands_work_or_say_what_is_missing(run: Run, tmp_path: Path) -> None:
    manifest = str(write(tmp_path / "a.manifest.json"))
    trace = tmp_path / "a.trace.jsonl"
    whole_life(traced(trace), "a", 1.0)
    for arguments, status, expected in (
        (["options", "memory"], 0, "total_capacity_bytes = null"),
        (["backends"], 0, "PyTorch is not installed"),
        (["explain", manifest, manifest], 0, "the engines can share KV"),
        (["trace", str(trace)], 0, "the replay is equal"),
        (["demo"], 2, "pip install vllm"),
        (["serve", "master", "--address", "127.0.0.1:15557"], 1, "MORI is not installed"),
    ):
        done = run("umbp", *arguments)
        assert expected in done.stdout + done.stderr
        assert "Traceback" not in done.stderr
        assert done.returncode == status
    done = run("umbp", "doctor", "--json")
    findings = {one["subject"]: one["level"] for one in json.loads(done.stdout)["findings"]}
    assert done.returncode == 1
    assert (findings["vLLM"], findings["options"], findings["host memory"]) == ("fail", "ok", "ok")
