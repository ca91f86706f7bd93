# SPDX-License-Identifier: Apache-2.0
"""What the layers of a step read on a GPU, with the real worker's side and backend ``memory``."""

import itertools
import math
import time

import attrs
import numpy as np
import pytest
from fake_gpu import FakeGpu, Pace
from worker_sites import PATIENCE_S, SITE

from umbp.backends.base import (
    LookupPart,
    LookupQuestion,
    TransferJob,
    TransferOutcome,
    TransferPart,
)
from umbp.backends.lookup.pins import PinTable
from umbp.backends.memory import MemoryBackend, MemoryOptions
from umbp.connector.metadata import Overlap, PlanPart, StepMetadata, TransferPlan, pack_ids
from umbp.connector.worker.layers import LayerLoads
from umbp.connector.worker.parts import _fence_maker
from umbp.connector.worker.side import WorkerSide
from umbp.connector.worker.stages import LayerSpan, LayerStages
from umbp.keys import KeySpace
from umbp.testing.kv_memory import GroupShape, KVShape, make_kv_memory

pytestmark = pytest.mark.shared

LAYER_BYTES = 1024
SPANS = {str(at): LayerSpan(0, at * LAYER_BYTES, (at + 1) * LAYER_BYTES) for at in range(3)}
GROUP = GroupShape(1, (LAYER_BYTES,) * len(SPANS))
HASHES = [b"a" * 32, b"b" * 32]
COMPUTED, RESTORED = [1, 2], [4, 0]
KV = {name: np.random.default_rng(int(name)).bytes(2 * LAYER_BYTES) for name in SPANS}
"""By layer, the bytes of the prompt's two blocks."""

PACES = (Pace.LATE, Pace.EARLY_MODEL, Pace.EARLY_COPIES)
every_pace = pytest.mark.parametrize("pace", PACES, ids=lambda pace: pace.name)


class Worker:
    """Has computed and stored a prompt. Its pool has room for four blocks."""

    def __init__(self, gpu, *, frees_blocks_early=False):
        self.gpu = gpu
        self.kv = make_kv_memory(KVShape.LBH, [GROUP], block_count=6)
        self.pool = MemoryBackend.open_worker(
            MemoryOptions(capacity_bytes=4 * GROUP.object_bytes, eviction_policy="lru"),
            attrs.evolve(SITE, device_type="cuda", device_index=0),
        )
        self.pool.register(gpu.holding(self.kv.memory))
        make_fence = _fence_maker("cuda")
        self.side = WorkerSide(
            self.pool,
            keyspace=KeySpace(b"n" * 16),
            rank=0,
            timeout_ms=SITE.transfer_timeout_ms,
            make_fence=make_fence,
            make_load_fence=make_fence if frees_blocks_early else None,
            loads_may_arrive=True,
            overlaps=True,
        )
        self.pins = PinTable(self.pool.open_pins(), self.side.keys_to_pin)
        self.kind = "eager"
        stages = LayerStages(SPANS, SPANS, tails_first=False)
        self.side.layers = LayerLoads(
            self.pins, stages, lambda: self.kind, PATIENCE_S, time.monotonic
        )
        self._numbers = itertools.count(1)

    def compute_and_store(self):
        def compute(name):
            _, begin, end = SPANS[name]
            for at, block in enumerate(COMPUTED):
                content = bytearray(self.kv.read(0, block))
                content[begin:end] = KV[name][at * LAYER_BYTES :][:LAYER_BYTES]
                self.kv.write(0, block, bytes(content))

        self.step(compute)
        self.step(stores=[attrs.evolve(self.plan(COMPUTED), step=1)])
        self.poll_until(lambda _: not self.side.open_jobs)

    def plan(self, blocks):
        part = PlanPart(0, 32, b"".join(HASHES), pack_ids(blocks))
        return TransferPlan(next(self._numbers), "request", 0, [part])

    def pinned_load(self, *, in_step):
        plan = self.plan(RESTORED)
        question = LookupQuestion(plan.job_id, 0, (LookupPart(0, HASHES),))
        self.poll_until(lambda _: self.pins.pin(question))
        return attrs.evolve(plan, overlap=Overlap(plan.job_id, 0.0, math.inf, in_step))

    def step(self, layer=lambda _: None, **metadata):
        """Submits a forward pass, and returns the future result of each layer."""
        self.side.take_metadata(StepMetadata(0, number=next(self._numbers), **metadata))
        self.side.start_loads()
        results = {}
        for name in SPANS:
            if self.kind is not None:
                self.side.wait_for_layer(name)
            results[name] = self.gpu.run(layer, name)
        self.side.start_stores()
        return results

    def restored(self, name):
        _, begin, end = SPANS[name]
        return b"".join(self.kv.read(0, block)[begin:end] for block in RESTORED)

    def read_step(self, **metadata):
        reads = self.step(self.restored, **metadata)
        self.gpu.model.synchronize()
        return {name: read.result() for name, read in reads.items()}

    def poll_until(self, is_reached):
        give_up_s = time.monotonic() + PATIENCE_S
        while not is_reached(self.side.poll()[0]):
            assert time.monotonic() < give_up_s
            time.sleep(0.001)


@pytest.fixture
def start(monkeypatch):
    workers = []

    def start(pace, **options):
        workers.append(Worker(FakeGpu(monkeypatch, pace), **options))
        workers[-1].compute_and_store()
        return workers[-1]

    yield start
    for worker in workers:
        worker.pool.close(PATIENCE_S)


@every_pace
@pytest.mark.parametrize("kind", ["eager", None], ids=["hooks", "full graph"])
def test_the_step_that_starts_a_load_reads_what_was_computed(start, pace, kind):
    worker = start(pace)
    worker.kind = kind
    assert worker.read_step(loads=[worker.pinned_load(in_step=True)]) == KV
    worker.poll_until(lambda _: not worker.side.open_jobs)
    *_, answer = worker.side.take_answers().answers
    assert (answer.succeeded, answer.bytes_moved) == (True, 2 * GROUP.object_bytes)


def test_the_first_layer_runs_before_the_last_has_its_kv(start):
    worker = start(Pace.EARLY_MODEL)
    reads = worker.step(lambda _: worker.restored("2"), loads=[worker.pinned_load(in_step=True)])
    assert [read.result() == KV["2"] for read in reads.values()] == [False, False, True]


@pytest.mark.parametrize("kind", ["eager", None], ids=["hooks", "full graph"])
def test_a_later_step_reads_all_of_a_load_that_was_reported_early(start, kind):
    worker = start(Pace.EARLY_MODEL)
    worker.kind = kind
    worker.step(loads=[worker.pinned_load(in_step=False)])
    worker.poll_until(lambda reported: reported == {"request"})
    assert worker.restored("2") != KV["2"]
    assert worker.read_step() == KV


@every_pace
@pytest.mark.parametrize("cause", ["zeroes blocks", "frees blocks early"])
def test_a_load_in_stages_comes_after_earlier_writes_to_its_blocks(start, pace, cause):
    worker = start(pace, frees_blocks_early=cause == "frees blocks early")
    worker.gpu.run(worker.kv.wipe)
    load = worker.pinned_load(in_step=True)
    assert worker.read_step(loads=[load], zeroes_blocks=cause == "zeroes blocks") == KV


@every_pace
def test_a_load_between_steps_comes_after_earlier_writes_to_its_blocks(start, pace):
    worker = start(pace, frees_blocks_early=True)
    worker.gpu.run(worker.kv.wipe)
    worker.step(loads=[worker.plan(RESTORED)])
    worker.poll_until(lambda reported: reported == {"request"})
    assert worker.read_step() == KV


def test_the_pool_keeps_the_objects_until_the_gpu_has_read_them(start):
    worker = start(Pace.LATE)
    reads = worker.step(worker.restored, loads=[worker.pinned_load(in_step=True)])
    worker.side.poll()
    # Directly, because each poll of the worker lets the load advance.
    for job_id in range(100, 108):
        part = TransferPart(0, [bytes([job_id]) * 32], [5])
        worker.pool.store(TransferJob(job_id, (part,), time.monotonic() + PATIENCE_S))
        while not (results := worker.pool.poll()):
            time.sleep(0.001)
        assert [result.outcome for result in results] == [TransferOutcome.DONE]
    assert worker.restored("0") != KV["0"]
    worker.gpu.finish()
    assert {name: read.result() for name, read in reads.items()} == KV


def test_no_load_writes_to_kv_memory_once_the_engine_sleeps(start):
    worker = start(Pace.LATE)
    worker.step(loads=[worker.pinned_load(in_step=False)])
    worker.side.fall_asleep()
    worker.pool.unregister()
    worker.kv.wipe()
    worker.gpu.finish()
    assert not any(worker.kv.snapshot())
    worker.pool.register(worker.gpu.holding(worker.kv.memory))
    worker.side.wake_up()
    assert worker.read_step(loads=[worker.pinned_load(in_step=True)]) == KV
