# SPDX-License-Identifier: Apache-2.0
"""The command line: what it prints, which status it ends with, and how light it is."""

import json
import os
import subprocess
import sys
from pathlib import Path

import attrs
import pytest
from cli_calls import usage_error

import umbp
from umbp.backends.base import BACKEND_API, Backend
from umbp.backends.memory import MemoryOptions
from umbp.backends.registry import InstalledBackend
from umbp.cli.main import EXIT_USAGE, main
from umbp.demo import engine
from umbp.doctor import listing
from umbp.errors import BackendUnavailable, ConfigError


@pytest.mark.parametrize("arguments", [[], ["-h"], ["--help"], ["help"]])
def test_help_names_every_command(capsys: pytest.CaptureFixture[str], arguments: list[str]) -> None:
    assert main(arguments) == 0
    text = capsys.readouterr().out
    for word in (
        "demo",
        "doctor",
        "check",
        "explain",
        "trace",
        "backends",
        "options",
        "serve",
        "--version",
    ):
        assert f"  {word} " in text or f" {word} " in text


@pytest.mark.parametrize("arguments", [["-V"], ["--version"]])
def test_version_is_one_line(capsys: pytest.CaptureFixture[str], arguments: list[str]) -> None:
    assert main(arguments) == 0
    (line,) = capsys.readouterr().out.splitlines()
    assert line.startswith(f"umbp {umbp.__version__} (Python 3.")
    assert "vllm" in line


@pytest.mark.parametrize(
    ("arguments", "expected"),
    [
        (["dmo"], "No such command 'dmo'. Did you mean 'demo'? See umbp --help"),
        (["serve"], "umbp serve: Missing command; see umbp serve --help"),
        (["serve", "master"], "Missing option '--address'; see umbp serve master --help"),
        (
            ["demo", "--bakend", "x"],
            "umbp demo: No such option: --bakend. Did you mean --backend? See umbp demo --help",
        ),
        (["demo", "--option", "depth"], "--option 'depth' is not of the form KEY=VALUE"),
        (["demo", "--option", "=3"], "--option '=3' is not of the form KEY=VALUE"),
        (["demo", "--option", "backend=x"], "name the backend with --backend"),
        (["demo", "--prompt-tokens", "0"], "'--prompt-tokens': Input should be greater than"),
        (["demo", "--prompt-tokens", "²"], "'--prompt-tokens': Input should be a valid integer"),
        (["serve", "standalone", "--capacity-bytes", "9X"], "'9X' is not a size such as"),
        (["options", "nope"], "no backend and no option matches 'nope'"),
    ],
)
def test_wrong_arguments_are_one_line(
    capsys: pytest.CaptureFixture[str], arguments: list[str], expected: str
) -> None:
    assert expected in usage_error(capsys, *arguments)


@pytest.mark.parametrize(
    ("arguments", "expected"),
    [
        (["--backend", "nope"], "option backend is 'nope', which is not installed"),
        (["--option", "lookup_timeut_ms=3"], "did you mean lookup_timeout_ms"),
        (["--option", "lookup_timeout_ms=soon"], "option lookup_timeout_ms is unusable text"),
        (["--prompt-tokens", "8145"], "takes at most 8144"),
        (["--json", "/nowhere/at/all.json"], "--json /nowhere/at/all.json"),
    ],
)
def test_wrong_configuration_is_refused_before_vllm_starts(
    capsys: pytest.CaptureFixture[str],
    monkeypatch: pytest.MonkeyPatch,
    arguments: list[str],
    expected: str,
) -> None:
    monkeypatch.setattr(engine, "check_installed", lambda: None)
    line = usage_error(capsys, "demo", *arguments)
    assert line.startswith("umbp demo: ")
    assert expected in line


def test_demo_without_vllm_says_what_to_install(
    capsys: pytest.CaptureFixture[str], monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(engine.importlib.util, "find_spec", lambda name: None)
    assert "pip install vllm" in usage_error(capsys, "demo")


def test_interruption_has_status_130(monkeypatch: pytest.MonkeyPatch) -> None:
    def interrupt(installed: object) -> str:
        raise KeyboardInterrupt

    monkeypatch.setattr(listing, "usability", interrupt)
    assert main(["backends"]) == 130


@pytest.mark.slow
@pytest.mark.parametrize("command", ["options", "--help"])
def test_a_closed_pipe_is_no_error(command: str) -> None:
    """As with `umbp options | head -0`; what is printed fits into the buffer, or does not."""
    reader, writer = os.pipe()
    os.close(reader)
    done = subprocess.run(
        [sys.executable, "-m", "umbp", command], stdout=writer, stderr=subprocess.PIPE, check=False
    )
    os.close(writer)
    assert done.stderr == b""


def test_backends_says_which_are_usable(capsys: pytest.CaptureFixture[str]) -> None:
    assert main(["backends"]) == 0
    rows = [line.split() for line in capsys.readouterr().out.splitlines()]
    assert ["memory", "umbp", umbp.__version__, "yes"] in rows


class Lacking(Backend):
    """A backend whose library is missing."""

    api = BACKEND_API

    @classmethod
    def check_available(cls) -> None:
        raise BackendUnavailable("libfoo is missing:\n pip install foo")


def test_usability_gives_the_reason_on_one_line(monkeypatch: pytest.MonkeyPatch) -> None:
    installed = InstalledBackend("lacking", "some", "1", "some:Lacking")
    monkeypatch.setattr(listing, "find_backend", lambda name: Lacking)
    assert listing.usability(installed) == "no: libfoo is missing: pip install foo"


def printed_options(capsys: pytest.CaptureFixture[str], *arguments: str) -> list[str]:
    assert main(["options", *arguments]) == 0
    lines = capsys.readouterr().out.splitlines()
    return [line.split()[0] for line in lines if " = " in line]


def test_options_lists_each_option_of_several_backends_once(
    capsys: pytest.CaptureFixture[str],
) -> None:
    names = printed_options(capsys)
    assert names[0] == "backend"
    assert names.count("total_capacity_bytes") == names.count("numa_node") == 1
    assert "master_address" in names


def test_options_can_be_those_of_a_backend_or_a_search(capsys: pytest.CaptureFixture[str]) -> None:
    names = printed_options(capsys, "memory")
    assert names == [field.name for field in attrs.fields(MemoryOptions)]
    found = printed_options(capsys, "CAPACITY")
    assert "total_capacity_bytes" in found
    assert "lookup_timeout_ms" not in found
    assert main(["options", "numa", "--json"]) == 0
    (row,) = json.loads(capsys.readouterr().out)
    assert (row["name"], row["default"]) == ("numa_node", "null")
    assert "memory" in row["of"]


def test_options_of_a_broken_backend_do_not_hide_the_others(
    capsys: pytest.CaptureFixture[str], monkeypatch: pytest.MonkeyPatch
) -> None:
    def find_backend(name: str) -> type:
        raise ConfigError(f"{name} lacks a leg")

    monkeypatch.setattr(listing, "find_backend", find_backend)
    assert main(["options"]) == 0
    output, error = capsys.readouterr()
    assert "lookup_timeout_ms" in output
    assert "memory lacks a leg" in error


def test_import_is_light() -> None:
    """Neither help nor ``--version`` may load vLLM, numpy, rich or anything else that is slow."""
    program = (
        "import json, sys\n"
        "from umbp.cli.main import main\n"
        "main(['--version'])\n"
        "main(['doctor', '--help'])\n"
        "heavy = {'vllm', 'torch', 'transformers', 'mori', 'numpy', 'rich', 'transitions'}\n"
        "print(json.dumps(sorted(heavy & set(sys.modules))))\n"
    )
    done = subprocess.run(
        [sys.executable, "-c", program], capture_output=True, text=True, check=True
    )
    assert json.loads(done.stdout.splitlines()[-1]) == []


def test_script_is_the_module(tmp_path: Path) -> None:
    done = subprocess.run(
        [sys.executable, "-m", "umbp", "demo", "--backend", "nope"],
        capture_output=True,
        text=True,
        check=False,
        cwd=tmp_path,
    )
    assert done.returncode == EXIT_USAGE
    assert done.stderr.startswith("umbp demo: ")
