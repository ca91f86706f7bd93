# SPDX-License-Identifier: Apache-2.0
"""Objects that are gathered on the device before MORI moves them, and scattered after.

The device is the CPU, for which torch has streams, too. MORI is played by ``FakeClient``, which
copies through real addresses and says what it was asked when; ``tests/embedded`` has the real one.
"""

import ctypes
import itertools
import threading
from collections.abc import Callable, Iterator, Sequence
from typing import Any

import attrs
import numpy as np
import pytest
from fake_gpu import FakeGpu, Pace
from hypothesis import given, settings
from hypothesis import strategies as st
from waiting import until

from umbp.backends.base import KVMemory, TransferPart
from umbp.backends.mori import bounce_rings, bounced
from umbp.backends.mori import options as mori_options
from umbp.backends.mori.bounced import BouncedTransfers
from umbp.backends.mori.client import Moved
from umbp.backends.mori.columns import GroupColumns, group_columns
from umbp.backends.mori.library import MoriLibrary
from umbp.backends.mori.transfers import DirectTransfers, GroupBatch, Transfers, open_transfers
from umbp.errors import BackendError
from umbp.testing.kv_memory import GroupShape, HostKVMemory, KVShape, make_kv_memory

PATIENCE_S = 60.0
BLOCK_COUNT = 8
GROUP = GroupShape(head_count=2, plane_bytes=(24, 40, 17))


class FakeClient:
    """What a ``MoriClient`` does, with objects in a dict."""

    def __init__(self, room: Sequence[tuple[int, int]]) -> None:
        self.room = room
        self.objects: dict[str, bytes] = {}
        self.refused: set[str] = set()
        self.range_counts: set[int] = set()
        self.on_call: Callable[[str, int], object] = lambda *_: None

    def store(self, names: Sequence[str], columns: GroupColumns, block_ids: Any) -> Moved:
        for pieces, name in zip(self._pieces(names, columns, block_ids), names, strict=True):
            if name not in self.refused:
                self.objects[name] = b"".join(ctypes.string_at(*piece) for piece in pieces)
        return self._moved(names)

    def load(self, names: Sequence[str], columns: GroupColumns, block_ids: Any) -> Moved:
        for pieces, name in zip(self._pieces(names, columns, block_ids), names, strict=True):
            at = 0
            for address, size in pieces if name not in self.refused else ():
                ctypes.memmove(address, self.objects[name][at : at + size], size)
                at += size
        return self._moved(names)

    def stored(self, names: Sequence[str]) -> list[bytes]:
        return [self.objects[name] for name in names]

    def _pieces(
        self, names: Sequence[str], columns: GroupColumns, block_ids: Any
    ) -> list[list[tuple[int, int]]]:
        """Returns address and length of every range, [objects][ranges]."""
        pointers, lengths = columns.pointers(block_ids), columns.lengths(len(names))
        pieces = [list(zip(*ranges, strict=True)) for ranges in zip(pointers, lengths, strict=True)]
        for address, size in itertools.chain(*pieces):
            assert any(base <= address and address + size <= base + n for base, n in self.room)
        self.range_counts.update(map(len, pieces))
        self.on_call(names[0], pointers[0][0])
        return pieces

    def _moved(self, names: Sequence[str]) -> Moved:
        failed = tuple(index for index, name in enumerate(names) if name in self.refused)
        return Moved(len(names) - len(failed), failed)


@attrs.frozen
class Rig:
    kv: HostKVMemory
    transfers: Transfers
    client: Any

    def part(self, block_ids: Sequence[int], group: int = 0) -> TransferPart:
        return TransferPart(group, [b""] * len(block_ids), np.array(block_ids, dtype=np.int64))

    def store(self, names: Sequence[str], block_ids: Sequence[int], group: int = 0) -> Moved:
        return self.transfers.store([GroupBatch(self.client, names, self.part(block_ids, group))])[
            0
        ]

    def load(
        self, names: Sequence[str], block_ids: Sequence[int], group: int = 0, announce: Any = None
    ) -> Moved:
        part = self.part(block_ids, group)
        return self.transfers.load([GroupBatch(self.client, names, part)], announce)[0]


def open_rig(
    shape: KVShape = KVShape.LBH,
    groups: Sequence[GroupShape] = (GROUP,),
    thread_count: int = 1,
    reaches_device: bool = True,
) -> Rig:
    kv = make_kv_memory(shape, groups, block_count=BLOCK_COUNT)
    memory = FakeGpu.present.holding(kv.memory) if FakeGpu.present else kv.memory
    transfers = BouncedTransfers(memory, thread_count, lambda size: (ctypes.c_uint8 * size)())
    transfers.share(lambda _: None, lambda _: reaches_device)
    room = [(region.address, region.size_bytes) for region in transfers.regions]
    return Rig(kv, transfers, FakeClient(room))


@pytest.fixture
def two_in_a_slot(monkeypatch: pytest.MonkeyPatch) -> None:
    """Slots hold two objects of ``GROUP``, which are not as long as a slot's alignment."""
    monkeypatch.setattr(bounce_rings, "SLOT_BYTES", 2 * GROUP.object_bytes)
    monkeypatch.setattr(bounce_rings, "_SLOT_ALIGNMENT", 8)


NAMES = [f"object-{index}" for index in range(BLOCK_COUNT)]

groups_of = st.lists(
    st.builds(
        GroupShape,
        head_count=st.integers(1, 3),
        plane_bytes=st.lists(st.sampled_from([1, 8, 24, 96, 100]), min_size=1, max_size=4).map(
            tuple
        ),
    ),
    min_size=1,
    max_size=2,
)
orders = st.permutations(range(BLOCK_COUNT))


@settings(deadline=None)
@given(
    shape=st.sampled_from(KVShape),
    groups=groups_of,
    slot_bytes=st.integers(1, 2000),
    count=st.integers(0, BLOCK_COUNT),
    sources=orders,
    targets=orders,
    reaches_device=st.booleans(),
)
def test_bytes_arrive_where_they_belong_and_nowhere_else(
    shape: KVShape,
    groups: list[GroupShape],
    slot_bytes: int,
    count: int,
    sources: list[int],
    targets: list[int],
    reaches_device: bool,
) -> None:
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(bounce_rings, "SLOT_BYTES", slot_bytes)
        rig = open_rig(shape, groups, reaches_device=reaches_device)
    for group, _ in enumerate(groups):
        rig.kv.wipe()
        rig.client.objects.clear()
        names = NAMES[:count]
        content = [rig.kv.fill(group, block, block) for block in sources[:count]]
        assert rig.store(names, sources[:count], group) == Moved(count, ())
        assert rig.client.stored(NAMES[: len(content)]) == content
        rig.kv.wipe()
        assert rig.load(names, targets[:count], group) == Moved(count, ())
        for block, stored in zip(targets, content, strict=False):
            assert rig.kv.read(group, block) == stored
            rig.kv.write(group, block, bytes(len(stored)))
        assert not any(rig.kv.snapshot())
    assert rig.client.range_counts <= {1}, "an object is one range"


@pytest.mark.parametrize(("thread_count", "slots"), [(1, [4, 10]), (4, [16, 16])])
def test_the_threads_of_loads_share_their_memory(two_in_a_slot, thread_count, slots) -> None:
    regions = open_rig(thread_count=thread_count).transfers.regions
    assert [region.size_bytes / (2 * GROUP.object_bytes + 4) for region in regions] == slots


def test_an_object_longer_than_a_slot_has_one(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(bounce_rings, "SLOT_BYTES", 1)
    rig = open_rig()
    content = [rig.kv.fill(0, block, block) for block in range(BLOCK_COUNT)]
    rig.store(NAMES, range(BLOCK_COUNT))
    assert rig.client.stored(NAMES[: len(content)]) == content


# -- order -------------------------------------------------------------------------------------


@pytest.fixture
def late_streams(monkeypatch: pytest.MonkeyPatch, two_in_a_slot: None) -> Iterator[FakeGpu]:
    """A device that is as late as it may be. At the end of a test it has nothing to do."""
    gpu = FakeGpu(monkeypatch)
    gpu.remove_triton()  # Its interpreter is slow on the many short ranges of ``GROUP``.
    monkeypatch.setattr(bounce_rings, "LOAD_SLOTS", 2)
    monkeypatch.setattr(bounce_rings, "LOAD_HOST_SLOTS", 2)
    yield gpu
    assert gpu.is_idle, "KV memory is still in use"


@pytest.fixture
def no_lag(monkeypatch: pytest.MonkeyPatch) -> None:
    """Host memory takes chunks to the last."""
    monkeypatch.setattr(bounced, "_HOST_LAG", 0)


@pytest.mark.slow
@pytest.mark.parametrize("reaches_device", [False, True])
@pytest.mark.parametrize("announced", [False, True])
@pytest.mark.parametrize("threads", [1, 3])
def test_a_slot_is_used_again_only_when_the_device_and_mori_have_left_it(
    late_streams: FakeGpu, no_lag: None, announced: bool, reaches_device: bool, threads: int
) -> None:
    rig = open_rig(thread_count=threads, reaches_device=reaches_device)
    announce = (lambda *_: None) if announced else None
    for round_index, pace in enumerate(list(Pace) * 4):
        late_streams.pace = pace
        names = [f"{round_index}/{name}" for name in NAMES]
        content = [rig.kv.fill(0, block, round_index + block) for block in range(BLOCK_COUNT)]
        assert rig.store(names, range(BLOCK_COUNT)).failed == ()
        rig.kv.wipe()
        assert rig.load(names, range(BLOCK_COUNT), announce=announce).failed == ()
        assert [rig.kv.read(0, block) for block in range(BLOCK_COUNT)] == content


@pytest.mark.parametrize("kind", ["store", "load"])
def test_mori_is_called_for_two_slots_at_once(two_in_a_slot: None, kind: str) -> None:
    rig = open_rig()
    rig.store(NAMES, range(BLOCK_COUNT))
    both = threading.Barrier(2, timeout=PATIENCE_S)
    rig.client.on_call = lambda *_: both.wait()
    assert getattr(rig, kind)(NAMES, range(BLOCK_COUNT)).failed == ()


@pytest.mark.parametrize("reaches_device", [False, True])
def test_a_load_is_announced_when_no_group_can_fail_any_more(
    late_streams: FakeGpu, no_lag: None, reaches_device: bool
) -> None:
    rig = open_rig(groups=(GROUP, GROUP), reaches_device=reaches_device)
    blocks = list(itertools.product(range(2), range(BLOCK_COUNT)))
    content = [rig.kv.fill(*block, seed) for seed, block in enumerate(blocks)]
    batches = [
        GroupBatch(
            rig.client, [f"{group}{name}" for name in NAMES], rig.part(range(BLOCK_COUNT), group)
        )
        for group in range(2)
    ]
    rig.transfers.store(batches)
    rig.kv.wipe()
    in_host = threading.Event()
    host_begin, host_bytes = rig.client.room[-1]

    def call(_: str, address: int) -> None:
        if host_begin <= address < host_begin + host_bytes:
            in_host.set()
        assert in_host.wait(PATIENCE_S)

    rig.client.on_call = call
    arrivals: list[Any] = []

    def announce(arrival: Any, bytes_left: int) -> None:
        arrivals.append(arrival)
        assert 0 < bytes_left <= host_bytes
        assert [rig.kv.read(*block) for block in blocks] != content
        for end in arrival.ends:
            end.synchronize()
        assert [rig.kv.read(*block) for block in blocks] == content

    rig.transfers.load(batches, announce)
    assert len(arrivals) == 1
    rig.client.refused = {batches[1].names[3]}
    assert rig.transfers.load(batches, announce) == [Moved(8, ()), Moved(7, (3,))]
    assert len(arrivals) == 1, "a load that has failed was announced"


def test_a_load_does_not_wait_for_the_buffers_of_a_store(two_in_a_slot: None) -> None:
    rig = open_rig()
    rig.store(NAMES, range(BLOCK_COUNT))
    loaded = []
    load = threading.Thread(target=lambda: loaded.append(rig.load(NAMES[:1], [1])))

    def call(name: str, _: int) -> None:
        if name == "long":
            load.start()
            load.join(PATIENCE_S)
            assert loaded == [Moved(1, ())]

    rig.client.on_call = call
    assert rig.store(["long"], [0]) == Moved(1, ())


@pytest.mark.parametrize("kind", ["store", "load"])
@pytest.mark.parametrize("reaches_device", [False, True])
def test_blocks_that_are_taken_back_during_a_call_are_left_alone(
    late_streams, kind, reaches_device
):
    rig = open_rig(reaches_device=reaches_device)
    old = [rig.kv.fill(0, block, block) for block in range(BLOCK_COUNT)]
    if kind == "load":
        rig.store(NAMES, range(BLOCK_COUNT))
    batch = GroupBatch(rig.client, NAMES, rig.part(range(BLOCK_COUNT)))
    calls, new = itertools.count(), []
    rig.transfers._run_together = lambda work: work[0]()  # Others could finish meanwhile.

    def hang(*_):
        if next(calls) == 1:
            until(batch.access.revoke)
            new.extend(rig.kv.fill(0, block, 100 + block) for block in range(BLOCK_COUNT))

    rig.client.on_call = hang
    with pytest.raises(BackendError, match="has lost its blocks"):
        getattr(rig.transfers, kind)([batch])
    assert [rig.kv.read(0, block) for block in range(BLOCK_COUNT)] == new
    assert all(rig.client.objects.get(name, kv) == kv for name, kv in zip(NAMES, old, strict=True))


# -- failures ----------------------------------------------------------------------------------


@pytest.mark.parametrize("reaches_device", [False, True])
def test_what_fails_is_named_and_leaves_its_block_alone(two_in_a_slot, reaches_device) -> None:
    rig = open_rig(reaches_device=reaches_device)
    content = [rig.kv.fill(0, block, block) for block in range(BLOCK_COUNT)]
    rig.store(NAMES, range(BLOCK_COUNT))
    rig.client.refused = {NAMES[0], NAMES[3], NAMES[4], NAMES[5]}
    assert rig.store(NAMES, range(BLOCK_COUNT)) == Moved(4, (0, 3, 4, 5))
    before = [rig.kv.fill(0, block, 100 + block) for block in range(BLOCK_COUNT)]
    assert rig.load(NAMES, range(BLOCK_COUNT)) == Moved(4, (0, 3, 4, 5))
    expected = [
        before[index] if name in rig.client.refused else content[index]
        for index, name in enumerate(NAMES)
    ]
    assert [rig.kv.read(0, block) for block in range(BLOCK_COUNT)] == expected


@pytest.mark.parametrize("kind", ["store", "load"])
@pytest.mark.parametrize("reaches_device", [False, True])
def test_an_error_in_the_middle_waits_and_gives_the_ring_back(
    late_streams: FakeGpu, kind: str, reaches_device: bool
) -> None:
    rig = open_rig(reaches_device=reaches_device)
    content = [rig.kv.fill(0, block, block) for block in range(BLOCK_COUNT)]
    rig.store(NAMES, range(BLOCK_COUNT))
    calls: list[int] = []

    def fail_later(*_: object) -> None:
        calls.append(1)
        if len(calls) == 3:
            raise BackendError("the pool is closed")

    rig.client.on_call = fail_later
    with pytest.raises(BackendError, match="the pool is closed"):
        getattr(rig, kind)(NAMES, range(BLOCK_COUNT))
    assert late_streams.is_idle
    rig.client.on_call = lambda *_: None
    # There is one ring only, so this would wait for ever had it been lost.
    assert rig.store(NAMES, range(BLOCK_COUNT)).failed == ()
    assert rig.client.stored(NAMES[: len(content)]) == content


def test_each_thread_has_a_ring_and_one_that_is_stuck_keeps_it(two_in_a_slot: None) -> None:
    rig = open_rig(thread_count=3)
    content = [rig.kv.fill(0, block, block) for block in range(BLOCK_COUNT)]
    addresses: dict[str, set[int]] = {"s": set(), "a": set(), "b": set()}
    stuck, may_go = threading.Event(), threading.Event()

    def call(name: str, address: int) -> None:
        addresses[name[0]].add(address)
        if name[0] == "s":
            stuck.set()
            assert may_go.wait(PATIENCE_S)

    rig.client.on_call = call

    def work(prefix: str) -> None:
        for _ in range(5):
            rig.store([prefix + name for name in NAMES], range(BLOCK_COUNT))

    threads = [threading.Thread(target=work, args=("s",))]
    threads[0].start()
    assert stuck.wait(PATIENCE_S)
    threads += [threading.Thread(target=work, args=(prefix,)) for prefix in "ab"]
    for thread in threads[1:]:
        thread.start()
    for thread in threads[1:]:
        thread.join(PATIENCE_S)
    assert addresses["s"].isdisjoint(addresses["a"] | addresses["b"])
    may_go.set()
    threads[0].join(PATIENCE_S)
    for prefix in "sab":
        assert [rig.client.objects[prefix + name] for name in NAMES] == content


def test_memory_of_two_devices_is_refused() -> None:
    memory = make_kv_memory(KVShape.LBH, [GROUP], block_count=1).memory
    first, *others = memory.regions
    elsewhere = attrs.evolve(first, device_type="cuda", device_index=1)
    mixed = KVMemory((elsewhere, *others), memory.layouts)
    with pytest.raises(BackendError, match=r"on 2 devices.* set option device_staging to false"):
        BouncedTransfers(mixed, 1, bytearray)


# -- who gathers -------------------------------------------------------------------------------


@pytest.mark.parametrize(
    ("option", "is_on_cuda", "device_type", "expected"),
    [
        (None, True, "cuda", True),
        (None, False, "cuda", False),
        (None, True, "cpu", False),
        (True, False, "cpu", True),
        (False, True, "cuda", False),
    ],
)
def test_objects_are_gathered_where_mori_cannot_or_as_the_option_says(
    option: bool | None, is_on_cuda: bool, device_type: str, expected: bool
) -> None:
    library = MoriLibrary("1.2.4", *[None] * 6, is_on_cuda=is_on_cuda)
    memory = make_kv_memory(KVShape.LBH, [GROUP], block_count=1).memory
    regions = tuple(attrs.evolve(region, device_type=device_type) for region in memory.regions)
    bounces = mori_options.uses_bounce_buffer(option, library, KVMemory(regions, memory.layouts))
    assert bounces is expected


def test_without_gathering_mori_is_told_of_all_kv_memory() -> None:
    memory = make_kv_memory(KVShape.LBH, [GROUP], block_count=1).memory
    library = MoriLibrary("1.2.4", *[None] * 6)
    transfers = open_transfers(
        memory, group_columns(memory), library, device_staging=None, thread_count=1
    )
    assert isinstance(transfers, DirectTransfers)
    assert transfers.regions == memory.regions
