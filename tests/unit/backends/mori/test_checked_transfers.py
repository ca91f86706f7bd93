# SPDX-License-Identifier: Apache-2.0
"""Checksums on each copy path of a node, and the removal of wrong objects. Needs no MORI."""

import ctypes

import numpy as np
import pytest
from fake_gpu import FakeGpu, Pace
from hypothesis import given, settings
from hypothesis import strategies as st
from test_bounced_transfers import BLOCK_COUNT, GROUP, NAMES, FakeClient, Rig, groups_of, orders

from umbp.backends.mori import bounce_rings
from umbp.backends.mori.client import Moved
from umbp.backends.mori.columns import group_columns
from umbp.backends.mori.master import checksums, wrong_copies
from umbp.backends.mori.master.checksums import CheckedClient, open_checked_transfers
from umbp.backends.mori.master.wrong_copies import GIVE_UP_S, WrongCopies
from umbp.backends.mori.rpc import Node
from umbp.testing.kv_memory import KVShape, make_kv_memory

BLOCKS = range(BLOCK_COUNT)


class Fleet:
    """The master and the nodes, for the node "me"."""

    def __init__(self, patch):
        self.pools = {"me": set(), "a": set(), "b": set()}
        self.leased = set()
        self.uses = 0
        self.now_s = 0.0
        self.wrong = WrongCopies("me", clock=lambda: self.now_s)
        self.wrong.own_address = "me"
        patch.setattr(wrong_copies, "_evict", self.evict)

    def evict(self, address, names):
        gone = set() if address in self.leased else self.pools[address] & set(names)
        self.pools[address] -= gone
        return gone

    def route(self, node_id, names, excluded):
        self.uses += 1
        (name,) = names
        nodes = [one for one, pool in self.pools.items() if name in pool and one not in excluded]
        return [Node(nodes[0], nodes[0]) if nodes else None]

    def exists(self, names):
        return [any(name in pool for pool in self.pools.values()) for name in names]

    def check(self):
        self.wrong.remove(self, self.exists)


def open_rig(patch, shape=KVShape.LBH, groups=(GROUP,), device_staging=None):
    patch.setattr(checksums, "host_memory", lambda size: (ctypes.c_uint8 * size)())
    kv = make_kv_memory(shape, groups, block_count=BLOCK_COUNT)
    memory = FakeGpu.present.holding(kv.memory) if FakeGpu.present else kv.memory
    transfers = open_checked_transfers(
        memory, group_columns(memory), device_staging=device_staging, thread_count=1
    )
    mori = FakeClient([(0, 1 << 63)])
    return Rig(kv, transfers, CheckedClient(mori, Fleet(patch).wrong)), mori


@settings(deadline=None)
@given(
    shape=st.sampled_from(KVShape),
    groups=groups_of,
    piece_bytes=st.integers(1, 2000),
    order=orders,
    device_staging=st.booleans(),
    data=st.data(),
)
def test_exactly_the_changed_and_the_missing_objects_fail(
    shape, groups, piece_bytes, order, device_staging, data
):
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(bounce_rings, "SLOT_BYTES", piece_bytes)
        patch.setattr(checksums, "_SNAPSHOT_BYTES", piece_bytes)
        rig, mori = open_rig(patch, shape, groups, device_staging)
        group = len(groups) - 1
        changed, missing = (data.draw(st.sets(st.sampled_from(BLOCKS))) for _ in range(2))
        content = [rig.kv.fill(group, block, block) for block in order]
        mori.refused = {NAMES[index] for index in missing}
        stored = Moved(BLOCK_COUNT - len(missing), tuple(sorted(missing)))
        assert rig.store(NAMES, order, group) == stored
        for index in changed - missing:
            whole = bytearray(mori.objects[NAMES[index]])
            whole[data.draw(st.integers(0, len(whole) - 1))] ^= data.draw(st.integers(1, 255))
            mori.objects[NAMES[index]] = bytes(whole)
        rig.kv.wipe()
        failed = tuple(sorted(changed | missing))
        assert rig.load(NAMES, BLOCKS, group) == Moved(BLOCK_COUNT - len(failed), failed)
    assert rig.client._wrong.count == len(changed - missing)
    assert all(rig.kv.read(group, at) == content[at] for at in BLOCKS if at not in failed)


def test_a_load_that_copies_nothing_fails_although_the_blocks_are_right(monkeypatch):
    rig, mori = open_rig(monkeypatch)
    rig.store(NAMES, BLOCKS)
    mori.load = lambda names, *_: Moved(len(names), ())
    assert rig.load(NAMES, BLOCKS) == Moved(0, tuple(BLOCKS))


@pytest.mark.parametrize("device_staging", [None, False, True])
@pytest.mark.parametrize("pace", Pace)
def test_only_checked_bytes_reach_a_gpu(monkeypatch, caplog, pace, device_staging):
    FakeGpu(monkeypatch, pace).remove_triton()
    monkeypatch.setattr(bounce_rings, "SLOT_BYTES", 2 * GROUP.object_bytes)
    rig, mori = open_rig(monkeypatch, device_staging=device_staging)
    assert ("remove the option" in caplog.text) is (device_staging is False)
    (host,) = rig.transfers.regions
    assert host.device_type == "cpu"
    addresses = []
    mori.on_call = lambda _, address: addresses.append(address)
    content = [rig.kv.fill(0, block, block) for block in BLOCKS]
    rig.store(NAMES, BLOCKS)
    announced = []
    rig.kv.wipe()
    assert not rig.load(NAMES, BLOCKS, announce=lambda *_: announced.append("right")).failed
    assert [rig.kv.read(0, block) for block in BLOCKS] == content

    mori.objects[NAMES[-1]] = mori.objects[NAMES[0]]
    rig.kv.wipe()
    moved = rig.load(NAMES, BLOCKS, announce=lambda *_: announced.append("wrong"))
    assert (moved.failed, announced) == ((BLOCK_COUNT - 1,), ["right"])
    assert not np.frombuffer(rig.kv.read(0, BLOCK_COUNT - 1), np.uint8).any()
    assert all(host.address <= one < host.address + host.size_bytes for one in addresses)


# ---------------------------------------------------------------- removal


@pytest.fixture
def fleet(monkeypatch):
    fleet = Fleet(monkeypatch)
    for pool in fleet.pools.values():
        pool |= {"wrong", "right"}
    return fleet


def test_each_copy_goes_when_its_lease_ends_and_the_master_is_asked_once(fleet):
    fleet.leased = {"me", "a", "b"}
    fleet.wrong.add(["wrong"])
    fleet.check()
    uses = fleet.uses
    for node in ("a", "me", "b"):
        assert "wrong" in fleet.wrong
        fleet.leased.remove(node)
        fleet.check()
        assert fleet.pools[node] == {"right"}
    assert "wrong" not in fleet.wrong
    assert fleet.uses == uses


def test_a_new_object_stays_on_a_node_whose_wrong_copy_has_gone(fleet):
    fleet.leased = {"b"}
    fleet.wrong.add(["wrong"])
    fleet.check()
    fleet.pools["a"].add("wrong")
    fleet.check()
    assert "wrong" in fleet.pools["a"]


def test_a_removal_ends_if_mori_has_evicted_the_object(fleet):
    fleet.leased = {"a"}
    fleet.wrong.add(["wrong"])
    fleet.check()
    fleet.pools["a"].clear()
    fleet.check()
    assert "wrong" not in fleet.wrong


def test_a_removal_that_cannot_succeed_is_forgotten(fleet):
    fleet.leased = {"a"}
    fleet.wrong.add(["wrong"])
    fleet.now_s = GIVE_UP_S - 1
    fleet.check()
    assert "wrong" in fleet.wrong
    fleet.now_s = GIVE_UP_S
    assert "wrong" not in fleet.wrong
    fleet.wrong.add(["other"])
    assert list(fleet.wrong._open) == ["other"]
