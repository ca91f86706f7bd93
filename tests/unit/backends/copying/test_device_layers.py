# SPDX-License-Identifier: Apache-2.0
"""What the model reads while ``DeviceLayerCopier`` loads, whichever stream is ahead."""

from functools import partial

import numpy as np
import pytest
import torch
from fake_gpu import FakeGpu, Pace

from umbp.backends.copying import device_layers, triton_tiles
from umbp.backends.copying.device_layers import DeviceLayerCopier
from umbp.backends.copying.layers import PlacedPart, open_layer_copier
from umbp.backends.host.buffer import open_sample
from umbp.backends.layered import Cut
from umbp.testing.kv_memory import GroupShape, KVShape, make_kv_memory

BLOCK_COUNT = 6
GROUPS = (GroupShape(1, (48,)), GroupShape(2, (2400, 32, 64)))
SMALL, BIG = (group.object_bytes for group in GROUPS)
PIECE_BYTES = 12 << 10
# The index of a part is not that of its group, and the objects are in all pieces of the pool.
PARTS = (
    PlacedPart(1, np.array([4, 0, 3]), np.array([2 * PIECE_BYTES + 16, 64, PIECE_BYTES])),
    PlacedPart(0, np.array([5, 1]), np.array([PIECE_BYTES + BIG, 0])),
)
STAGES = (
    [Cut(0, 2, 3, ((0, BIG),)), Cut(1, 0, 2, ((16, SMALL),))],
    [Cut(0, 0, 2, ((16, SMALL), (4800, 4864)))],
    [],
    [Cut(0, 0, 2, ((SMALL, 4800), (4864, BIG))), Cut(1, 0, 2, ((0, 16),))],
    [Cut(0, 0, 2, ((0, 16),))],
)
LAST = len(STAGES) - 1
like_pool = partial(open_sample, in_file=False, device_type="cuda", device_index=0)

every_pace = pytest.mark.parametrize("pace", Pace, ids=lambda pace: pace.name)
both_streams = pytest.mark.parametrize("is_urgent", [False, True], ids=["background", "urgent"])


class Bench:
    def __init__(self, monkeypatch, pace=Pace.LATE, shape=KVShape.LBH, groups=GROUPS):
        self.gpu = FakeGpu(monkeypatch, pace)
        self.kv = make_kv_memory(shape, groups, block_count=BLOCK_COUNT)
        self.objects = np.random.default_rng(0).integers(1, 256, 3 * PIECE_BYTES, dtype=np.uint8)
        self.pool = torch.tensor(self.objects)
        for piece in self.pool.split(PIECE_BYTES):
            self.gpu.cudaHostRegister(piece.data_ptr(), len(piece), 0)

    def open(self, open_sample=like_pool):
        memory = self.gpu.holding(self.kv.memory)
        self.copier = open_layer_copier(memory, self.pool, PIECE_BYTES, open_sample)
        return self

    def load(self, parts=PARTS, *, is_urgent=False, is_fenced=False):
        return self.copier.load(parts, STAGES, is_urgent=is_urgent, is_fenced=is_fenced)

    def arrived(self, parts=PARTS):
        """Returns the stages whose bytes the KV cache has at this moment."""
        return [
            number
            for number, stage in enumerate(STAGES)
            if stage and all(self._has(parts[cut.part], cut) for cut in stage)
        ]

    def _has(self, part, cut):
        return all(
            self.kv.read(part.group_index, int(part.block_ids[at]))[begin:end]
            == self.objects[part.offsets[at] :][begin:end].tobytes()
            for at in range(cut.first, cut.end)
            for begin, end in cut.spans
        )


def up_to(last):
    return [number for number in range(last + 1) if STAGES[number]]


@pytest.fixture(params=triton_tiles.KERNELS)
def each_kernel(request, monkeypatch):
    kernel, programs = triton_tiles.KERNELS[request.param]
    monkeypatch.setattr(triton_tiles, "load_tiles", kernel)
    monkeypatch.setattr(triton_tiles, "PROGRAMS", programs)


@pytest.mark.slow
@pytest.mark.parametrize(("size", "count"), [(16, 1), (48, 530), (4080, 17), (4096, 3), (8208, 11)])
def test_a_kernel_copies_tails_and_no_byte_beyond(monkeypatch, each_kernel, size, count):
    gpu = FakeGpu(monkeypatch)
    kv = make_kv_memory(KVShape.LBH, [GroupShape(1, (size + 32,))], block_count=count + 1)
    pool = like_pool(count * (size + 32)).random_(1, 256)
    objects, blocks = pool.numpy().reshape(count, -1), np.arange(count)[::-1]
    copier = DeviceLayerCopier(gpu.holding(kv.memory), pool, len(pool), like_pool)
    part = PlacedPart(0, blocks, np.arange(count) * (size + 32))
    copier.load([part], [[Cut(0, 0, count, ((16, 16 + size),))]], is_urgent=True, is_fenced=False)
    gpu.finish()
    expected = [bytes(16) + one[16:-16].tobytes() + bytes(16) for one in objects]
    assert [kv.read(0, block) for block in (*blocks.tolist(), count)] == [
        *expected,
        bytes(size + 32),
    ]


@pytest.mark.parametrize("shape", KVShape)
def test_bytes_arrive_where_they_belong_and_nowhere_else(monkeypatch, each_kernel, shape):
    bench = Bench(monkeypatch, shape=shape).open()
    assert isinstance(bench.copier, DeviceLayerCopier)
    bench.load()
    bench.gpu.finish()
    for group, block_ids, offsets in PARTS:
        size = GROUPS[group].object_bytes
        for block, offset in zip(block_ids.tolist(), offsets, strict=True):
            assert bench.kv.read(group, block) == bench.objects[offset : offset + size].tobytes()
            bench.kv.write(group, block, bytes(size))
    assert not any(bench.kv.snapshot())
    assert (bench.pool.numpy() == bench.objects).all()


@pytest.mark.slow
@every_pace
@both_streams
def test_a_layer_reads_the_stages_that_it_has_waited_for(monkeypatch, pace, is_urgent):
    bench = Bench(monkeypatch, pace).open()
    load = bench.load(is_urgent=is_urgent)
    reads = []
    for stage in range(len(STAGES)):
        load.wait_for(stage)
        reads.append(bench.gpu.run(bench.arrived))
    bench.gpu.model.finish()
    for stage, read in enumerate(reads):
        assert set(read.result()) >= set(up_to(stage))


def test_a_layer_waits_for_no_later_stage_and_the_host_for_none(monkeypatch):
    bench = Bench(monkeypatch).open()
    load = bench.load(is_fenced=True)
    load.wait_for(1)
    assert load.stages_done() == 0
    assert not any(bench.kv.snapshot())
    assert bench.gpu.read(bench.arrived) == up_to(1)


def test_a_stage_counts_as_done_only_when_its_bytes_are_there(monkeypatch):
    bench = Bench(monkeypatch).open()
    load, counts = bench.load(), set()
    for _ in range(100):
        counts.add(done := load.stages_done())
        assert set(bench.arrived()) >= set(up_to(done - 1))
    assert counts >= {0, 1, LAST, LAST + 1}


def test_a_layer_waits_for_the_stage_after_those_that_are_done(monkeypatch):
    bench = Bench(monkeypatch).open()
    load = bench.load()
    assert any(load.stages_done() == 3 for _ in range(100))
    assert bench.arrived() == up_to(2)
    load.wait_for(3)
    assert bench.gpu.read(bench.arrived) == up_to(3)


@pytest.mark.slow
@every_pace
@both_streams
def test_a_fenced_load_comes_after_the_models_use_of_its_blocks(monkeypatch, pace, is_urgent):
    bench = Bench(monkeypatch, pace).open()
    bench.kv.scribble(1)
    before = bench.kv.snapshot()
    earlier_read = bench.gpu.run(bench.kv.snapshot)
    bench.gpu.run(bench.kv.wipe)
    bench.load(is_urgent=is_urgent, is_fenced=True).wait_for(LAST)
    assert bench.gpu.read(bench.arrived) == up_to(LAST)
    assert earlier_read.result() == before


def test_a_load_without_a_fence_runs_beside_the_model(monkeypatch):
    bench = Bench(monkeypatch, Pace.EARLY_COPIES).open()
    step = bench.gpu.run(bench.arrived)
    bench.load()
    bench.gpu.finish()
    assert step.result() == up_to(LAST)


@both_streams
def test_a_load_needs_nothing_from_a_load_of_the_other_kind(monkeypatch, is_urgent):
    bench = Bench(monkeypatch).open()
    free = np.array([1, 2, 5]), np.array([0, 2])
    others = [part._replace(block_ids=ids) for part, ids in zip(PARTS, free, strict=True)]
    bench.load(others, is_urgent=not is_urgent)
    bench.load(is_urgent=is_urgent).wait_for(LAST)
    assert bench.gpu.read(bench.arrived) == up_to(LAST)
    assert bench.arrived(others) == []
    bench.gpu.finish()
    assert bench.arrived(others) == up_to(LAST)


def test_the_wait_behind_the_model_does_not_count_as_copying(monkeypatch):
    bench = Bench(monkeypatch).open()
    step = [bench.gpu.run(bench.kv.wipe) for _ in range(50)]
    load = bench.load(is_fenced=True)
    assert not load.can_copy()
    assert any(load.can_copy() for _ in range(100))
    assert step[-1].done()
    assert bench.arrived() == []
    begun_ms = bench.gpu.clock_ms
    bench.gpu.finish()
    assert load.seconds() == (bench.gpu.clock_ms - begun_ms) / 1000 > 0


@pytest.mark.parametrize(("tiles_at_once", "counts"), [(0, [1] * 5), (2, [2, 2, 1]), (5, [5])])
def test_a_long_stage_takes_several_short_launches(monkeypatch, tiles_at_once, counts):
    gpu, size, launched = FakeGpu(monkeypatch), 48, []
    kv = make_kv_memory(KVShape.LBH, [GroupShape(1, (size,))], block_count=7)
    pool = like_pool(7 * size).random_(1, 256)
    copier = DeviceLayerCopier(gpu.holding(kv.memory), pool, len(pool), like_pool)
    real = device_layers.launch
    monkeypatch.setattr(device_layers, "launch", lambda *one: (launched.append(one[2]), real(*one)))
    monkeypatch.setattr(device_layers, "_LAUNCH_BYTES", tiles_at_once * triton_tiles.TILE_BYTES)
    part = PlacedPart(0, np.arange(7), np.arange(7) * size)
    copier.load([part], [[Cut(0, 1, 6, ((0, size),))]], is_urgent=False, is_fenced=False)
    gpu.finish()
    objects = [one.tobytes() for one in pool.numpy().reshape(7, -1)]
    assert [kv.read(0, block) for block in range(7)] == [bytes(size), *objects[1:6], bytes(size)]
    assert launched == counts


def test_each_piece_of_the_pool_is_read_where_the_gpu_sees_it(monkeypatch):
    bench = Bench(monkeypatch)
    for piece in bench.pool.split(PIECE_BYTES):
        bench.gpu.seen_instead[piece.data_ptr()] = piece.clone()
    bench.pool.zero_()
    bench.open().load().wait_for(LAST)
    assert bench.gpu.read(bench.arrived) == up_to(LAST)


def test_a_gpu_that_reads_other_bytes_gets_no_overlap(monkeypatch, caplog):
    bench = Bench(monkeypatch)

    def seen_elsewhere(size_bytes):
        sample = like_pool(size_bytes)
        bench.gpu.seen_instead[sample.data_ptr()] = torch.ones_like(sample)
        return sample

    assert bench.open(seen_elsewhere).copier is None
    assert "other bytes than the pool holds" in caplog.text


def test_a_pool_that_is_not_page_locked_gets_no_overlap(monkeypatch, caplog):
    bench = Bench(monkeypatch)
    bench.gpu.cudaHostUnregister(bench.pool.data_ptr() + PIECE_BYTES)
    assert bench.open().copier is None
    assert "loads cannot overlap" in caplog.text


def test_kv_that_the_kernel_cannot_address_gets_no_overlap(monkeypatch, caplog):
    assert Bench(monkeypatch, groups=[GROUPS[0], GroupShape(1, (24,))]).open().copier is None
    assert "group 1 is not aligned" in caplog.text
