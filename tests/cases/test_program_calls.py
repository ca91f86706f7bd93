# SPDX-License-Identifier: Apache-2.0
"""A program's call counts as a change, and costs few reads. So may its code between steps."""

import collections
import contextlib
import dataclasses
import functools
import threading
from concurrent.futures import ThreadPoolExecutor

import pytest
import torch
from scheduler_rig import BLOCK_TOKENS, Engine
from test_weight_changes import COVERED, PROMPT, TrainedRig, layers_in_turns, status
from vllm.v1.executor.uniproc_executor import UniProcExecutor

from umbp.connector import setup
from umbp.connector.identity import snapshots
from umbp.connector.vllm_compat import calls
from umbp.connector.worker import changes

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
    parameters_now = snapshots.parameters_now

    def read(model, **more):
        counts["reads"] += model is rig.model
        return parameters_now(model, **more)

    monkeypatch.setattr(snapshots, "parameters_now", read)
    return counts


def add_one(worker):
    worker.get_model().bias.data.add_(1)


WAYS = {
    "load_weights": lambda rig: rig.call(lambda worker: worker.get_model().load_weights(1)),
    "load_weights without a call": lambda rig: rig.model.load_weights(1),
    "a copy": lambda rig: rig.call(add_one),
    "apply_model": lambda rig: rig.vllm_worker.apply_model(lambda one: one.bias.data.add_(1)),
    "no use of the model": lambda rig: rig.call(lambda _: "healthy"),
}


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


@pytest.mark.parametrize("between", BETWEEN)
@pytest.mark.parametrize("way", WAYS)
def test_an_update_tensor_by_tensor_costs_at_most_two_reads(rig, costs, way, between):
    request = rig.add("rollout", [1, 2, 3], outputs=5 * CALLS)
    rig.step()
    for _ in range(CALLS):
        WAYS[way](rig)
        BETWEEN[between](rig)
    reset_and_steps(rig)
    assert not request.is_finished()
    assert costs["reads"] <= 2
    rig.run()
    rig.write(2)
    rig.forget_local()
    assert rig.hits(2) == [0, COVERED]
    rig.forget_local()
    assert rig.hits() == [COVERED]


@pytest.mark.parametrize("way", ["collective_rpc", "apply_model"])
def test_a_call_counts_although_it_changes_nothing_that_umbp_compares(rig, way):
    call = rig.call if way == "collective_rpc" else rig.vllm_worker.apply_model
    call(lambda _: rig.model.table.add_(1))
    rig.forget_local()
    assert rig.hits(2) == [0, COVERED]
    rig.forget_local()
    assert rig.hits() == [COVERED]


def by_name(rig):
    rig.vllm_worker.status = functools.partial(status, rig.vllm_worker)
    rig.call("status")


def misspelled(rig):
    with pytest.raises(NotImplementedError):
        rig.call("statsu")


def of_vllm(rig):
    executor = object.__new__(UniProcExecutor)
    executor.driver_worker = rig.vllm_worker
    rig.vllm_worker.execute_dummy_batch = lambda: setattr(rig.model, "calls", -1)
    with calls.wrap_calls(executor):
        executor.execute_dummy_batch()


NO_CHANGES = {
    "declared": lambda rig: rig.call(status),
    "declared, for the model": lambda rig: rig.vllm_worker.apply_model(look),
    "declared, by name": by_name,
    "no such method": misspelled,
    "of vLLM": of_vllm,
}


def look(model):
    return model.weight.sum()


look.umbp_keeps_kv = True


@pytest.mark.parametrize("call", NO_CHANGES)
def test_other_calls_cost_no_read_and_no_hit(rig, costs, call):
    NO_CHANGES[call](rig)
    assert (rig.worker.refusal, rig.hits(), costs["reads"]) == (None, [COVERED], 0)
    rig.forget_local()
    assert (rig.hits(), rig.side.model_version) == ([COVERED], 0)


def test_a_call_before_the_first_request_costs_a_private_pool_no_hit(rig_folder, monkeypatch):
    monkeypatch.setattr(setup, "calling_executor", object)
    with contextlib.closing(TrainedRig(Engine(rig_folder))) as rig:
        rig.call(add_a_table := lambda worker: worker.get_model().table.add_(1))
        rig.hits()
        rig.forget_local()
        assert rig.hits() == [COVERED]
        rig.call(add_a_table)
        rig.forget_local()
        assert rig.hits() == [0]


@pytest.mark.parametrize(
    ("way", "between"), [("no use of the model", "a step"), ("a copy", "a reset")]
)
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
        rig.model.bias.data.add_(0)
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
        add_one(rig.vllm_worker)
        reset_and_steps(rig)
        assert rig.side.core.epoch != epoch


def test_a_call_ends_sharing_at_once(rig):
    rig.call(lambda _: None)
    assert bool(rig.worker.refusal) == rig.is_shared
    rig.hits()
    assert (rig.side.model_version, rig.worker.refusal) == (rig.is_shared, None)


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
        rig.forget_local()
        rig.hits()
        has_stepped.set()
        call.result()
    rig.forget_local()
    assert rig.hits(2) == [0, COVERED]


@dataclasses.dataclass(frozen=True)
class FrozenError(Exception):
    pass


@pytest.mark.parametrize("error", [FrozenError(), StopIteration(), KeyboardInterrupt()], ids=repr)
def test_a_call_raises_its_own_error(rig, error):
    def fail(_):
        raise error

    with pytest.raises(type(error)) as caught:
        rig.vllm_worker.apply_model(fail)
    assert caught.value is error


# ---------------------------------------------------------------- in the program's process


@pytest.fixture
def program(rig):
    with calls.watch_program(rig.scheduler):
        yield rig


DIRECT_CHANGES = {
    "a weight": lambda model: model.bias.data.add_(1),
    "a number": lambda model: setattr(model, "in_features", 2),
    "a plain tensor": lambda model: setattr(model, "table", model.table.clone()),
    "a hook": lambda model: model.register_forward_hook(lambda *_: None),
}


@pytest.mark.parametrize("change", DIRECT_CHANGES)
def test_a_direct_change_ends_sharing_before_new_requests(program, change):
    program.hits()
    DIRECT_CHANGES[change](program.model)
    program.add("new", [1, 2, 3])
    program.schedule()
    assert bool(program.worker.refusal) == program.is_shared
    program.run()
    assert program.side.model_version == program.is_shared
    program.forget_local()
    assert program.hits() == [0]


def test_a_write_between_two_steps_gets_no_shared_name(program):
    request = program.add("long", list(range(1, 400)))
    while not request.num_computed_tokens:
        program.step()
    program.model.bias.data.add_(1)
    before = request.num_computed_tokens + program.side.counters()["tokens_stored"]
    program.run()
    assert program.side.model_version == program.is_shared
    assert (program.side.counters()["tokens_stored"] <= before) == program.is_shared


def test_an_ordinary_program_keeps_its_hits_and_pays_one_read_for_each_batch(
    program, costs, monkeypatch
):
    monkeypatch.setattr(calls, "calling_object", lambda *_: "LLM")  # It runs the steps.
    for batch in range(3):
        for number in range(4):
            program.add(f"{batch} {number}", [batch, number, *PROMPT], outputs=2 * BLOCK_TOKENS)
        program.run()
    assert costs["reads"] == 3 * program.is_shared
    program.forget_local()
    assert (program.hits(), program.side.model_version) == ([COVERED], 0)


@pytest.mark.parametrize("is_small", [True, False], ids=["small", "large"])
def test_reads_between_a_programs_own_steps_are_bounded(program, costs, monkeypatch, is_small):
    if not is_small:
        monkeypatch.setattr(changes, "_BUSY_READS_BYTES", 0)
    program.serve("long", [1, *PROMPT], outputs=4 * BLOCK_TOKENS)
    assert program.side.model_version == (program.is_shared and not is_small)
    assert (costs["reads"] > 1) == (program.is_shared and is_small)


def test_weights_that_umbp_cannot_compare_end_sharing_at_the_next_batch(program):
    layers_in_turns(program)
    program.hits()
    assert program.side.model_version == program.is_shared
