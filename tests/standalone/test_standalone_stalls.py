# SPDX-License-Identifier: Apache-2.0
"""No stall of the server or of an engine moves the bytes of another object.

``standalone`` needs no checksums, because the server does all copies, and lets no put run beside
another copy. These tests show whether a new MORI still does that.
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

from umbp.backends.base import TransferOutcome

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
def test_no_put_runs_beside_a_stalled_copy(held_server, start_peer, folder, kind, stall_s):
    stalled, other, content, other_content = open_two(start_peer, held_server)
    if kind == "load":
        stalled.run(peer_calls.store, STALLED)
        stalled.run(peer_calls.wipe)
    (folder / "hold").touch()
    stalled.run(peer_calls.begin, kind, STALLED, 600.0)
    until((folder / "held").exists)
    other.start(put_without_asking, OTHERS, folder / "put")
    time.sleep(stall_s)
    assert not (folder / "put").exists()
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
