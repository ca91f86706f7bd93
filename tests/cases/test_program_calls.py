# SPDX-License-Identifier: Apache-2.0
"""A program's calls cost few reads and listings, and its code runs as it does without umbp."""

import collections
import contextlib
import dataclasses
import threading
from concurrent.futures import ThreadPoolExecutor

import pytest
import torch
from scheduler_rig import Engine
from test_weight_changes import COVERED, TrainedRig
from torch.overrides import TorchFunctionMode, _get_current_function_mode_stack
from vllm.v1.executor.uniproc_executor import UniProcExecutor

from umbp.connector import setup
from umbp.connector.identity import snapshots
from umbp.connector.identity.tensor_use import TensorUse
from umbp.connector.metadata import StepMetadata
from umbp.connector.vllm_compat.calls import wrap_calls

pytestmark = pytest.mark.slow

CALLS = 10


@pytest.fixture(params=[False, True], ids=["private", "shared"])
def rig(request, rig_folder, monkeypatch):
    monkeypatch.setattr(setup, "calling_executor", object)
    engine = Engine(rig_folder, asynchronous=True)
    with contextlib.closing(TrainedRig(engine, is_shared=request.param)) as rig:
        rig.is_shared = request.param
        rig.model.bias = torch.nn.Parameter(torch.zeros(1))  # No KV depends on it.
        rig.watch.end_start()
        rig.hits()
        yield rig


@pytest.fixture
def costs(rig, monkeypatch):
    counts = collections.Counter()
    parameters_now, read_attributes = snapshots.parameters_now, snapshots.read_attributes

    def read(model, **more):
        counts["reads"] += model is rig.model
        return parameters_now(model, **more)

    def listing(models):
        counts["listings"] += 1
        return read_attributes(models)

    monkeypatch.setattr(snapshots, "parameters_now", read)
    monkeypatch.setattr(snapshots, "read_attributes", listing)
    return counts


def in_a_thread(function, *arguments):
    with ThreadPoolExecutor(1) as thread:
        return thread.submit(function, *arguments).result()


def add_one(worker):
    worker.get_model().bias.data.add_(1)


WAYS = {
    "load_weights": lambda rig: rig.call(lambda worker: worker.get_model().load_weights(1)),
    "load_weights without a call": lambda rig: rig.model.load_weights(1),
    "a copy": lambda rig: rig.call(add_one),
    "apply_model": lambda rig: rig.vllm_worker.apply_model(lambda one: one.bias.data.add_(1)),
    "equal values": lambda rig: rig.call(lambda worker: worker.get_model().bias.data.add_(0)),
    "a buffer outside the model": lambda rig: rig.call(lambda _: torch.ones(1).clone()),
}
NO_CHANGES = ("equal values", "a buffer outside the model")


def reset_and_steps(rig):
    while rig.queue:
        rig.execute()
    assert rig.scheduler.reset_prefix_cache(reset_running_requests=True)
    for _ in range(4):
        rig.step()


BETWEEN = {
    "nothing": lambda _: None,
    "a step": lambda rig: rig.step(),
    "a reset": reset_and_steps,
}


# A reset that finds the same weights keeps the hits, at the price of a read.
@pytest.mark.parametrize(
    ("way", "between"),
    [(way, one) for way in WAYS for one in BETWEEN if one != "a reset" or way not in NO_CHANGES],
)
def test_an_update_tensor_by_tensor_costs_at_most_two_reads(rig, costs, way, between):
    request = rig.add("rollout", [1, 2, 3], outputs=5 * CALLS)
    rig.step()
    for _ in range(CALLS):
        WAYS[way](rig)
        BETWEEN[between](rig)
    reset_and_steps(rig)
    assert not request.is_finished()
    assert costs["reads"] <= 2
    assert costs["listings"] <= 6
    rig.run()
    rig.write(2)
    rig.forget_local()
    assert rig.hits(2) == [0, COVERED]
    rig.forget_local()
    assert rig.hits() == [COVERED]


def test_status_calls_in_a_row_share_two_listings(rig, costs):
    for _ in range(CALLS):
        rig.call(lambda _: "healthy")
    rig.hits()
    assert (costs, rig.side.model_version) == ({"listings": 2}, 0)


def test_calls_that_read_tensors_between_requests_cost_no_hit(rig):
    for _ in range(3):
        rig.call(lambda worker: worker.get_model().weight.sum())
        rig.hits()
    rig.forget_local()
    assert (rig.hits(), rig.side.model_version) == ([COVERED], 0)


def test_calls_that_read_tensors_in_an_idle_engine_cost_no_hit(rig):
    for _ in range(3):
        rig.call(lambda worker: worker.get_model().weight.sum())
        rig.schedule()
        rig.execute()
    rig.forget_local()
    assert (rig.hits(), rig.side.model_version) == ([COVERED], 0)


@pytest.mark.parametrize(("way", "between"), [("equal values", "a step"), ("a copy", "a reset")])
def test_a_write_that_umbp_has_not_read_leaves_no_kv(rig, way, between):
    rig.add("rollout", [1, 2, 3], outputs=20)
    for _ in range(3):
        WAYS[way](rig)
        BETWEEN[between](rig)
    rig.run()
    for version in (2, 1):
        rig.call(lambda _, version=version: rig.write(version))
        rig.forget_local()
        assert rig.hits(2) == [0, COVERED]


def test_resets_that_find_the_same_weights_cost_no_hit(rig):
    rig.add("rollout", [1, 2, 3], outputs=50)
    for _ in range(3):
        WAYS["equal values"](rig)
        reset_and_steps(rig)
    assert (rig.hits(), rig.side.model_version) == ([COVERED], 0)


def test_each_reset_of_an_update_ends_the_epoch(rig):
    rig.add("rollout", [1, 2, 3], outputs=50)
    rig.call(add_one)
    reset_and_steps(rig)
    rig.model.load_weights(1)  # umbp reports this at once, and then watches nothing.
    for _ in range(6):
        rig.step()
    for _ in range(3):
        epoch = rig.side.core.epoch
        rig.call(add_one)
        reset_and_steps(rig)
        assert rig.side.core.epoch != epoch


def test_a_shared_pool_promises_no_load_until_a_call_is_judged(rig):
    rig.call(lambda worker: setattr(worker.get_model(), "calls", -1))
    assert bool(rig.worker.refusal) == rig.is_shared
    rig.hits()
    assert (rig.side.model_version, rig.worker.refusal) == (rig.is_shared, None)


def test_what_vllms_next_call_writes_is_no_change(rig):
    """An idle data-parallel rank runs passes that the connector does not hear of."""
    executor = object.__new__(UniProcExecutor)
    executor.driver_worker = rig.vllm_worker
    rig.vllm_worker.execute_dummy_batch = lambda: setattr(rig.model, "calls", -1)
    with wrap_calls(executor):
        executor.collective_rpc(lambda _: "healthy")
        executor.execute_dummy_batch()
    rig.forget_local()
    assert rig.hits() == [COVERED]


def test_a_call_that_outlasts_the_begin_of_a_step_is_a_change(rig):
    """Ray's compiled graph runs steps on a thread of their own."""
    has_begun, has_stepped = threading.Event(), threading.Event()

    def write_late(worker):
        has_begun.set()
        has_stepped.wait(60)
        worker.get_model().table.add_(1)

    with ThreadPoolExecutor(1) as thread:
        call = thread.submit(rig.call, write_late)
        has_begun.wait(60)
        rig.watch.begin_step(StepMetadata(rig.side.core.epoch, is_idle=True))
        has_stepped.set()
        call.result()
    rig.forget_local()
    assert rig.hits(2) == [0, COVERED]


def test_a_write_by_another_thread_shows_at_the_reset(rig):
    rig.call(lambda _: in_a_thread(rig.write, 2))
    rig.forget_local()
    assert rig.hits(2) == [0, COVERED]


def quantize(weight):
    return (weight / weight.abs().amax()).round_().clamp_(-1, 1)


def branch(weight):
    return torch.cond(weight.sum() > 0, torch.sin, torch.cos, (weight,))


def with_a_break(weight):
    half = weight.div(2).round_()
    return half.new_tensor(half.tolist()).add_(1)


@pytest.fixture
def compiler(monkeypatch):
    monkeypatch.delenv("TORCHDYNAMO_DISABLE", raising=False)
    monkeypatch.setattr(TensorUse, "is_blind", False)
    graphs = []

    def backend(graph, _inputs):
        graphs.append(graph)
        return graph.forward

    yield lambda function, **more: torch.compile(function, backend=backend, **more)
    torch._dynamo.reset()
    assert graphs


@pytest.mark.parametrize("function", [quantize, branch, with_a_break])
def test_compiled_code_has_its_own_result(rig, compiler, function):
    compiled = compiler(function, fullgraph=function is not with_a_break)
    for _ in range(2):
        (result,) = rig.call(lambda _: compiled(torch.arange(4.0)))
        assert torch.equal(result, function(torch.arange(4.0)))


def test_each_write_of_compiled_code_is_a_change(rig, compiler):
    compiled = compiler(lambda table: table.add_(1), fullgraph=True)
    for _ in range(3):
        rig.call(lambda worker: compiled(worker.get_model().table))
        rig.forget_local()
        assert rig.hits(2) == [0, COVERED]


class Recorder(TorchFunctionMode):
    def __init__(self):
        self.names = []

    def __torch_function__(self, func, types, args=(), kwargs=None):
        self.names.append(func.__name__)
        return func(*args, **(kwargs or {}))


def test_a_programs_mode_outlasts_a_call_and_sees_only_its_operations(rig):
    mode = Recorder()
    try:
        rig.call(lambda _: mode.__enter__())
        assert _get_current_function_mode_stack() == [mode]
        rig.call(lambda worker: worker.get_model().table.add_(1))
    finally:
        rig.call(lambda _: mode.__exit__(None, None, None))
    assert (mode.names, _get_current_function_mode_stack()) == (["add_"], [])
    rig.forget_local()
    assert rig.hits() == [0]


def test_a_call_may_set_the_default_device(rig):
    try:
        rig.call(lambda _: torch.set_default_device("meta"))
        assert torch.ones(1).is_meta
    finally:
        rig.call(lambda _: torch.set_default_device(None))
    assert _get_current_function_mode_stack() == []


def test_umbp_follows_no_operation_after_a_load(rig):
    def load(worker):
        worker.get_model().load_weights(1)
        return _get_current_function_mode_stack()

    assert rig.call(load) == [[]]


@dataclasses.dataclass(frozen=True)
class FrozenError(Exception):
    pass


@pytest.mark.parametrize("error", [FrozenError(), StopIteration(), KeyboardInterrupt()], ids=repr)
def test_a_call_raises_its_own_error(rig, error):
    def fail(_):
        raise error

    with pytest.raises(type(error)) as caught:
        rig.vllm_worker.apply_model(fail)
    assert (caught.value, _get_current_function_mode_stack()) == (error, [])
    rig.hits()
    assert rig.side.model_version == 0


@pytest.mark.parametrize("read", [torch.numel, lambda one: one.dtype], ids=["method", "property"])
def test_calls_that_read_metadata_beside_a_request_cost_no_read_and_no_hit(rig, costs, read):
    rig.add("rollout", [1, 2, 3], outputs=20)
    for _ in range(3):
        rig.call(lambda worker: [*map(read, worker.get_model().state_dict().values())])
        rig.step()
    assert (rig.hits(), rig.side.model_version, costs["reads"]) == ([COVERED], 0, 0)


WAYS_TO_WRITE = {
    "data_ptr": torch.Tensor.data_ptr,
    "data": lambda one: one.data,
    "detach": torch.Tensor.detach,
    "storage": torch.Tensor.untyped_storage,
    "view": lambda one: one.view(-1),
    "transpose": lambda one: one.T,
    "the same type": lambda one: one.type(one.dtype),
}


@pytest.mark.parametrize("way", WAYS_TO_WRITE)
def test_a_call_that_gets_a_way_to_write_costs_a_read(rig, costs, way):
    rig.call(lambda worker: WAYS_TO_WRITE[way](worker.get_model().weight))
    rig.hits()
    assert costs["reads"] == 1


def test_a_parameter_that_moves_and_keeps_its_values_costs_no_hit(rig):
    weight = rig.model.weight
    rig.call(lambda _: setattr(weight, "data", weight.data.clone()))
    rig.forget_local()
    assert (rig.hits(), rig.side.model_version) == ([COVERED], 0)


def test_a_parameter_with_the_same_id_in_other_memory_costs_a_read(rig, costs):
    """So it is if two calls replace it. They need no operation for that, and this call has none."""
    bias, values = rig.model.bias, torch.ones(1)
    rig.call(lambda _: in_a_thread(setattr, bias, "data", values))
    rig.hits()
    assert (costs["reads"], rig.side.model_version) == (1, rig.is_shared)


def test_a_call_may_swap_tensors(rig):
    """PyTorch refuses this if a tensor has a weak reference."""
    rig.call(lambda worker: torch.utils.swap_tensors(worker.get_model().table, torch.ones(1)))
    rig.forget_local()
    assert rig.hits(2) == [0, COVERED]


def test_a_broadcast_into_a_plain_tensor_is_a_change(rig, monkeypatch):
    monkeypatch.setenv("GLOO_SOCKET_IFNAME", "lo")
    group = torch.distributed.ProcessGroupGloo(torch.distributed.HashStore(), 0, 1)
    table = rig.model.table
    rig.call(lambda _: torch.distributed.broadcast(table, group=group, group_src=0))
    rig.forget_local()
    assert rig.hits(2) == [0, COVERED]
