# SPDX-License-Identifier: Apache-2.0
"""Progress and silence: what reaches the terminal, and what must not."""

import io
import os
from pathlib import Path

import pytest
from rich.console import Console

from umbp.demo.engine_log import cache_directory, output_to_file
from umbp.utils.console import step


def test_a_step_is_one_line() -> None:
    stream = io.StringIO()
    with step(Console(file=stream), "sweeping"):
        assert stream.getvalue() == "sweeping ... "
    assert stream.getvalue() == "sweeping ... 0.0 s\n"


def test_failed_step_says_so() -> None:
    stream = io.StringIO()
    with pytest.raises(ValueError, match="dust"), step(Console(file=stream), "sweeping"):
        raise ValueError("dust")
    assert "sweeping ... failed after " in stream.getvalue()


@pytest.mark.parametrize(
    ("configured", "expected"),
    [("", ".cache/umbp"), ("relative", ".cache/umbp"), ("/abs", "/abs/umbp")],
)
def test_cache_follows_xdg(
    configured: str, expected: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("HOME", str(tmp_path))
    monkeypatch.setenv("XDG_CACHE_HOME", configured)
    assert cache_directory() == tmp_path / expected


def test_output_goes_to_the_file_and_comes_back(
    tmp_path: Path, capfd: pytest.CaptureFixture[str]
) -> None:
    log = tmp_path / "log"
    with output_to_file(log) as terminal:
        os.write(1, b"native out\n")
        os.write(2, b"native err\n")
        terminal.write("for the user\n")
    os.write(1, b"again\n")
    assert log.read_text() == "native out\nnative err\n"
    assert capfd.readouterr() == ("for the user\nagain\n", "")


def test_output_comes_back_after_an_error(
    tmp_path: Path, capfd: pytest.CaptureFixture[str]
) -> None:
    with pytest.raises(ValueError, match="dust"), output_to_file(tmp_path / "log"):
        raise ValueError("dust")
    os.write(1, b"again\n")
    assert capfd.readouterr().out == "again\n"
