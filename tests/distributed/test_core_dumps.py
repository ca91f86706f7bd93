# SPDX-License-Identifier: Apache-2.0
"""A core dump of an engine has neither MORI's pool nor the bounce buffers in host memory."""

import node_calls
import peer_calls
import pytest
from core_dumps import dumped_ranges

from umbp.backends.embedded import EmbeddedBackend, EmbeddedOptions

GIB = 1 << 30


def open_embedded():
    options = EmbeddedOptions(capacity_bytes=GIB, prefault=False, device_staging=True)
    peer_calls.keep_pool(EmbeddedBackend.open_worker(options, peer_calls.site()))


def addresses():
    """Returns an address of the bounce buffers, and one of ordinary memory."""
    buffers = peer_calls.pool()._opened.transfers.regions[-1]
    return buffers.address, id(buffers)


@pytest.mark.parametrize("backend", ["embedded", "distributed"])
def test_a_dump_has_no_pool(peer, master, backend):
    before = sum(map(len, dumped_ranges(peer.process_id)))
    if backend == "embedded":
        peer.run(open_embedded)
    else:
        peer.run(node_calls.open_pool, master.options | {"capacity_bytes": GIB, "prefault": False})
    peer.run(peer_calls.store, {"a": 0})
    dumped = dumped_ranges(peer.process_id)
    assert sum(map(len, dumped)) - before < 0.9 * GIB
    assert [any(at in one for one in dumped) for at in peer.run(addresses)] == [False, True]
