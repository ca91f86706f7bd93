# SPDX-License-Identifier: Apache-2.0
"""Refreshes on a real server, whose read lease outlasts the tests."""

import peer_calls
import peer_pool
from peer_calls import OBJECT_BYTES

from umbp.backends.base import Prefix


def test_refreshes_keep_a_prefix_and_leave_room_for_new_objects(start_server, peer):
    server = start_server(capacity_bytes=40 * OBJECT_BYTES, read_lease_ms=600_000)
    peer.run(peer_pool.open_pool, server.options)
    prompts = [{f"{prompt}-{block}": block for block in range(3)} for prompt in range(40)]
    for prompt in prompts:
        peer.run(peer_calls.store, prompt)
        assert peer.run(peer_calls.refresh, prompts[0] | prompt | {"never": 0})[-4:] == [1, 1, 1, 0]
    for prompt in (prompts[0], *prompts[-6:]):
        assert peer.run(peer_calls.held, prompt) == list(prompt)
    assert not peer.run(peer_calls.held, prompts[20])


def begin_refresh():
    return peer_calls.pool().refresh(Prefix(peer_calls.keys({"a": 0}))).done()


def test_a_refresh_does_not_wait_for_a_stopped_server(server, peer):
    peer.run(peer_pool.open_pool, server.options)
    peer.run(peer_calls.store, {"a": 0})
    server.stop()
    assert not peer.run(begin_refresh)
    server.go_on()
    assert peer.run(peer_calls.refresh, {"a": 0}) == [True]
