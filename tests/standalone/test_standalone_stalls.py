# SPDX-License-Identifier: Apache-2.0
"""No stall of the server or of an engine moves the bytes of another object.

``standalone`` needs no checksums, because the server does all copies. MORI 1.2.4 lets no put run
beside another copy. Later releases do, so there umbp ends a server in which a put has stalled.
These tests show whether that is still enough with a new MORI.
"""

import os
import signal
import subprocess
import time
from pathlib import Path

import numpy as np
import peer_calls
import peer_pool
import pytest
from peer_calls import OBJECT_BYTES
from waiting import until

from umbp.backends import standalone
from umbp.backends.base import TransferOutcome
from umbp.backends.mori.master import watch
from umbp.backends.mori.server import stalled_puts

DONE = TransferOutcome.DONE
STALLED = {f"late{block}": block for block in range(8)}
OTHERS = {f"n{number}": number % 16 for number in range(40)}
"""Twice as many as the pool holds, so that they use every page."""


@pytest.fixture
def held_server(start_server, folder, monkeypatch):
    """A server whose next copy stalls once the file ``hold`` exists, until ``held`` is gone."""
    library = folder / "held_copy.so"
    source = Path(__file__).with_name("held_copy.c")
    subprocess.run(["gcc", "-shared", "-fPIC", "-o", library, source], check=True)
    with monkeypatch.context() as patch:
        patch.setenv("LD_PRELOAD", str(library))
        patch.setenv("HOLD_COPY", str(folder / "hold"))
        patch.setenv("COPY_HELD", str(folder / "held"))
        return start_server(capacity_bytes=20 * OBJECT_BYTES)


def put_without_asking(names, done_path):
    """Puts objects. A store would first look them up, and might already wait for that."""
    pool = peer_calls.pool()
    client = pool._link.client().client
    for name, block in names.items():
        shared = client.names(peer_calls.keys([name]))
        if not client._put(shared, pool._columns[0], np.array([block]), [0]):
            done_path.touch()


def runs_puts_alone():
    return stalled_puts.runs_puts_alone(peer_calls.pool()._library.version)


def wrong_blocks(peer, names, content):
    """Returns the objects that load with other bytes. At least one must load."""
    loaded = {}
    for name, block in names.items():
        peer.run(peer_calls.wipe)
        if peer.run(peer_calls.load, {name: block}).outcome is DONE:
            loaded[name] = peer.run(peer_calls.read, block)
    assert loaded
    return [name for name, found in loaded.items() if found != content[names[name]]]


def open_two(start_peer, server):
    first, second = start_peer(), start_peer()
    for peer in (first, second):
        # Without bounce buffers, the server copies with HIP.
        peer.run(peer_pool.open_pool, server.options | {"device_staging": False})
    seeds = [{block: base + block for block in range(16)} for base in (100, 1)]
    return (
        first,
        second,
        first.run(peer_calls.fill, seeds[0]),
        second.run(peer_calls.fill, seeds[1]),
    )


@pytest.mark.parametrize(
    ("kind", "stall_s"),
    [("load", 1.5), ("store", 1.5), pytest.param("store", 35, id="long", marks=pytest.mark.slow)],
)
def test_no_put_beside_a_stalled_copy_gets_other_bytes(
    held_server, start_peer, folder, kind, stall_s
):
    stalled, other, content, other_content = open_two(start_peer, held_server)
    if kind == "load":
        stalled.run(peer_calls.store, STALLED)
        stalled.run(peer_calls.wipe)
    (folder / "hold").touch()
    stalled.run(peer_calls.begin, kind, STALLED, 600.0)
    until((folder / "held").exists)
    time.sleep(stall_s)
    runs_alone = other.run(runs_puts_alone)
    if stall_s > 30 and not runs_alone:  # MORI has given the stalled put's pages away.
        assert other.run(peer_calls.store, {"a": 0}).outcome is TransferOutcome.NOT_ATTEMPTED
        (folder / "held").unlink()
        return
    other.start(put_without_asking, OTHERS, folder / "put")
    time.sleep(0.5)
    assert not (runs_alone and (folder / "put").exists())
    (folder / "held").unlink()
    other.result()
    assert (folder / "put").exists()
    if stalled.run(peer_calls.results, 1)[0].outcome is DONE:
        assert all(stalled.run(peer_calls.read, at) == content[at] for at in STALLED.values())
    assert wrong_blocks(other, OTHERS, other_content) == []


@pytest.mark.parametrize("kind", ["load", "store"])
def test_an_engine_that_is_paused_in_a_copy_harms_no_object(held_server, start_peer, folder, kind):
    paused, other, content, other_content = open_two(start_peer, held_server)
    if kind == "load":
        paused.run(peer_calls.store, STALLED)
        paused.run(peer_calls.wipe)
    (folder / "hold").touch()
    paused.run(peer_calls.begin, kind, STALLED, 600.0)
    until((folder / "held").exists)
    os.kill(paused.process_id, signal.SIGSTOP)
    (folder / "held").unlink()
    time.sleep(0.6)  # The read lease ends.
    for name, block in OTHERS.items():
        other.run(peer_calls.until_done, "store", {name: block})
    assert other.run(peer_calls.held, STALLED) == []
    os.kill(paused.process_id, signal.SIGCONT)
    paused.run(peer_calls.results, 1)
    assert all(paused.run(peer_calls.read, at) == content[at] for at in STALLED.values())
    assert wrong_blocks(other, OTHERS, other_content) == []


def hurry(*, runs_alone, stall_s=0.2):
    watch.CHECK_INTERVAL_S, stalled_puts.STALL_S, stalled_puts._LAST_STALL_S = 0.02, stall_s, 0.0
    standalone.runs_puts_alone = lambda _: runs_alone


@pytest.mark.parametrize(
    ("kind", "runs_alone", "ends"),
    [("store", False, True), ("store", True, False), ("load", False, False)],
)
def test_only_a_put_that_could_do_harm_ends_the_server(
    held_server, start_peer, folder, kind, runs_alone, ends
):
    stalled, other = start_peer(), start_peer()
    for peer in (stalled, other):
        peer.run(peer_pool.open_pool, held_server.options | {"device_staging": False})
    stalled.run(peer_calls.store, {"a": 0})
    stalled.run(hurry, runs_alone=runs_alone)
    (folder / "hold").touch()
    stalled.run(peer_calls.begin, kind, STALLED if kind == "store" else {"a": 0}, 600.0)
    until((folder / "held").exists)
    if ends:
        until(lambda: not held_server.address.path.exists())
    stalled.run(peer_calls.close_pool, 0.5)
    (folder / "held").unlink()
    outcome = other.run(peer_calls.load, {"a": 0}).outcome
    assert outcome is (TransferOutcome.NOT_ATTEMPTED if ends else DONE)


def test_a_worker_that_ends_leaves_no_stalled_put_unwatched(held_server, peer, folder):
    peer.run(peer_pool.open_pool, held_server.options | {"device_staging": False})
    peer.run(hurry, runs_alone=False, stall_s=600)
    (folder / "hold").touch()
    peer.run(peer_calls.begin, "store", STALLED, 600.0)
    until((folder / "held").exists)
    assert held_server.address.path.exists()
    peer.run(peer_calls.close_pool, 0.1)
    assert not held_server.address.path.exists()
