# SPDX-License-Identifier: Apache-2.0
"""A program reads and changes a small model in any order, under the real watch over its weights.

* After any call, or another change that the manual says umbp sees, and a reset, no KV of another
  output is restored. What other engines can find is never outdated, even without a reset.
* Calls that declare that they only read cost no hit.

The KV of a request is the model's output. ``WatchedEngine`` plays the scheduler and the pool.
"""

import contextlib
import gc
from types import SimpleNamespace

import pytest
import watched_model
from hypothesis import settings
from hypothesis import strategies as st
from hypothesis.stateful import RuleBasedStateMachine, precondition, rule, run_state_machine_as_test
from vllm.v1.executor.uniproc_executor import UniProcExecutor
from watched_model import METADATA, OBJECTS, PLACES, Adapters, new_model

from umbp.connector.identity.loaded_adapters import LoadedAdapters
from umbp.connector.metadata import StepMetadata
from umbp.connector.vllm_compat.calls import wrap_calls
from umbp.connector.worker.changes import ModelWatch

CONFIG = SimpleNamespace(
    lora_config=object(),
    parallel_config=SimpleNamespace(
        enable_eplb=False, enable_elastic_ep=False, data_parallel_size=1
    ),
    offload_config=SimpleNamespace(prefetch=SimpleNamespace(offload_group_size=0)),
)


class WatchedEngine:
    """``pool`` has the outputs under each epoch and adapter. Other engines find those of epoch 0.

    Attributes:
        owes_reset: The program has changed the model, so vLLM's own cache may be outdated, too.
        is_calm: The manual names no reason for which the epoch could end.
    """

    def __init__(self, pool, *, is_shared):
        self.model, self.adapters, self.pool = new_model(), Adapters(), pool
        self.worker = SimpleNamespace(
            vllm_config=CONFIG,
            model_runner=SimpleNamespace(lora_manager=self.adapters),
            get_model=lambda: self.model,
            apply_model=lambda call: call(self.model),
            check_health=lambda: None,
        )
        self.side = SimpleNamespace(rank=0, is_asleep=False, refusal=None)
        self.watch = ModelWatch(self.worker, self.side, 60, is_shared=is_shared)
        self.watch.end_start()
        self.executor = object.__new__(UniProcExecutor)
        self.executor.driver_worker = self.worker
        self.stack = contextlib.ExitStack()
        self.stack.callback(self.watch.close)
        self.stack.enter_context(wrap_calls(self.executor))
        self.is_shared, self.contents = is_shared, LoadedAdapters()
        self.epoch = 0 if is_shared else object()
        self.version = self.number = 0
        self.must_check, self.was_reset, self.follows_end = True, False, True
        self.owes_reset, self.is_calm, self.has_patch = False, True, False
        self.spares = {}  # For each cleared place, an object at the address of its last.

    def call(self, function, way="collective_rpc"):
        if way == "collective_rpc":
            self.executor.collective_rpc(lambda worker: function(worker.get_model()))
        elif way == "apply_model":
            self.executor.collective_rpc("apply_model", args=(function,))
        else:
            function(self.model)

    def read(self, function):
        def call(worker):
            return function(worker.get_model())

        call.umbp_keeps_kv = True
        self.executor.collective_rpc(call)

    def reset(self):
        self.must_check = self.was_reset = True
        self.owes_reset = False

    def compute(self, adapter_id=0, *, ends=True):
        """Runs a step of a request. As in ``WeightChecks``, a check may have to come first."""
        if self.must_check:
            self.step(was_reset=self.was_reset)
            self.must_check = self.was_reset = False
        adapter_id = adapter_id if adapter_id in self.adapters.loaded else 0
        output = self.step(adapter_id)
        self.follows_end |= ends
        if output is None:  # The scheduler drops the KV of this step.
            return
        content = self.contents.by_id[adapter_id].content if adapter_id else ""
        stored = self.pool.setdefault((self.epoch, content), set())
        if self.epoch == 0 or not self.owes_reset:
            assert stored <= {output}, "outdated KV is restored"
        stored.add(output)

    def step(self, adapter_id=None, *, was_reset=False):
        """Without an adapter's id, or 0 for none, the step is idle."""
        self.number += 1
        is_idle, output = adapter_id is None, None
        metadata = StepMetadata(self.epoch, is_idle=is_idle, was_reset=was_reset)
        metadata.number, metadata.model_version = self.number, self.version
        metadata.follows_end = self.follows_end
        self.follows_end &= is_idle and not was_reset
        if adapter_id:
            self.adapters.activate_adapter(adapter_id)
        self.watch.begin_step(metadata)
        if not is_idle:
            output = tuple(
                (self.model() + (self.adapters.slots[0, 0] if adapter_id else 0)).tolist()
            )
        answers = self.watch.completed(None)
        self.contents.hear(answers.adapters if answers else (), self.number)
        for change in answers.changes if answers else ():
            assert not self.is_calm, f"all hits are lost, because {change.reason}"
            self.version, self.epoch, output = change.version, object(), None
        assert not (self.is_calm and self.side.refusal), "transfers are refused"
        return output

    def end_update(self):
        """Ends a request and resets. The watch then knows the model, unless it has foreign code."""
        self.compute()
        self.reset()
        self.compute()
        hooks = [PLACES[name].get(self.model) for name in ("hook", "method")]
        self.is_calm = not (self.has_patch or any(hooks))

    def change(self, name, act, number, way):
        place = PLACES[name]
        self.is_calm, self.owes_reset = False, True
        self.has_patch |= name == "method of the class"

        def clear(model):
            address = id(place.get(model))
            place.put(model, None)
            if act == "replace after a collection":
                gc.collect(1)
            self.spares[name] = place.make_at(number, address)

        def assign(model):
            place.put(model, self.spares.pop(name) if name in self.spares else place.make(number))

        if act in ("clear", "replace", "replace after a collection"):
            self.call(clear, way)
        if act in place.writes and place.get(self.model) is not None:
            self.call(lambda model: place.writes[act](place.get(model), number), way)
        elif act != "clear":
            self.call(assign, way)


def acts(name):
    replaces = st.sampled_from(["replace", "replace after a collection", "set", "clear"])
    writes = list(PLACES[name].writes)
    return st.tuples(st.just(name), replaces | st.sampled_from(writes) if writes else replaces)


changes = st.runner().flatmap(lambda one: st.sampled_from(one.places)).flatmap(acts)
changes_outside = st.sampled_from([one for one in PLACES if PLACES[one].shows_outside]).flatmap(
    acts
)
numbers = st.sampled_from([2, 3, 1])
adapter_ids = st.sampled_from([1, 2])
metadata_reads = st.sampled_from(list(METADATA))


if_it_changes = precondition(lambda self: self.places)
if_it_reads = precondition(lambda self: self.places is not OBJECTS)
if_it_does_all = precondition(lambda self: len(self.places) == len(PLACES))


class WatchMachine(RuleBasedStateMachine):
    """The program changes only ``places``. With all of them, it also loads and has adapters."""

    def __init__(self, places, *, is_shared):
        super().__init__()
        self.places = places
        self.engine = WatchedEngine({}, is_shared=is_shared)

    def teardown(self):
        self.engine.stack.close()

    # ------------------------------------------------------------ the engine

    @rule(adapter_id=st.sampled_from([0, 1, 2]), ends=st.booleans())
    def compute(self, adapter_id, ends):
        self.engine.compute(adapter_id, ends=ends)

    @rule(event=st.sampled_from(["reset", "idle step", "call of vLLM", "collection", "restart"]))
    def happen(self, event):
        engine = self.engine
        if event == "reset":
            engine.reset()
        elif event == "idle step":
            engine.step()
        elif event == "call of vLLM":
            engine.executor.collective_rpc("check_health")
        elif event == "collection":
            gc.collect()
        else:
            engine.stack.close()
            self.engine = WatchedEngine(engine.pool, is_shared=engine.is_shared)

    # ------------------------------------------------------------ reads

    @if_it_reads
    @rule(reads=st.lists(metadata_reads, min_size=1, max_size=3), is_busy=st.booleans())
    def read_metadata(self, reads, is_busy):
        for name in reads:
            self.engine.read(METADATA[name])
            if is_busy:
                self.engine.compute(ends=False)

    @rule()
    def read_values(self):
        self.engine.read(watched_model.read_values)

    # ------------------------------------------------------------ changes

    @if_it_changes
    @rule(change=changes, number=numbers, way=st.sampled_from(["collective_rpc", "apply_model"]))
    def change_in_calls(self, change, number, way):
        self.engine.change(*change, number, way)

    @if_it_does_all
    @rule(change=changes_outside, number=numbers)
    def change_outside_and_reset(self, change, number):
        name, act = change
        # A forward pass may empty a cache or fill it, so that counts only in a call.
        is_empty = act == "clear" or PLACES[name].get(self.engine.model) is None
        if not (name in ("buffer", "scale") and is_empty):
            self.engine.change(name, act, number, "no call")
            self.engine.reset()

    @if_it_does_all
    @rule(number=numbers, way=st.sampled_from(["collective_rpc", "no call"]))
    def load_weights(self, number, way):
        self.engine.is_calm, self.engine.owes_reset = False, True
        self.engine.call(lambda model: model.load_weights(number), way)

    # ------------------------------------------------------------ adapters

    @if_it_does_all
    @rule(adapter_id=adapter_ids, number=st.none() | numbers)
    def replace_adapter(self, adapter_id, number):
        self.engine.executor.collective_rpc("check_health")  # vLLM's own call does this.
        if number:
            self.engine.adapters.add(adapter_id, number)
        else:
            self.engine.adapters.remove(adapter_id)

    @if_it_does_all
    @rule(
        adapter_id=adapter_ids,
        in_slot=st.booleans(),
        number=numbers,
        way=st.sampled_from(["collective_rpc", "no call"]),
        then=st.lists(adapter_ids, max_size=3),
    )
    def write_adapter_and_reset(self, adapter_id, in_slot, number, way, then):
        engine, adapters = self.engine, self.engine.adapters
        for one in {1, 2} - adapters.loaded.keys():
            self.replace_adapter(one, 1)
        engine.compute(adapter_id)
        written = adapters.slots if in_slot else adapters.loaded[adapter_id].loras["layer"]
        engine.is_calm = False
        engine.call(lambda _: written.fill_(number), way)
        engine.reset()
        for one in then:
            engine.compute(one)

    # ------------------------------------------------------------ whole trials
    # Any change ends the epoch, and so hides that umbp has missed another. These have only one.

    @if_it_changes
    @rule(change=changes, number=numbers, restarts=st.booleans())
    def try_one_change(self, change, number, restarts):
        self._begin_trial(restarts)
        self.engine.change(*change, number, "collective_rpc")
        self._end_trial()

    @if_it_does_all
    @rule(change=changes_outside, number=numbers, restarts=st.booleans())
    def try_one_change_outside(self, change, number, restarts):
        self._begin_trial(restarts)
        self.change_outside_and_reset(change, number)
        self._end_trial()

    @if_it_reads
    @rule(reads=st.lists(metadata_reads, min_size=2, max_size=4), restarts=st.booleans())
    def try_reads_beside_a_request(self, reads, restarts):
        self._begin_trial(restarts)
        self.read_metadata(reads, is_busy=True)
        self._end_trial()

    def _begin_trial(self, restarts):
        if restarts:
            self.happen("restart")
        self.engine.end_update()

    def _end_trial(self):
        self.engine.compute(ends=False)
        self.engine.reset()
        self.engine.compute()


PROGRAMS = {"only reads": ([], 4), "replaces objects": (OBJECTS, 6), "does all": (list(PLACES), 12)}
"""Places, and the length of a program. The narrow ones meet their faults in few examples."""


@pytest.mark.slow
@pytest.mark.parametrize("is_shared", [False, True], ids=["private", "shared"])
@pytest.mark.parametrize("program", PROGRAMS)
def test_no_change_is_missed_and_declared_reads_cost_no_hit(program, is_shared):
    places, length = PROGRAMS[program]
    run_state_machine_as_test(
        lambda: WatchMachine(places, is_shared=is_shared),
        settings=settings(stateful_step_count=length),
    )


@pytest.mark.parametrize(
    "writes",
    [
        pytest.param([(False, 2, [2, 1])], id="the next slot shows a write on the host"),
        pytest.param([(True, 3, [1]), (False, 2, [1]), (True, 1, [1])], id="the slot is undone"),
    ],
)
def test_a_written_adapter_shares_no_kv_with_another(writes):
    machine = WatchMachine(list(PLACES), is_shared=False)
    with machine.engine.stack:
        for in_slot, number, then in writes:
            machine.write_adapter_and_reset(1, in_slot, number, "no call", then)
        machine.replace_adapter(1, 2)
        machine.compute(1, ends=True)
        assert len({content for _, content in machine.engine.pool}) > 2
