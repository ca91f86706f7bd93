# SPDX-License-Identifier: Apache-2.0
"""Any vLLM release can take the place of an environment's own: downloaded once, and found first."""

import os
import subprocess
import sys
import types
import zipfile
from collections.abc import Sequence
from pathlib import Path
from typing import Any

import pytest

sys.path.insert(0, str(Path(__file__).resolve().parents[2] / "tools"))

import next_release
import vllm_needs
from setup_env import layout, vllm_release
from setup_env.console import SetupError
from setup_env.runner import in_front

pytestmark = pytest.mark.slow

FILES = ("vllm/__init__.py", "vllm/v1/core.py", "vllm/_C.so", "vllm/a.json", "other/__init__.py")


@pytest.fixture
def envs(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Path:
    """A folder for environments, with one that has compiled code of vLLM."""
    monkeypatch.setattr(layout, "ENVS", tmp_path)
    monkeypatch.setattr(layout, "LOCK", tmp_path / "lock")
    compiled = tmp_path / "py" / "lib" / "python3.11" / "site-packages" / "vllm" / "_C.abi3.so"
    compiled.parent.mkdir(parents=True)
    compiled.touch()
    return tmp_path


@pytest.fixture
def downloads(envs: Path, monkeypatch: pytest.MonkeyPatch) -> list[Sequence[Any]]:
    """Every call of pip, which brings a small wheel."""
    calls: list[Sequence[Any]] = []

    def download(command: Sequence[Any], log_name: str, *, advice: str) -> None:
        if "download" not in command:
            return  # This compiles the files.
        calls.append(command)
        folder = Path(command[command.index("-d") + 1])
        with zipfile.ZipFile(folder / "vllm-9.9-py3-none-any.whl", "w") as wheel:
            for name in FILES:
                wheel.writestr(name, name)

    monkeypatch.setattr(vllm_release, "run_logged", download)
    return calls


# -- one release -------------------------------------------------------------------------------


def test_a_release_is_its_python_files_and_the_compiled_code_of_the_environment(
    envs: Path, downloads: list[Sequence[Any]]
) -> None:
    folder = vllm_release.prepare("9.9", envs / "py")
    files = {str(path.relative_to(folder)) for path in (folder / "vllm").rglob("*.*")}
    assert files == {"vllm/__init__.py", "vllm/v1/core.py", "vllm/_C.abi3.so"}
    assert not list(envs.rglob("*.whl")), "the wheel is large, and not needed any more"


def test_a_release_is_downloaded_once(envs: Path, downloads: list[Sequence[Any]]) -> None:
    for _ in range(2):
        vllm_release.prepare("9.9", envs / "py")
    assert len(downloads) == 1
    vllm_release.prepare("9.10", envs / "py")
    assert [command[-1] for command in downloads] == ["vllm==9.9", "vllm==9.10"]


@pytest.mark.parametrize("name", ["METADATA", "entry_points.txt"])
def test_a_program_reads_whole_metadata_while_another_set_up_runs(envs, downloads, name):
    file = vllm_release.prepare("9.9", envs / "py") / "vllm-9.9+cpu.dist-info" / name
    whole = file.read_text()
    file.write_text("what the program has opened")
    with file.open() as opened:
        vllm_release.prepare("9.9", envs / "py")
        assert opened.read() == "what the program has opened"
    assert file.read_text() == whole


def test_a_failed_download_is_tried_again(
    envs: Path, downloads: list[Sequence[Any]], monkeypatch: pytest.MonkeyPatch
) -> None:
    def fail(command: Sequence[Any], log_name: str, *, advice: str) -> None:
        raise SetupError("no network: try again")

    with monkeypatch.context() as offline:
        offline.setattr(vllm_release, "run_logged", fail)
        with pytest.raises(SetupError):
            vllm_release.prepare("9.9", envs / "py")
    vllm_release.prepare("9.9", envs / "py")
    assert len(downloads) == 1


def test_vllm_takes_it_for_a_cpu_build_and_finds_the_platform(
    envs: Path, downloads: list[Sequence[Any]]
) -> None:
    folder = vllm_release.prepare("9.9", envs / "py")
    script = (
        "from importlib import metadata\n"
        "print(metadata.version('vllm'))\n"
        "(plugin,) = metadata.entry_points(group='vllm.platform_plugins')\n"
        "print(plugin.load()())"
    )
    variables = in_front(folder, {**os.environ, "PYTHONPATH": "/mine"})
    assert variables["PYTHONPATH"] == f"{folder}{os.pathsep}/mine"
    command = [sys.executable, "-c", script]
    done = subprocess.run(command, env=variables, capture_output=True, text=True, check=True)
    assert done.stdout == "9.9+cpu\nvllm_cpu_kernels.platform.OlderBuildPlatform\n"


@pytest.mark.parametrize(
    ("answer", "version"),
    [("vllm (1.12.3)\nAvailable versions: 1.12.3, 1.2\n", "1.12.3"), ("", "")],
)
def test_the_newest_release_is_what_pip_finds(
    monkeypatch: pytest.MonkeyPatch, answer: str, version: str
) -> None:
    result = types.SimpleNamespace(stdout=answer)
    monkeypatch.setattr(subprocess, "run", lambda *_, **__: result)
    if version:
        assert vllm_release.latest(Path("python")) == version
    else:
        with pytest.raises(SetupError, match="check the network"):
            vllm_release.latest(Path("python"))


# -- make next ---------------------------------------------------------------------------------


def test_the_command_runs_on_the_release_that_was_asked_for(
    envs: Path, downloads: list[Sequence[Any]], monkeypatch: pytest.MonkeyPatch
) -> None:
    started: list[tuple[str, list[str], dict[str, str]]] = []
    monkeypatch.setattr(os, "execvpe", lambda *arguments: started.append(arguments))
    monkeypatch.setattr(next_release, "read_profiles", lambda: {"newest": str(envs / "py")})
    monkeypatch.delenv("PYTHONPATH", raising=False)
    next_release.main(["--vllm", "9.9", "--", "python", "-m", "pytest"])
    ((program, command, environment),) = started
    assert (program, command) == ("python", ["python", "-m", "pytest"])
    assert environment["PYTHONPATH"] == str(layout.release_folder("9.9"))
    assert environment["UMBP_ALLOW_ANY_VLLM"] == "1"


def test_without_the_profile_it_says_what_to_do(
    envs: Path, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    monkeypatch.setattr(next_release, "read_profiles", dict)
    assert next_release.main(["--", "python"]) == 2
    message = "next_release: there is no profile newest: `make setup` says why\n"
    assert capsys.readouterr().err == message


# -- what umbp needs ---------------------------------------------------------------------------


def test_every_import_from_vllm_is_a_need(tmp_path: Path) -> None:
    (tmp_path / "umbp").mkdir()
    source = "import vllm.a\nimport os\n\ndef late():\n    from vllm.b import c, d\n"
    (tmp_path / "umbp" / "one.py").write_text(source)
    needs = [(str(need), need.place) for need in vllm_needs.imports(tmp_path)]
    assert needs == [
        ("vllm.a", "umbp/one.py:1"),
        ("vllm.b.c", "umbp/one.py:5"),
        ("vllm.b.d", "umbp/one.py:5"),
    ]


def test_an_import_for_some_releases_is_no_need(tmp_path: Path) -> None:
    (tmp_path / "umbp").mkdir()
    (tmp_path / "umbp" / "one.py").write_text(
        "def one():\n"
        "    if is_old:\n"
        "        import vllm.in_a_branch\n"
        "    try:\n"
        "        import vllm.tried\n"
        "    except ImportError:\n"
        "        import vllm.instead\n"
        "    import vllm.always\n"
        "    if is_new:\n"
        "        return\n"
        "    import vllm.behind_a_return\n"
        "import vllm.later\n"
    )
    assert [str(need) for need in vllm_needs.imports(tmp_path)] == ["vllm.always", "vllm.later"]


@pytest.mark.parametrize(
    ("module", "name", "there"),
    [
        ("os", "sep", True),
        ("xml", "dom", True),  # a module that only an import adds to its package
        ("os", "no_such_name", False),
        ("no_such_module", "name", False),
        ("os.path", "", True),
    ],
)
def test_a_need_is_there_if_it_can_be_imported(module: str, name: str, there: bool) -> None:
    assert vllm_needs.is_there(vllm_needs.Need(module, name, "")) is there


def test_hooks_are_compared_with_those_of_the_release() -> None:
    source = (
        "class Connector(KVConnectorBase_V1):\n"
        "    def same(self, request): ...\n"
        "    def changed(self, request): ...\n"
        "    def gone(self): ...\n"
        "    def _own(self): ...\n"
    )

    class Base:
        def same(self, request: Any) -> None: ...
        def changed(self, request: Any, blocks: Any) -> None: ...
        def new(self) -> None: ...
        def _internal(self) -> None: ...

    names, ours = vllm_needs.hooks(source)
    assert names == ["KVConnectorBase_V1"]
    assert list(vllm_needs.compare_hooks(ours, [Base]).values()) == [
        ["changed(request, blocks)"],
        ["gone"],
        ["new"],
    ]
