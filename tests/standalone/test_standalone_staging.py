# SPDX-License-Identifier: Apache-2.0
"""The standalone backend when the device gathers objects: the server is given the rings alone."""

from collections.abc import Callable

import attrs
import peer_calls
import peer_pool
import pytest
from peer_calls import BLOCKS, GROUP
from peer_process import PeerError
from peers import SERVER_GPU, Peer, Server

from umbp.backends.base import TransferOutcome
from umbp.backends.mori.server import facts
from umbp.backends.mori.server.options import StandaloneOptions
from umbp.backends.standalone import StandaloneBackend, StandalonePool
from umbp.testing.kv_memory import KVShape, make_kv_memory

DONE = TransferOutcome.DONE
STALLED = TransferOutcome.STALLED
STAGING = {"device_staging": True}
A = {"a": 0}
OTHER_GPU = "0000:01:00.0"
OTHER_NUMBERS = [(0, (OTHER_GPU,)), (1, (SERVER_GPU, OTHER_GPU))]


def shared_bytes() -> tuple[int, ...]:
    """Returns the sizes of what this process has given to the server."""
    pool = peer_calls.pool()
    assert isinstance(pool, StandalonePool)
    assert pool._transfers is not None
    return tuple(region.size_bytes for region in pool._transfers.regions)


def open_on_gpu(options, index, bus_ids):
    """Opens a pool whose memory passes for that of a GPU. The process sees the GPUs ``bus_ids``."""
    facts.hip_bus_ids = lambda: bus_ids
    kv = peer_calls.STATE["kv"] = make_kv_memory(KVShape.LBH, [GROUP], block_count=BLOCKS)
    pool = StandaloneBackend.open_worker(StandaloneOptions(**options), peer_calls.site())
    peer_calls.STATE["pool"] = pool
    regions = tuple(attrs.evolve(region, device_index=index) for region in kv.memory.regions)
    pool.register(attrs.evolve(kv.memory, regions=regions))


@pytest.mark.parametrize(("index", "bus_ids"), OTHER_NUMBERS)
def test_without_staging_other_gpu_numbers_are_refused(peer, server, index, bus_ids) -> None:
    with pytest.raises(PeerError, match=f"worker's GPU {index} is not GPU {index} of the server"):
        peer.run(open_on_gpu, server.options | {"device_staging": False}, index, bus_ids)


@pytest.mark.parametrize(("index", "bus_ids"), OTHER_NUMBERS)
def test_a_worker_with_other_gpu_numbers_shares_only_host_memory(
    start_peer: Callable[[], Peer], server: Server, index, bus_ids
) -> None:
    first, second = start_peer(), start_peer()
    first.run(open_on_gpu, server.options, 0, (SERVER_GPU,))
    second.run(open_on_gpu, server.options, index, bus_ids)
    assert first.run(shared_bytes) == (128 << 20, 320 << 20)
    assert second.run(shared_bytes) == (320 << 20,)
    content = first.run(peer_calls.fill, {block: block for block in range(8)})
    names = {f"name-{block}": block for block in range(8)}
    assert first.run(peer_calls.store, names).outcome is DONE
    elsewhere = {name: 15 - block for name, block in names.items()}
    assert second.run(peer_calls.load, elsewhere).outcome is DONE
    for block in range(8):
        assert second.run(peer_calls.read, 15 - block) == content[block]


def test_a_call_that_stalls_keeps_its_ring_and_its_bytes(peer: Peer, server: Server) -> None:
    peer.run(peer_pool.open_pool, server.options | STAGING, transfer_timeout_ms=100)
    content = peer.run(peer_calls.fill, {0: 1})
    server.stop()
    peer.run(peer_calls.begin, "store", A)
    assert peer.run(peer_calls.results, 1)[0].outcome is STALLED
    server.go_on()
    assert peer.run(peer_calls.results, 1)[0].outcome is DONE
    peer.run(peer_calls.wipe)
    peer.run(peer_calls.until_done, "load", {"a": 5})
    assert peer.run(peer_calls.read, 5) == content[0]


def test_the_next_server_is_given_the_rings_too(peer: Peer, server: Server) -> None:
    peer.run(peer_pool.open_pool, server.options | STAGING)
    content = peer.run(peer_calls.fill, {0: 1})
    assert peer.run(peer_calls.store, A).outcome is DONE
    server.kill()
    server.start()
    peer.run(peer_calls.until_done, "store", {"b": 0})
    peer.run(peer_calls.wipe)
    peer.run(peer_calls.until_done, "load", {"b": 5})
    assert peer.run(peer_calls.read, 5) == content[0]
