# SPDX-License-Identifier: Apache-2.0
"""A load from a node gives the bytes that were stored under its key, or fails."""

import contextlib
import os
import signal
import time
from types import SimpleNamespace

import damaged_objects
import node_calls
import numpy as np
import peer_calls
import pytest
import standby_calls
from damaged_objects import SHORT_LEASE, one_bit, swapped
from masters import Master, free_port
from network import Network, rdma_environment, require_hosts
from peer_calls import OBJECT_BYTES, pool
from peer_process import PeerProcess
from waiting import until

from umbp.backends.base import TransferOutcome
from umbp.backends.mori.master.address import MasterAddress
from umbp.backends.mori.rpc import RpcChannel

DONE, FAILED = TransferOutcome.DONE, TransferOutcome.FAILED
NAMES = {"a": 0, "b": 1, "c": 2}
SEEDS = {block: block + 1 for block in range(16)}


def damage(names, change, *arguments):
    damaged_objects.rewrite(pool(), peer_calls.keys(names), change, *arguments)


def failures():
    return pool().stats().checksum_failures


def has_own(name):
    """Asks this node's own pool, whatever the master lists."""
    (shared,) = pool()._opened.client.names(peer_calls.keys([name]))
    with contextlib.closing(RpcChannel(pool()._wrong.own_address)) as node:
        return node.holds(shared)


def count_loads(peer, names, content):
    """Loads each object by itself. Returns how many are right and how many are wrong."""
    peer.run(peer_calls.wipe)
    done = [at for one, at in names.items() if peer.run(peer_calls.load, {one: at}).outcome is DONE]
    right = sum(peer.run(peer_calls.read, at) == content[at] for at in done)
    return right, len(done) - right


# ---------------------------------------------------------------- one node


@pytest.fixture
def node(master, peer):
    peer.run(_set_variables, SHORT_LEASE)
    peer.run(standby_calls.hurry)
    return lambda **options: peer.run(node_calls.open_pool, master.options | options)


def _set_variables(variables):
    os.environ.update(variables)


@pytest.mark.parametrize(
    ("change", "wrong"),
    [
        ((one_bit, 0), "a"),
        ((one_bit, OBJECT_BYTES - 1), "a"),
        ((one_bit, -1), "a"),
        ((swapped,), "ab"),
    ],
    ids=["first byte", "last byte", "checksum", "swapped"],
)
def test_a_changed_object_fails_and_is_replaced(node, peer, change, wrong):
    node()
    content = peer.run(peer_calls.fill, SEEDS)
    peer.run(peer_calls.store, NAMES)
    peer.run(damage, NAMES, *change)
    result = peer.run(peer_calls.load, NAMES)
    assert (result.outcome, list(result.failed_keys)) == (FAILED, peer_calls.keys(wrong))
    assert peer.run(failures) == len(wrong)

    until(lambda: peer.run(peer_calls.held, NAMES) == sorted(NAMES.keys() - set(wrong)))
    peer.run(peer_calls.fill, SEEDS)
    peer.run(peer_calls.store, NAMES)
    until(lambda: count_loads(peer, NAMES, content) == (len(NAMES), 0))
    assert peer.run(failures) == len(wrong)


def test_refreshes_and_loads_do_not_keep_a_wrong_object(node, peer):
    node()
    peer.run(peer_calls.store, NAMES)
    peer.run(damage, NAMES, one_bit)

    def is_gone_in_spite_of_them():
        assert peer.run(peer_calls.load, NAMES).outcome is FAILED
        return peer.run(peer_calls.refresh, NAMES) == [False, True, True]

    until(is_gone_in_spite_of_them)


def store_while_appending(names):
    """Changes the blocks just before MORI copies, as a request does that goes on in a block."""
    client = pool()._opened.client
    store = client.store

    def append_and_store(*arguments):
        peer_calls.fill(dict.fromkeys(names.values(), 99))
        return store(*arguments)

    client.store = append_and_store
    return peer_calls.store(names)


def test_a_block_that_changes_during_its_store_still_matches(node, peer):
    node()
    content = peer.run(peer_calls.fill, SEEDS)
    assert peer.run(store_while_appending, NAMES).outcome is DONE
    assert count_loads(peer, NAMES, content) == (len(NAMES), 0)


@pytest.mark.parametrize("page_size_bytes", [None, OBJECT_BYTES, OBJECT_BYTES // 4])
def test_checksums_take_no_room_from_kv(node, peer, page_size_bytes):
    node(capacity_bytes=8 * OBJECT_BYTES, page_size_bytes=page_size_bytes)
    result = peer.run(peer_calls.store, {f"n{block}": block for block in range(8)})
    assert (result.outcome, result.bytes_moved) == (DONE, 8 * OBJECT_BYTES)


# ---------------------------------------------------------------- two hosts


@pytest.fixture
def start_pair(tmp_path):
    """Starts a reader and a keeper, each with its variables and its room in objects."""
    require_hosts()
    with Network(2) as network:
        address = MasterAddress(network.hub.address, free_port())
        master = Master(tmp_path / "master.log", {"trust_network": True}, address)
        peers = []

        def start(variables=(SHORT_LEASE, SHORT_LEASE), rooms=(16, 16)):
            with network.hub.entered():
                master.start()
            for own, room, host in zip(variables, rooms, network.hosts, strict=True):
                peers.append(peer := PeerProcess(own, rdma_environment()))
                peer.run(host.enter)
                peer.run(standby_calls.hurry)
                more = {"io_engine_host": host.address, "capacity_bytes": room * OBJECT_BYTES}
                peer.run(node_calls.open_pool, master.options | more)
            reader, keeper = peers
            return SimpleNamespace(
                reader=reader,
                keeper=keeper,
                content=keeper.run(peer_calls.fill, SEEDS),
                answers_lost=lambda: network.unheard(*network.hosts[::-1]),
            )

        yield start
        for peer in peers:
            peer.kill()
        master.end()


def share(pair, names):
    pair.keeper.run(peer_calls.store, names)
    until(lambda: pair.reader.run(peer_calls.held, names) == list(names))


def end_checks():
    pool()._watch.close()


@pytest.mark.privileged
def test_a_reader_keeps_no_wrong_copy(start_pair):
    pair = start_pair()
    share(pair, NAMES)
    pair.keeper.run(damage, NAMES, one_bit)
    until(lambda: pair.reader.run(peer_calls.held, NAMES) == list(NAMES))
    pair.reader.run(end_checks)  # The load itself must remove it.
    assert count_loads(pair.reader, NAMES, pair.content) == (2, 0)
    assert [pair.reader.run(has_own, name) for name in NAMES] == [False, True, True]


@pytest.mark.privileged
def test_a_reader_removes_the_source_of_wrong_bytes(start_pair):
    pair = start_pair()
    share(pair, NAMES)
    pair.keeper.run(damage, NAMES, swapped)
    until(lambda: pair.reader.run(peer_calls.held, NAMES) == list(NAMES))
    assert count_loads(pair.reader, NAMES, pair.content) == (1, 0)
    until(lambda: pair.keeper.run(peer_calls.held, NAMES) == ["c"])
    assert not pair.reader.run(standby_calls.has_standby), "RDMA is not to blame"


def store_as_0_9(names):
    """Stores as umbp 0.9 does, and says which objects that release finds."""
    opened, old = pool()._opened, [key.hex() for key in peer_calls.keys(NAMES)]
    blocks = np.array(list(names.values()))
    opened.client.store([key.hex() for key in peer_calls.keys(names)], opened.columns[0], blocks)
    opened.client.publish()
    return opened.client.contains(old)


@pytest.mark.privileged
def test_engines_with_and_without_checksums_find_only_their_own_objects(start_pair):
    pair = start_pair()
    assert pair.keeper.run(store_as_0_9, {"a": 5}) == [True, False, False]
    assert pair.keeper.run(peer_calls.held, NAMES) == []
    share(pair, NAMES)
    assert count_loads(pair.reader, NAMES, pair.content) == (3, 0)
    assert pair.keeper.run(store_as_0_9, {"a": 5}) == [True, False, False]


@pytest.mark.privileged
def test_a_slow_load_with_the_right_bytes_counts(start_pair):
    pair = start_pair()
    share(pair, NAMES)
    pair.reader.run(peer_calls.until_done, "load", {"a": 0})
    with pair.answers_lost():
        pair.reader.run(peer_calls.begin, "load", NAMES)
        time.sleep(0.5)
    assert pair.reader.run(peer_calls.results, 1)[0].outcome is DONE
    assert all(pair.reader.run(peer_calls.read, at) == pair.content[at] for at in NAMES.values())


@pytest.mark.privileged
@pytest.mark.parametrize("own_lease_ms", ["200", "30000"])
def test_a_load_that_outlasts_the_keeper_s_lease_gives_no_wrong_bytes(start_pair, own_lease_ms):
    pair = start_pair((dict.fromkeys(SHORT_LEASE, own_lease_ms), SHORT_LEASE))
    reader, keeper = pair.reader, pair.keeper
    wanted = {f"want{block}": block for block in range(8)}
    stored = wanted | {"first": 8}
    share(pair, stored)
    reader.run(peer_calls.until_done, "load", {"first": 8})
    with pair.answers_lost():
        reader.run(peer_calls.begin, "load", wanted)
        new = {}

        def has_reused_pages():
            # Only with room, or the keeper would store on the reader.
            held = keeper.run(peer_calls.held, stored | new)
            if len(held) < 16:
                new[name := f"n{len(new)}"] = 9
                keeper.run(peer_calls.store, {name: 9})
            return len(held) == 16 and not wanted.keys() <= set(held)

        until(has_reused_pages)
    assert reader.run(peer_calls.results, 1)[0].outcome is FAILED
    assert reader.run(failures), "the fault has not taken effect"
    for peer in (reader, keeper):
        assert count_loads(peer, wanted, pair.content)[1] == 0


@pytest.mark.privileged
@pytest.mark.slow
def test_a_paused_writer_spoils_no_load_of_another_node(start_pair):
    pair = start_pair(({}, {}), rooms=(1, 16))
    writer, keeper = pair.reader, pair.keeper
    writer.run(peer_calls.fill, {block: 100 + block for block in range(16)})
    # A load keeps the writer's pool full for the length of the lease.
    writer.run(peer_calls.store, {"full": 8})
    writer.run(peer_calls.load, {"full": 8})
    time.sleep(1.2)
    writer.run(peer_calls.until_done, "store", {"first": 9})
    # The short outage makes the pause begin after the keeper has granted its pages.
    with pair.answers_lost():
        writer.run(peer_calls.begin, "store", {f"late{block}": block for block in range(8)}, 600.0)
        time.sleep(0.5)
        os.kill(writer.process_id, signal.SIGSTOP)
    time.sleep(33)  # MORI frees granted pages after 30 s.
    victims = {f"own{block}": block for block in range(13)}
    for name, block in victims.items():
        keeper.run(peer_calls.until_done, "store", {name: block})
    assert count_loads(keeper, victims, pair.content) == (len(victims), 0)
    os.kill(writer.process_id, signal.SIGCONT)
    writer.run(peer_calls.results, 1)
    right, wrong = count_loads(keeper, victims, pair.content)
    assert wrong == 0
    assert keeper.run(failures) == len(victims) - right > 0
