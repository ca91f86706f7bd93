# SPDX-License-Identifier: Apache-2.0
"""The newest vLLM that umbp supports is the one that ``make``, the manual and ``deploy/`` use."""

import os
import re
import subprocess
from pathlib import Path

import pytest
import run
import setup
from setup_env import layout, profiles, vllm_release
from setup_env.profiles import Host
from suite.parts import RELEASES_BETWEEN

from umbp.connector.vllm_compat.release import NEWEST, OLDEST, SUPPORTED
from umbp.doctor.software import PYTHON_LAST

DEBIAN = Host("Linux", "x86_64", (2, 36), "debian")
UBUNTU = Host("Linux", "x86_64", (2, 39), "ubuntu")

pytestmark = pytest.mark.shared


def read(*patterns: str) -> str:
    paths = [path for pattern in patterns for path in layout.ROOT.glob(pattern)]
    return "\n".join(path.read_text(encoding="utf-8") for path in paths)


def test_each_supported_release_has_an_environment() -> None:
    pins = re.findall(r"^vllm(?:-cpu)?==(\S+)", read("tools/requirements/*.txt"), re.M)
    minors = sorted(int(version.split(".")[1]) for version in (*pins, *RELEASES_BETWEEN))
    assert minors == list(range(OLDEST[1], NEWEST[1] + 1))
    assert vllm_release.pinned().startswith(f"0.{NEWEST[1]}.")


def test_the_extra_and_the_manual_name_the_supported_releases() -> None:
    assert f'vllm = ["vllm>=0.{OLDEST[1]},<0.{NEWEST[1] + 1}"]' in read("pyproject.toml")
    for page in ("README.md", "docs/models.md"):
        assert SUPPORTED in read(page), page


def test_images_have_the_newest_release() -> None:
    tags = re.findall(
        r"vllm-(?:umbp:[\d.]+-vllm|openai\S*:v?)([\d.]+)", read("deploy/*", "docs/*.md")
    )
    assert set(tags) == {vllm_release.pinned()}


@pytest.mark.parametrize(
    ("target", "arguments", "made", "used"),
    [
        ("demo", "", ["newest"], "newest"),
        ("demo", "--backend memory", ["newest"], "newest"),
        ("demo", "--backend=embedded", ["mori"], "best"),
        ("quick", "", ["newest"], "newest"),
        ("gpu", "--cpu", ["newest"], "newest"),
        *((target, "", [], "newest") for target in ("bench", "prove", "soak")),
    ],
)
def test_a_target_runs_on_the_newest_release_unless_it_needs_mori(
    target: str, arguments: str, made: list[str], used: str
) -> None:
    recipe = subprocess.check_output(
        ["make", "--dry-run", target, f"ARGS={arguments}"],
        cwd=layout.ROOT,
        env={"PATH": os.environ["PATH"]},
        text=True,
    )
    assert re.findall(r"--only (\w+)", recipe) == made
    assert set(re.findall(r"run\.py --profile (\w+)", recipe)) == {used}


@pytest.mark.parametrize(
    ("host", "minors", "built", "has_newest"),
    [
        (DEBIAN, (10, 11, 14), 14, True),
        (UBUNTU, (12,), 12, True),
        (UBUNTU, (10, 12), 12, True),  # `plain` has Python 3.10 there.
        (DEBIAN, (10,), 10, False),
        (UBUNTU._replace(architecture="aarch64"), (10,), 10, False),
    ],
)
def test_the_demo_makes_one_environment_and_runs_on_the_newest_that_it_can(
    host: Host,
    minors: tuple[int, ...],
    built: int,
    has_newest: bool,
    tmp_path: Path,
    monkeypatch: pytest.MonkeyPatch,
    capsys: pytest.CaptureFixture[str],
) -> None:
    found = {(3, minor): f"/3.{minor}" for minor in minors}
    folders, releases, started = [], [], []
    for name, path in (("ROOT", ""), ("ENVS", "envs"), ("LOCK", "lock"), ("PROFILES", "json")):
        monkeypatch.setattr(layout, name, tmp_path / path)
    monkeypatch.setattr(setup.uv, "find_interpreters", lambda: found)
    monkeypatch.setattr(setup, "this_host", lambda: host)
    monkeypatch.setattr(setup.environment, "_build", lambda plan, _: folders.append(plan.folder))
    monkeypatch.setattr(setup, "_build_mori", lambda plan, *_, **__: folders.append(plan.folder))
    monkeypatch.setattr(vllm_release, "prepare", lambda *one: releases.append(one))
    monkeypatch.setattr(os, "execvpe", lambda *one: started.append(one[2]))
    monkeypatch.delenv("PYTHONPATH", raising=False)

    assert setup.main(["--only", "newest"]) == 0
    run.main(["--profile", "newest", "--", "umbp", "demo"])

    folder, pinned = layout.environment_folder((3, built)), vllm_release.pinned()
    assert folders == [folder]
    assert releases == [(pinned, folder)] * has_newest
    assert not (has_newest and "mori" in profiles.read_profiles()), "its libraries are missing"
    (variables,) = started
    assert variables["VIRTUAL_ENV"] == str(folder)
    assert (variables.get("PYTHONPATH") == str(layout.release_folder(pinned))) == has_newest
    assert ("with an older vLLM" in capsys.readouterr().err) != has_newest


@pytest.mark.parametrize(("required", "status"), [("plain newest", 0), ("mori newest", 1)])
def test_the_set_up_fails_only_without_a_required_profile(required, status, tmp_path, monkeypatch):
    for name, path in (("ROOT", ""), ("ENVS", "envs"), ("LOCK", "lock"), ("PROFILES", "json")):
        monkeypatch.setattr(layout, name, tmp_path / path)
    monkeypatch.setattr(setup.uv, "find_interpreters", lambda: {(3, 11): "/3.11", (3, 14): "/3.14"})
    monkeypatch.setattr(setup, "this_host", lambda: DEBIAN)
    monkeypatch.setattr(setup.environment, "_build", lambda *_: None)
    monkeypatch.setattr(vllm_release, "prepare", lambda *_: None)

    assert setup.main(["--require", required]) == status

    assert profiles.read_profiles() == {"plain": "envs/py3.14", "newest": "envs/py3.14"}


def test_a_release_is_tested_on_the_newest_python_that_umbp_claims():
    assert profiles.PLAIN_VERSIONS[0] == PYTHON_LAST
    assert read(".python-version") == f"3.{PYTHON_LAST[1]}\n"
    assert f"Python 3.10 to 3.{PYTHON_LAST[1]} " in read("docs/models.md")


def test_mori_can_run_beside_the_newest_release(monkeypatch) -> None:
    started = []
    monkeypatch.setattr(run, "read_profiles", lambda: {"mori": "old", "newest": "new"})
    monkeypatch.setattr(os, "execvpe", lambda *one: started.append(one[2]))
    monkeypatch.setenv("PYTHONPATH", "own")
    run.main(["--profile", "mori", "--newest-vllm", "--", "umbp", "doctor"])
    (variables,) = started
    folders = layout.release_folder(vllm_release.pinned()), layout.ROOT / "tests/startup", "own"
    assert variables["PYTHONPATH"] == os.pathsep.join(map(str, folders))
    assert variables["VIRTUAL_ENV"] == str(layout.ROOT / "old")
    assert variables["UMBP_NEWER_PYTHON"] == "1"
