# SPDX-License-Identifier: Apache-2.0
"""Refreshes with a real master, which chooses what the nodes evict."""

import os
import time

import node_calls
import peer_calls
from lookup_ranks import wait_until
from peer_calls import OBJECT_BYTES

from umbp.backends.mori.library import READ_LEASE_VARIABLE


def shorten_the_lease():
    os.environ[READ_LEASE_VARIABLE] = "200"


def test_the_master_evicts_a_refreshed_prefix_after_newer_objects(master, peer):
    peer.run(shorten_the_lease)
    peer.run(node_calls.open_pool, master.options | {"capacity_bytes": 40 * OBJECT_BYTES})
    peer.run(node_calls.open_lookup, master.options)
    prefix, newer, rest = (
        {f"{name}{number}": 0 for number in range(count)}
        for name, count in (("prefix", 5), ("newer", 25), ("rest", 9))
    )
    for names in (prefix, newer):
        peer.run(peer_calls.store, names)
        peer.run(peer_calls.until_found, names)
    assert peer.run(peer_calls.refresh, prefix | {"never": 0}) == [True] * 5 + [False]
    time.sleep(2.1)  # The master's own lease must not be what keeps the prefix.
    peer.run(peer_calls.store, rest)
    wait_until(lambda: len(peer.run(peer_calls.held, newer)) < len(newer))
    assert peer.run(peer_calls.held, prefix) == list(prefix)
