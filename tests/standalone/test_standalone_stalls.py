# SPDX-License-Identifier: Apache-2.0
"""No stall of the server or of an engine moves the bytes of another object.

MORI 1.2.4 lets no put run beside another copy. Later releases do, and give the pages of a put to
other objects after 30 s. Then only the checksums help, so run these tests with each new MORI.
"""

import os
import signal
import subprocess
import time
from pathlib import Path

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


def store_each(names):
    for name, block in names.items():
        peer_calls.until_done("store", {name: block})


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
        peer.run(peer_pool.open_on_gpu, server.options)  # So the server copies with HIP.
    seeds = [{block: base + block for block in range(16)} for base in (100, 1)]
    return (
        first,
        second,
        first.run(peer_calls.fill, seeds[0]),
        second.run(peer_calls.fill, seeds[1]),
    )


@pytest.mark.parametrize("kind", ["load", "store"])
def test_no_put_beside_a_stalled_copy_gets_other_bytes(held_server, start_peer, folder, kind):
    stalled, other, content, other_content = open_two(start_peer, held_server)
    if kind == "load":
        stalled.run(peer_calls.store, STALLED)
        stalled.run(peer_calls.wipe)
    (folder / "hold").touch()
    stalled.run(peer_calls.begin, kind, STALLED, 600.0)
    until((folder / "held").exists)
    time.sleep(0.6)  # The read lease ends.
    other.start(store_each, OTHERS)
    time.sleep(0.5)
    (folder / "held").unlink()
    other.result()
    if stalled.run(peer_calls.results, 1)[0].outcome is DONE:
        assert all(stalled.run(peer_calls.read, at) == content[at] for at in STALLED.values())
    assert wrong_blocks(other, OTHERS, other_content) == []


@pytest.mark.slow
def test_a_stalled_put_whose_engine_is_killed_gives_no_wrong_byte(held_server, start_peer, folder):
    killed, other, _, content = open_two(start_peer, held_server)
    (folder / "hold").touch()
    killed.run(peer_calls.begin, "store", STALLED, 600.0)
    until((folder / "held").exists)
    killed.kill()
    time.sleep(33)  # From MORI 1.2.5 on, the put has now lost its pages.
    other.start(store_each, OTHERS)
    time.sleep(2)
    (folder / "held").unlink()
    other.result()
    time.sleep(0.5)
    assert wrong_blocks(other, OTHERS, content) == []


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
