# SPDX-License-Identifier: Apache-2.0
"""Objects whose bytes change in the real server, and clients that write no checksums."""

import os
from pathlib import Path

import numpy as np
import peer_calls
import peer_pool
import pytest
from peer_calls import OBJECT_BYTES
from waiting import until

from umbp.backends.base import ObjectLayout, TransferOutcome
from umbp.backends.mori.columns import GroupColumns

DONE, FAILED = TransferOutcome.DONE, TransferOutcome.FAILED
NAMES = {f"name{block}": block for block in range(4)}


def zero_in_pool(server, piece):
    """Overwrites these bytes in the server's own memory with zeros, as a faulty drive would."""
    folder = Path(f"/proc/{server.process.process_id}")
    rows = [line.split() for line in (folder / "maps").read_text().splitlines()]
    ranges = [[int(one, 16) for one in row[0].split("-")] for row in rows if row[1] == "rw-p"]
    with open(folder / "mem", "r+b", buffering=0) as memory:
        for begin, end in ranges:
            if (at := os.pread(memory.fileno(), end - begin, begin).find(piece)) >= 0:
                os.pwrite(memory.fileno(), bytes(len(piece)), begin + at)


@pytest.mark.parametrize("open_pool", [peer_pool.open_pool, peer_pool.open_on_gpu])
def test_a_damaged_object_fails_until_it_is_evicted_and_stored_again(start_server, peer, open_pool):
    server = start_server(capacity_bytes=20 * OBJECT_BYTES, read_lease_ms=1)
    peer.run(open_pool, server.options)
    content = peer.run(peer_calls.fill, {block: block for block in range(4)})
    peer.run(peer_calls.store, NAMES)
    assert peer.run(peer_calls.load, NAMES).outcome is DONE
    zero_in_pool(server, content[2][4096:8192])
    elsewhere = {name: 8 + block for name, block in NAMES.items()}
    others = (f"n{number}" for number in range(1000))

    def is_evicted():
        """Requests for the damaged object must not keep it in the pool."""
        result = peer.run(peer_calls.load, elsewhere)
        assert result.failed_keys == tuple(peer_calls.keys(["name2"]))
        peer.run(peer_calls.refresh, NAMES)
        peer.run(peer_calls.until_done, "store", {next(others): 0})
        return "name2" not in peer.run(peer_calls.held, NAMES)

    until(is_evicted)
    assert peer.run(peer_pool.checksum_failures) == 1
    assert not any(peer.run(peer_calls.read, 10))
    peer.run(peer_calls.until_done, "store", NAMES)
    assert peer.run(peer_calls.load, elsewhere).outcome is DONE
    assert peer.run(peer_calls.read, 10) == content[2]


def test_checksums_take_no_page_of_their_own(start_server, peer):
    server = start_server(capacity_bytes=20 * OBJECT_BYTES)
    peer.run(peer_pool.open_pool, server.options)
    names = {f"n{block}": block for block in range(14)}
    assert peer.run(peer_calls.store, names).outcome is DONE
    assert peer.run(peer_calls.held, names) == list(names)


def as_without_checksums(stored, asked):
    """Stores and looks up as umbp 0.14 does. Returns which of both it then finds."""
    pool = peer_calls.pool()
    client, address = pool._link.client().client, pool._transfers.regions[-1].address
    columns = GroupColumns(ObjectLayout(0, 1, [address], [OBJECT_BYTES], [OBJECT_BYTES]))
    names = [key.hex() for key in peer_calls.keys([stored, asked])]
    client.store(names[:1], columns, np.array([0]))
    return client.contains(names)


def test_engines_with_and_without_checksums_find_only_their_own_objects(server, peer):
    peer.run(peer_pool.open_pool, server.options)
    peer.run(peer_pool.open_lookup, server.options)
    peer.run(peer_calls.store, {"new": 0})
    assert peer.run(as_without_checksums, "old", "new") == [True, False]
    assert peer.run(peer_calls.look_up, {"old": 0, "new": 1}) == [False, True]
    assert peer.run(peer_calls.load, {"old": 0}).outcome is FAILED
    assert peer.run(peer_pool.checksum_failures) == 0
