# SPDX-License-Identifier: Apache-2.0
"""The standalone backend when the device gathers objects: the server is given the rings alone."""

from collections.abc import Callable

import peer_calls
import peer_pool
import pytest
from peers import SERVER_GPU, Peer, Server

from umbp.backends.base import TransferOutcome
from umbp.backends.standalone import StandalonePool

DONE = TransferOutcome.DONE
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


@pytest.mark.parametrize(("index", "bus_ids"), OTHER_NUMBERS)
def test_a_worker_with_other_gpu_numbers_shares_only_host_memory(
    start_peer: Callable[[], Peer], server: Server, index, bus_ids
) -> None:
    first, second = start_peer(), start_peer()
    first.run(peer_pool.open_on_gpu, server.options)
    second.run(peer_pool.open_on_gpu, server.options, index, bus_ids)
    assert first.run(shared_bytes) == (128 << 20, 320 << 20)
    assert second.run(shared_bytes) == (320 << 20,)
    content = first.run(peer_calls.fill, {block: block for block in range(8)})
    names = {f"name-{block}": block for block in range(8)}
    assert first.run(peer_calls.store, names).outcome is DONE
    elsewhere = {name: 15 - block for name, block in names.items()}
    assert second.run(peer_calls.load, elsewhere).outcome is DONE
    for block in range(8):
        assert second.run(peer_calls.read, 15 - block) == content[block]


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
