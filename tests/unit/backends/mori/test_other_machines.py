# SPDX-License-Identifier: Apache-2.0
"""Where MORI has no wheel, no command advises installing it."""

import platform
import sys

import pytest

from umbp.cli.main import main


@pytest.mark.parametrize(("command", "status"), [("backends", 0), ("mori-setup", 1)])
def test_an_arm_host_is_sent_to_backend_memory(command, status, monkeypatch, capsys):
    monkeypatch.setattr(platform, "machine", lambda: "aarch64")
    monkeypatch.setitem(sys.modules, "mori", None)
    monkeypatch.setenv("COLUMNS", "200")
    assert main([command]) == status
    printed = capsys.readouterr().out
    assert "MORI has no wheel for aarch64: use backend memory" in printed
    assert "install" not in printed
