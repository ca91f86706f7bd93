# SPDX-License-Identifier: Apache-2.0
"""Which streams a process takes for its copies, and how its threads share them."""

import ctypes
import threading
from concurrent.futures import ThreadPoolExecutor
from functools import partial

import numpy as np
import pytest
import torch
from fake_gpu import FakeGpu, Pace

from umbp.backends.copying import device, streams
from umbp.backends.copying.device_layers import DeviceLayerCopier
from umbp.backends.copying.gather import DeviceGather
from umbp.backends.host.buffer import open_buffer, open_sample
from umbp.backends.host.pool import open_copier
from umbp.backends.job_runner import TransferKind
from umbp.backends.mori import bounce_rings
from umbp.testing.kv_memory import GroupShape, KVShape, make_kv_memory

GROUP = GroupShape(1, (48, 48))
SIZE = GROUP.object_bytes
BLOCKS = 48
PATIENCE_S = 60

both_makers = pytest.mark.parametrize("is_rocm", [False, True], ids=["CUDA", "ROCm"])


class Bench:
    """A bounce buffer holds one object, and the pool holds object ``n`` in slot ``n``."""

    def __init__(self, monkeypatch, is_rocm, pace=Pace.LATE):
        self.gpu = FakeGpu(monkeypatch, pace)
        self.gpu.remove_triton()  # Its interpreter is slow.
        monkeypatch.setattr(torch.version, "hip", "7.2" if is_rocm else None)
        monkeypatch.setattr(device, "BOUNCE_BYTES", SIZE)
        monkeypatch.setattr(bounce_rings, "SLOT_BYTES", SIZE)
        monkeypatch.setattr(bounce_rings, "_SLOT_ALIGNMENT", 16)
        self.kv = make_kv_memory(KVShape.LBH, [GROUP], block_count=BLOCKS)
        self.memory = self.gpu.holding(self.kv.memory)
        self.pool = open_buffer(BLOCKS * SIZE, device_type="cuda", device_index=0)

    def copier(self, threads):
        return open_copier(self.memory, self.pool, threads)

    def layers(self):
        sample = partial(open_sample, in_file=False, device_type="cuda", device_index=0)
        return DeviceLayerCopier(self.memory, self.pool, len(self.pool), sample)

    def rings(self, threads):
        return bounce_rings.BounceRings(self.memory, threads, lambda n: (ctypes.c_uint8 * n)())

    @property
    def priorities(self):
        return [stream.priority for stream in self.gpu.streams[1:]]


def placed(blocks):
    return 0, np.array(blocks), np.array(blocks) * SIZE


def spy_on_streams(monkeypatch, gpu, name):
    """Returns the streams that ``DeviceGather`` uses from now on to ``gather`` or ``scatter``."""
    used, real = set(), getattr(DeviceGather, name)
    monkeypatch.setattr(
        DeviceGather, name, lambda *given: used.add(gpu.current_stream()) or real(*given)
    )
    return used


@both_makers
@pytest.mark.parametrize("threads", [1, 2, 8, 16])
def test_neither_threads_nor_waking_up_take_more_streams(monkeypatch, is_rocm, threads):
    bench = Bench(monkeypatch, is_rocm)
    for _ in range(2):
        bench.copier(threads)
        bench.layers()
    assert bench.priorities == ([-1] * 4 if is_rocm else [0] * 4 + [-1] * 2)


@both_makers
@pytest.mark.parametrize("threads", [1, 16])
def test_the_same_holds_for_the_buffers_of_mori(monkeypatch, is_rocm, threads):
    bench = Bench(monkeypatch, is_rocm)
    for _ in range(2):
        rings = bench.rings(threads)
    assert bench.priorities == ([-1] * 4 if is_rocm else [0] + [-1] * 4)
    used = {kind: set() for kind in TransferKind}
    for kind in [*TransferKind] * threads:
        with rings.ring(kind) as ring:
            for slot in ring.on_device:
                with slot.selected():
                    used[kind].add(bench.gpu.current_stream())
    assert [len(one) for one in (*used.values(), set.union(*used.values()))] == [2, 2, 4]


def test_a_process_that_has_used_up_its_streams_does_not_copy_on_the_models(monkeypatch):
    bench = Bench(monkeypatch, is_rocm=False)
    new = torch.Stream
    turns = iter([new(), bench.gpu.model, new(), new()])
    monkeypatch.setattr(
        torch, "Stream", lambda device, priority: new(device, priority) if priority else next(turns)
    )
    used = spy_on_streams(monkeypatch, bench.gpu, "gather")
    bench.copier(1).store(*placed([0, 1]))
    assert [stream.priority for stream in used] == [-1, -1]


@both_makers
def test_loads_stores_and_loads_in_stages_share_no_stream(monkeypatch, is_rocm):
    bench = Bench(monkeypatch, is_rocm)
    copier, staged = bench.copier(3), set(bench.layers()._streams)
    stores, loads = (spy_on_streams(monkeypatch, bench.gpu, name) for name in ("gather", "scatter"))
    for _ in range(6):
        copier.store(*placed([0, 1]))
        copier.load(*placed([0, 1]))
    assert len(stores) == len(loads) == (1 if is_rocm else 2)
    assert len(stores | loads | staged | {bench.gpu.model}) == 2 * len(loads) + 3


@both_makers
@pytest.mark.parametrize("pace", [Pace.LATE, Pace.EARLY_ODD_COPIES, Pace.EARLY_EVEN_COPIES])
def test_threads_that_share_streams_each_move_their_own_bytes(monkeypatch, is_rocm, pace):
    bench, threads = Bench(monkeypatch, is_rocm, pace), 4
    copier, in_step, move = (
        bench.copier(threads),
        threading.Barrier(threads),
        device.DeviceCopier._move,
    )

    def move_in_step(*given, **named):
        """All threads use their buffers between the two halves of each one's copy."""
        in_step.wait(PATIENCE_S)
        move(*given, **named)
        in_step.wait(PATIENCE_S)

    monkeypatch.setattr(device.DeviceCopier, "_move", move_in_step)

    def round_trip(first):
        blocks = range(first, BLOCKS, threads)
        content = [bench.kv.fill(0, block, block) for block in blocks]
        copier.store(*placed(blocks))
        stored = [bench.pool.view(-1, SIZE)[block].numpy().tobytes() for block in blocks]
        for block in blocks:
            bench.kv.write(0, block, bytes(SIZE))
        copier.load(*placed(blocks))
        return stored == [bench.kv.read(0, block) for block in blocks] == content

    with ThreadPoolExecutor(threads) as executor:
        assert all(executor.map(round_trip, range(threads)))
    assert bench.gpu.is_idle


@both_makers
def test_a_load_does_not_wait_for_what_others_queue_after_it(monkeypatch, is_rocm):
    bench, later = Bench(monkeypatch, is_rocm), []
    copier, used = bench.copier(2), spy_on_streams(monkeypatch, bench.gpu, "scatter")

    def queue_more(_):
        for stream in used:
            with stream:
                later.append(bench.gpu.run(int))

    copier.load(*placed(range(4)), queue_more)
    assert {work.done() for work in later} == {False}


@pytest.mark.parametrize(("others", "most"), [(0, 20), (1, device._TURN_CHUNKS)])
def test_a_long_load_leaves_room_on_the_streams_that_it_shares(monkeypatch, others, most):
    bench, ahead, scatter = Bench(monkeypatch, is_rocm=True), [], DeviceGather.scatter
    monkeypatch.setattr(device, "ARRIVAL_BYTES", 20 * SIZE)
    copier = bench.copier(2)
    bench.pool.fill_(1)

    def count(self, blocks, part, bounce):
        ahead.append(sum(not any(bench.kv.read(0, block)) for block in range(part.start)))
        scatter(self, blocks, part, bounce)

    monkeypatch.setattr(DeviceGather, "scatter", count)
    for _ in range(others):
        copier._loads.idle.get()
    copier.load(*placed(range(BLOCKS)))
    assert max(ahead) == most


def test_each_user_of_a_stream_has_an_object_of_its_own():
    """PyTorch notes in the object which stream ``with`` must restore."""
    first, second = streams.copy_streams(torch.device("cpu"), (0, 0), has_priority=False)
    assert first == second
    assert first is not second
