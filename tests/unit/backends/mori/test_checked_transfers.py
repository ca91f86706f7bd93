# SPDX-License-Identifier: Apache-2.0
"""Checksums on each copy path of a shared pool, and the removal of wrong objects. Needs no MORI."""

import ctypes
import itertools

import numpy as np
import pytest
import xxhash
from damaged_objects import DAMAGES
from fake_gpu import FakeGpu, Pace
from hypothesis import given, settings
from hypothesis import strategies as st
from sum_kernel import interpret_sum_kernel
from test_bounced_transfers import BLOCK_COUNT, GROUP, NAMES, FakeClient, Rig, groups_of, orders

from umbp.backends.mori import bounce_rings, transfers
from umbp.backends.mori.checksums import CHECKSUM_BYTES, WrongObjects
from umbp.backends.mori.client import Moved
from umbp.backends.mori.master import wrong_copies
from umbp.backends.mori.master.wrong_copies import GIVE_UP_S, WrongCopies
from umbp.backends.mori.rpc import Node
from umbp.testing.kv_memory import GroupShape, KVShape, make_kv_memory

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


ROUTES = {"node": (False, False), "server": (True, True), "server without the GPU": (True, False)}
"""Whether MORI may reach the device, and whether it does."""


def open_rig(patch, route, shape=KVShape.LBH, groups=(GROUP,), device_staging=None):
    patch.setattr(transfers, "host_memory", lambda size: (ctypes.c_uint8 * size)())
    kv = make_kv_memory(shape, groups, block_count=BLOCK_COUNT)
    memory = FakeGpu.present.holding(kv.memory) if FakeGpu.present else kv.memory
    may_reach, reaches = ROUTES[route]
    wrong = WrongObjects(600)
    opened = transfers.open_checked_transfers(
        memory, wrong, reaches_device=may_reach, device_staging=device_staging, thread_count=1
    )
    if may_reach:
        opened.share(lambda _: None, lambda _: reaches)
    room = [(region.address, region.size_bytes) for region in opened.regions]
    return Rig(kv, opened, FakeClient(room)), wrong


@pytest.fixture
def small_slots(monkeypatch):
    monkeypatch.setattr(bounce_rings, "SLOT_BYTES", 3 * GROUP.object_bytes)


@settings(deadline=None)
@given(
    shape=st.sampled_from(KVShape),
    groups=groups_of,
    piece_bytes=st.integers(1, 2000),
    order=orders,
    route=st.sampled_from(list(ROUTES)),
    has_gpu=st.booleans(),
    data=st.data(),
)
def test_exactly_the_changed_and_the_missing_objects_fail(
    shape, groups, piece_bytes, order, route, has_gpu, data
):
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(bounce_rings, "SLOT_BYTES", piece_bytes)
        if has_gpu:
            FakeGpu(patch).remove_triton()
        rig, wrong = open_rig(patch, route, shape, groups)
        mori = rig.client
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
    assert wrong.count == len(changed - missing)
    assert all(rig.kv.read(group, at) == content[at] for at in BLOCKS if at not in failed)


@pytest.mark.parametrize("route", ROUTES)
def test_a_load_that_copies_nothing_fails_although_the_blocks_are_right(
    monkeypatch, small_slots, route
):
    rig, _ = open_rig(monkeypatch, route)
    rig.store(NAMES, BLOCKS)
    rig.client.load = lambda names, *_: Moved(len(names), ())
    assert rig.load(NAMES, BLOCKS) == Moved(0, tuple(BLOCKS))


@pytest.mark.parametrize("route", ROUTES)
@pytest.mark.parametrize("pace", Pace)
def test_only_checked_bytes_reach_a_gpu(monkeypatch, small_slots, pace, route):
    gpu = FakeGpu(monkeypatch, pace)
    gpu.remove_triton()
    rig, _ = open_rig(monkeypatch, route)
    devices = [region.device_type for region in rig.transfers.regions]
    assert devices == ["cuda"] * (route == "server") + ["cpu"]
    waiting_copies = gpu.waiting_copies
    content = [rig.kv.fill(0, block, block) for block in BLOCKS]
    rig.store(NAMES, BLOCKS)
    announced = []
    rig.kv.wipe()
    assert not rig.load(NAMES, BLOCKS, announce=lambda *_: announced.append("right")).failed
    assert [rig.kv.read(0, block) for block in BLOCKS] == content

    rig.client.objects[NAMES[-1]] = rig.client.objects[NAMES[0]]
    rig.kv.wipe()
    moved = rig.load(NAMES, BLOCKS, announce=lambda *_: announced.append("wrong"))
    assert (moved.failed, announced) == ((BLOCK_COUNT - 1,), ["right"])
    assert not np.frombuffer(rig.kv.read(0, BLOCK_COUNT - 1), np.uint8).any()
    assert gpu.waiting_copies == waiting_copies


@pytest.mark.parametrize("damage", DAMAGES)
@pytest.mark.parametrize("summer", ["CPU", "torch", "Triton"])
def test_each_kind_of_damage_is_noticed(monkeypatch, caplog, summer, damage):
    monkeypatch.setattr(bounce_rings, "SLOT_BYTES", 1 << 16)
    if summer != "CPU":
        gpu = FakeGpu(monkeypatch)
        interpret_sum_kernel(monkeypatch)
        if summer == "torch":
            gpu.remove_triton()
    rig, wrong = open_rig(monkeypatch, "server", groups=[GroupShape(1, (10_000, 10_000))])
    assert "does not work" not in caplog.text
    content = [rig.kv.fill(0, block, block) for block in range(3)]
    rig.store(NAMES[:3], range(3))
    objects = np.array([bytearray(one) for one in rig.client.stored(NAMES[:3])])
    before = objects.copy()
    damage(objects)
    rig.client.objects.update(zip(NAMES, map(bytes, objects), strict=False))
    changed = tuple(np.flatnonzero((objects != before).any(axis=1)))
    assert rig.load(NAMES[:3], [4, 5, 6]).failed == changed != ()
    assert (wrong.count, rig.kv.read(0, 6)) == (len(changed), content[2])


@pytest.mark.parametrize("routes", itertools.permutations(["server", "server without the GPU"]))
def test_engines_of_one_server_agree_whatever_their_routes(monkeypatch, small_slots, routes):
    FakeGpu(monkeypatch).remove_triton()
    first, second = (open_rig(monkeypatch, route)[0] for route in routes)
    second.client.objects = first.client.objects
    content = [first.kv.fill(0, block, block) for block in BLOCKS]
    first.store(NAMES, BLOCKS)
    assert not second.load(NAMES, BLOCKS).failed
    assert [second.kv.read(0, block) for block in BLOCKS] == content


@pytest.mark.parametrize("has_gpu", [False, True])
def test_a_node_writes_the_format_of_earlier_releases(monkeypatch, small_slots, has_gpu):
    if has_gpu:
        FakeGpu(monkeypatch).remove_triton()
    rig, _ = open_rig(monkeypatch, "node")
    content = rig.kv.fill(0, 0, 1)
    rig.store(["name"], [0])
    stored = rig.client.objects["name"]
    assert stored[:-CHECKSUM_BYTES] == content
    assert stored[-CHECKSUM_BYTES:] == xxhash.xxh3_128_digest(b"name" + content)


@pytest.mark.parametrize("device_staging", [None, False, True])
def test_only_an_option_that_is_not_followed_gets_a_warning(
    monkeypatch, small_slots, caplog, device_staging
):
    open_rig(monkeypatch, "server", device_staging=device_staging)
    assert ("remove the option" in caplog.text) is (device_staging is False)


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
