# SPDX-License-Identifier: Apache-2.0
"""What the layers of a step read on a GPU, with the real connector and backend ``memory``."""

import itertools
import math
import time
from types import SimpleNamespace
from unittest import mock

import attrs
import numpy as np
import pytest
import torch
from fake_gpu import DEVICE, FakeGpu, Pace, on_gpu
from vllm.config import CUDAGraphMode, KVTransferConfig
from vllm.distributed.kv_transfer.kv_connector.v1.base import KVConnectorRole
from vllm.forward_context import create_forward_context, override_forward_context
from worker_sites import PATIENCE_S

from lab.cache_groups import Layer, cache_config
from lab.sim.models import vllm_configs
from lab.sim.options import EngineOptions
from umbp.backends.base import (
    LookupPart,
    LookupQuestion,
    TransferJob,
    TransferOutcome,
    TransferPart,
)
from umbp.connector.connector import UMBPConnector
from umbp.connector.kv.layout import kv_memory
from umbp.connector.metadata import Overlap, PlanPart, StepMetadata, TransferPlan, pack_ids
from umbp.connector.worker import parts
from umbp.errors import BackendStalled
from umbp.testing.kv_memory import HostKVMemory

pytestmark = pytest.mark.shared

BLOCK_COUNT = 6
LAYER_BYTES = 8 << 10
SPANS = {str(at): slice(at * LAYER_BYTES, (at + 1) * LAYER_BYTES) for at in range(3)}
OBJECT_BYTES = len(SPANS) * LAYER_BYTES
HASHES = [b"a" * 32, b"b" * 32]
COMPUTED, RESTORED = [1, 2], [4, 0]
KV = {name: np.random.default_rng(int(name)).bytes(2 * LAYER_BYTES) for name in SPANS}
"""By layer, the bytes of the prompt's two blocks."""

PACES = (Pace.LATE, Pace.EARLY_MODEL, Pace.EARLY_COPIES)
every_pace = pytest.mark.parametrize("pace", PACES, ids=lambda pace: pace.name)
# None: vLLM's second model runner replays a full graph outside any forward context.
GRAPHS = (CUDAGraphMode.PIECEWISE, CUDAGraphMode.FULL, None)
every_graph = pytest.mark.parametrize("graph", GRAPHS, ids=str)


class Worker:
    """Has default options, and a pool with room for four blocks."""

    def __init__(self, gpu, folder, *, frees_blocks_early=False):
        self.gpu = gpu
        self.graph = CUDAGraphMode.PIECEWISE
        self.hooked = set(SPANS)
        _, (self._config,) = vllm_configs(EngineOptions(async_scheduling=not frees_blocks_early))
        options = {"capacity_bytes": 4 * OBJECT_BYTES, "socket_dir": str(folder)}
        self._config.kv_transfer_config = KVTransferConfig(
            kv_connector="UMBPConnector", kv_role="kv_both", kv_connector_extra_config=options
        )
        self._config.device_config = SimpleNamespace(device=DEVICE, device_type="cuda")
        caches = cache_config(BLOCK_COUNT, [Layer(16).group(*SPANS)])
        self.connector = UMBPConnector(self._config, KVConnectorRole.WORKER, caches)
        tensors = {name: torch.zeros(BLOCK_COUNT, LAYER_BYTES).byte() for name in SPANS}
        self.kv = HostKVMemory(kv_memory(tensors, caches))
        self.connector.register_kv_caches({name: on_gpu(one) for name, one in tensors.items()})
        self.side = self.connector.worker_side
        self._numbers = itertools.count(1)

    def compute_and_store(self):
        def compute(name):
            for at, block in enumerate(COMPUTED):
                content = bytearray(self.kv.read(0, block))
                content[SPANS[name]] = KV[name][at * LAYER_BYTES :][:LAYER_BYTES]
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
        self.poll_until(lambda _: self.side.layers.pins.pin(question))
        return attrs.evolve(plan, overlap=Overlap(plan.job_id, 0.0, math.inf, in_step))

    def step(self, layer=lambda _: None, **metadata):
        """Submits a forward pass, and returns the future result of each layer."""
        connector, results = self.connector, {}
        context = None
        if self.graph is not None:
            context = create_forward_context({}, self._config, cudagraph_runtime_mode=self.graph)
        with override_forward_context(context):
            connector.bind_connector_metadata(
                StepMetadata(0, number=next(self._numbers), **metadata)
            )
            connector.start_load_kv(context)
            for name in SPANS:
                if self.graph is CUDAGraphMode.PIECEWISE and name in self.hooked:
                    connector.wait_for_layer_load(name)
                results[name] = self.gpu.run(layer, name)
            connector.wait_for_save()
        connector.clear_connector_metadata()
        return results

    def restored(self, name):
        return b"".join(self.kv.read(0, block)[SPANS[name]] for block in RESTORED)

    def read_step(self, **metadata):
        reads = self.step(self.restored, **metadata)
        self.gpu.model.finish()
        return {name: read.result() for name, read in reads.items()}

    def poll_until(self, is_reached):
        give_up_s = time.monotonic() + PATIENCE_S
        while not is_reached(self.side.poll()[0]):
            assert time.monotonic() < give_up_s
            time.sleep(0.001)


@pytest.fixture
def start(monkeypatch, tmp_path_factory):
    """Starts a worker that has computed and stored a prompt."""
    monkeypatch.setattr(parts, "hooked_layers", lambda _, names: list(names))  # There is no model.
    workers, folder = [], tmp_path_factory.mktemp("gpu")

    def start(pace, **options):
        workers.append(Worker(FakeGpu(monkeypatch, pace), folder, **options))
        workers[-1].compute_and_store()
        return workers[-1]

    yield start
    for worker in workers:
        worker.connector.shutdown()


@pytest.mark.slow
@every_pace
@every_graph
def test_the_step_that_starts_a_load_reads_what_was_computed(start, pace, graph):
    worker = start(pace)
    worker.graph = graph
    assert worker.read_step(loads=[worker.pinned_load(in_step=True)]) == KV
    worker.poll_until(lambda _: not worker.side.open_jobs)
    *_, result = worker.side.take_reply().results
    assert (result.succeeded, result.bytes_moved) == (True, 2 * OBJECT_BYTES)


def test_the_engine_stops_if_a_layer_has_read_its_kv_without_waiting(start):
    worker, reads = start(Pace.EARLY_MODEL), {}
    worker.hooked.remove("2")

    def layer(name):
        reads[name] = worker.restored(name)

    with pytest.raises(BackendStalled, match="a layer did not wait for its KV"):
        worker.step(layer, loads=[worker.pinned_load(in_step=True)])
    assert reads["2"] != KV["2"]


@pytest.mark.parametrize("has_load", [True, False])
def test_a_pass_that_an_error_has_ended_blames_no_layer(start, has_load):
    """With fault tolerance, vLLM goes on, and an idle step also calls ``finish_forward``."""
    worker = start(Pace.EARLY_MODEL)
    loads = [worker.pinned_load(in_step=True)] if has_load else []
    stages = worker.side.layers._stages
    with (
        mock.patch.object(worker.connector, "wait_for_layer_load", side_effect=TimeoutError),
        pytest.raises(TimeoutError),
    ):
        worker.step(loads=loads)
    worker.graph = None
    worker.step(is_idle=True)
    assert list(stages._unhooked.values()) == [0], "later passes would wait for whole loads"
    if has_load:
        assert worker.read_step() == KV


def test_the_first_layer_runs_before_the_last_has_its_kv(start):
    worker = start(Pace.EARLY_MODEL)
    reads = worker.step(lambda _: worker.restored("2"), loads=[worker.pinned_load(in_step=True)])
    assert [read.result() == KV["2"] for read in reads.values()] == [False, False, True]


@every_graph
def test_a_later_step_reads_all_of_a_load_that_was_reported_early(start, graph):
    worker = start(Pace.EARLY_MODEL)
    worker.graph = graph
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
    pool = worker.connector._worker_parts._pool
    for job_id in range(100, 108):
        part = TransferPart(0, [bytes([job_id]) * 32], [5])
        pool.store(TransferJob(job_id, (part,), time.monotonic() + PATIENCE_S))
        while not (results := pool.poll()):
            time.sleep(0.001)
        assert [result.outcome for result in results] == [TransferOutcome.DONE]
    assert worker.restored("0") != KV["0"]
    worker.gpu.finish()
    assert {name: read.result() for name, read in reads.items()} == KV


def test_no_load_writes_to_kv_memory_once_the_engine_sleeps(start):
    worker = start(Pace.LATE)
    worker.step(loads=[worker.pinned_load(in_step=False)])
    worker.connector.unregister_kv_caches()
    worker.kv.wipe()
    worker.gpu.finish()
    assert not any(worker.kv.snapshot())
    worker.connector.restore_kv_caches()
    assert worker.read_step(loads=[worker.pinned_load(in_step=True)]) == KV
