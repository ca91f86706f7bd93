# SPDX-License-Identifier: Apache-2.0
"""One server outlives its workers, and tells them apart."""

import ctypes
import os
import signal

import peer_calls
import peer_pool
import pytest
from mapped_memory import shared_memory
from peers import PATIENCE_S

from umbp.backends.base import TransferOutcome

DONE = TransferOutcome.DONE
CLONE_NEWPID = 0x20000000
PR_SET_PDEATHSIG = 1


def test_the_server_maps_only_the_buffers_of_the_running_worker(start_peer, server):
    earlier, content = set(), None
    for number in range(4):
        peer = start_peer()
        peer.run(peer_pool.open_pool, server.options)
        mapped = set(shared_memory(server.process.process_id))
        assert mapped
        assert not mapped & earlier
        earlier |= mapped
        if number:
            assert peer.run(peer_calls.load, {str(number - 1): 5}).outcome is DONE
            assert peer.run(peer_calls.read, 5) == content
        content = peer.run(peer_calls.fill, {0: number})[0]
        assert peer.run(peer_calls.store, {str(number): 0}).outcome is DONE
        if number % 2:
            peer.run(peer_calls.close_pool, PATIENCE_S)
            assert not shared_memory(server.process.process_id)
        peer.kill()
    assert not list(server.address.beside(".clients").iterdir())


def enter_container():
    """Goes on as process 1 of a new namespace. Returns the process id."""
    libc = ctypes.CDLL(None)
    if libc.unshare(CLONE_NEWPID) == 0:
        if child := os.fork():
            os.waitpid(child, 0)
            os._exit(0)
        libc.prctl(PR_SET_PDEATHSIG, signal.SIGKILL)
    return os.getpid()


@pytest.mark.privileged
def test_workers_with_equal_process_ids_do_not_disturb_each_other(start_peer, server):
    peers = [start_peer() for _ in range(3)]
    for peer in peers:
        if peer.run(enter_container) != 1:
            pytest.skip("only root may make process namespaces")
        peer.run(peer_pool.open_pool, server.options)
    content = [peer.run(peer_calls.fill, {0: seed})[0] for seed, peer in enumerate(peers)]
    for number, peer in enumerate(peers):
        assert peer.run(peer_calls.store, {str(number): 0}).outcome is DONE
    for peer in peers:
        assert peer.run(peer_calls.load, {"0": 1, "1": 2, "2": 3}).outcome is DONE
        assert [peer.run(peer_calls.read, block) for block in (1, 2, 3)] == content
        peer.run(peer_calls.close_pool, PATIENCE_S)
    assert not shared_memory(server.process.process_id)
