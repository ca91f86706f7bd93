# SPDX-License-Identifier: Apache-2.0
"""One process of a server hangs, or only seems to."""

import contextlib
import logging
import os
import subprocess
import sys
import time

import psutil
import pytest
from disk_rig import prompt
from shared_rig import has_ended, stopped
from waiting import PATIENCE_S, until

from umbp.backends.sharing import hangs, probe
from umbp.backends.sharing.checks import check_server
from umbp.backends.sharing.options import SharedOptions
from umbp.machine.finding import Level

pytestmark = pytest.mark.slow

HUNG_S = 3.0
IMPATIENT = (
    "-c",
    "import runpy, umbp.backends.sharing.pool_process as one; "
    f"one.HUNG_S = {HUNG_S}; runpy.run_module('umbp', run_name='__main__')",
)


def two_ranks(host, options):
    ranks = [host.rank(options, rank=rank, rank_count=2) for rank in range(2)]
    return ranks, psutil.Process(host.server_id).children()


def doctor(options, monkeypatch):
    with monkeypatch.context() as patch:
        patch.setattr(probe, "ANSWER_S", 1.0)
        return check_server(options)


def patch_pools(host, monkeypatch, code):
    """Makes the processes of the next server's pools run some code first."""
    (host.folder / "sitecustomize.py").write_text(
        "import os, sys, time\n"
        "if 'umbp.backends.sharing.pool_process' in sys.orig_argv:\n"
        f"    exec({code!r})\n"
    )
    monkeypatch.setenv("PYTHONPATH", str(host.folder), prepend=os.pathsep)


@pytest.mark.xslow
def test_a_pool_that_hangs_alone_ends_its_server_and_its_rank_says_so(host, caplog, capfd):
    server = host.serve(program=IMPATIENT)
    _, children = two_ranks(host, host.options(None))
    children[1].suspend()
    assert server.wait(PATIENCE_S) == 1
    assert has_ended(children[1].pid)
    assert "the pool of rank 1, has hung for 3 s" in capfd.readouterr().err

    def warnings():
        return [one.getMessage() for one in caplog.records if one.levelno == logging.WARNING]

    assert any("does not answer" in one and "(rank 1)" in one for one in warnings())
    until(lambda: sum("has ended; this engine" in one for one in warnings()) == 2)


@pytest.mark.xslow
def test_a_pool_whose_lock_is_never_released_ends_its_server(host, monkeypatch):
    patch_pools(
        host,
        monkeypatch,
        "from umbp.backends.cache.manager import LocalManager as one\n"
        "one.drop_epoch = lambda self, *_: self._lock.acquire()",
    )
    server = host.serve(program=IMPATIENT)
    ranks, _ = two_ranks(host, host.options(None))
    ranks[1].pool.drop_epoch(1)
    until(lambda: doctor(host.options(None), monkeypatch).level is Level.FAIL)
    assert server.poll() is None
    assert server.wait(PATIENCE_S) == 1


def test_a_long_start_a_stalled_disk_and_a_paused_host_end_no_server(host, monkeypatch):
    patch_pools(
        host,
        monkeypatch,
        f"time.sleep({HUNG_S + 1})\n"
        "from umbp.backends.cache.disk.store import SegmentStore as one\n"
        "one.write = lambda *_: time.sleep(3600)",
    )
    server = host.serve(program=IMPATIENT, **host.disk())
    ranks, children = two_ranks(host, host.options(None))
    ranks[1].store(prompt(1, rank=1))
    until(lambda: ranks[1].count("disk_is_stalled"))
    time.sleep(HUNG_S)
    with contextlib.ExitStack() as pause:
        for process in (*children, server):
            pause.enter_context(stopped(process.pid))
        time.sleep(HUNG_S + 1)
    until(lambda: ranks[1].has_server)
    assert check_server(host.options(None)).level is Level.OK
    assert ranks[1].restore(prompt(1, rank=1)) == 16
    assert server.poll() is None


def test_a_server_ends_after_its_last_engine_although_a_pool_is_stopped(host, monkeypatch):
    options = SharedOptions(capacity_bytes=1 << 20)
    ranks = [host.rank(options, rank=rank, rank_count=2) for rank in range(2)]
    address = ranks[0].pool._member._address
    server = psutil.Process(address.listener())
    with stopped(pool_id := probe.listener(address.beside(1))):
        until(lambda: ranks[1].pool._session is None)
        finding = doctor(options, monkeypatch)
        for one in ranks:
            one.close()
        until(lambda: has_ended(server.pid) and has_ended(pool_id))
    assert (finding.level, "the pool of rank 1" in finding.what) == (Level.WARN, True)


@pytest.mark.xslow
def test_the_doctor_names_the_process_that_is_stopped(host, monkeypatch):
    server, options = host.serve(), host.options(None)
    _, children = two_ranks(host, options)
    for process in (server, *children):
        with stopped(process.pid):
            finding = doctor(options, monkeypatch)
        assert (finding.level, f"process {process.pid}" in finding.what) == (Level.FAIL, True)
    assert check_server(options).level is Level.OK


def test_an_endless_loop_is_a_hang():
    with subprocess.Popen([sys.executable, "-c", "while True: pass"]) as process:
        clock = hangs.HangClock(process.pid, 1.0)
        try:
            until(lambda: clock.look(is_starting=False) > 0.2)
        finally:
            process.kill()


@pytest.mark.parametrize(
    ("states", "is_starting", "hung_s"),
    [("SS", False, 9), ("SD", False, 0), ("SR", False, 0), ("TD", False, 9), ("TT", True, 9)],
)
def test_a_wait_for_a_page_or_a_cpu_is_no_hang(monkeypatch, states, is_starting, hung_s):
    threads = [one.encode() for one in states]

    def fields(_):
        threads.append(threads.pop(0))
        return [threads[0], *[b"0"] * 12]

    monkeypatch.setattr(hangs, "_fields", fields)
    monkeypatch.setattr(hangs.Path, "iterdir", lambda _: range(len(states)))
    clock = hangs.HangClock(os.getpid(), 1.0)
    assert [clock.look(is_starting=is_starting) for _ in range(9)][-1] == hung_s
