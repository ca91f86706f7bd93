# SPDX-License-Identifier: Apache-2.0
"""umbp doctor on a real machine: files, ports, and libraries that crash when they are loaded."""

import socket
import sys
from pathlib import Path

import pytest

from umbp.backends.mori.master.address import Presence, parse_master_address
from umbp.doctor.host import Host, Probed
from umbp.doctor.probe import BACKEND, probe


def test_a_crash_of_a_library_is_a_finding(monkeypatch: pytest.MonkeyPatch, tmp_path: Path) -> None:
    """The child dies by a signal in one case, and says nothing useful in the other."""
    host = Host()
    script = tmp_path / "python"
    script.write_text("#!/bin/sh\necho last words >&2\nkill -SEGV $$\n")
    script.chmod(0o755)
    monkeypatch.setattr(sys, "executable", str(script))
    assert host.probe("torch").problem == "crashes while loading (SIGSEGV): last words"
    script.write_text("#!/bin/sh\nexit 3\n")
    assert host.probe("torch").problem.startswith("crashes"), "asked once only"
    problem = Host().probe("torch").problem
    assert problem == "cannot be loaded (status 3): no output"
    script.write_text('#!/bin/sh\necho noise\necho \'umbp-probe {"problem": "none there"}\'\n')
    assert Host().probe("torch") == Probed({"problem": "none there"}, "none there")


def test_probes_tell_why_a_backend_cannot_be_used() -> None:
    assert "problem" not in probe(BACKEND + "memory")
    assert "'nope', which is not installed" in probe(BACKEND + "nope")["problem"]


def test_the_real_host_reads_what_is_there(tmp_path: Path) -> None:
    host = Host(root=tmp_path, environment={})
    assert host.read("not/there") is None
    assert host.read_number("not/there") is None
    assert host.names("not") == []
    assert host.free_bytes("not") is None
    (tmp_path / "number").write_text("12\n")
    assert host.read_number("number") == 12
    assert host.free_bytes(".") is not None
    assert host.version_of("no-such-thing", "umbp") == ("umbp", host.version_of("umbp")[1])
    assert host.version_of("no-such-thing") is None


def test_the_real_host_tries_ports_and_masters() -> None:
    host = Host()
    with socket.socket() as listener:
        listener.bind(("127.0.0.1", 0))
        listener.listen()
        port = listener.getsockname()[1]
        assert host.why_not_bound("127.0.0.1", port) == "Address already in use"
        assert host.why_not_bound("127.0.0.1", 0) is None
        assert host.why_not_bound("192.0.2.1", 0) is not None
    assert host.presence(parse_master_address(f"127.0.0.1:{port}")) is Presence.GONE
