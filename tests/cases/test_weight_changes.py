# SPDX-License-Identifier: Apache-2.0
"""A trainer writes weights directly, on vLLM's scheduler. vLLM's usual reset is enough for umbp."""

import contextlib
from types import SimpleNamespace

import pytest
import torch
from scheduler_rig import BLOCK_TOKENS, Engine, Rig
from vllm.v1.executor.uniproc_executor import UniProcExecutor

from umbp.connector import setup
from umbp.connector.metadata import StepMetadata
from umbp.connector.vllm_compat.calls import wrap_calls
from umbp.connector.worker import changes

PROMPT = list(range(100, 149))
COVERED = 48


class Model(torch.nn.Linear):
    umbp_keeps_kv = True  # It stands for a class of vLLM.

    def __init__(self):
        super().__init__(1, 1, bias=False)
        self.load_weights(1)
        self.table, self.calls = torch.zeros(1), 0
        self.on_pass = lambda: None

    def load_weights(self, version):
        self.weight.data.fill_(version)


class TrainedRig(Rig):
    """A token's KV is the sum of the only weight and of a plain tensor."""

    def __init__(self, engine, *, is_shared=False):
        super().__init__(engine)
        self.model, self.drafter, self.config = Model(), Model(), engine.vllm_config()
        self.vllm_worker = SimpleNamespace(
            vllm_config=self.config,
            model_runner=SimpleNamespace(get_draft_model=lambda: self.drafter),
            get_model=lambda: self.model,
            apply_model=lambda call: call(self.model),
        )
        side = self.worker
        self.watch = watch = changes.ModelWatch(self.vllm_worker, side, 60, is_shared=is_shared)
        watch.end_start()
        take_metadata, take_reply = side.take_metadata, side.take_reply
        side.take_metadata = lambda one: watch.begin_step(one) or take_metadata(one)
        side.take_reply = lambda: watch.completed(take_reply())

    def close(self):
        self.watch.close()
        super().close()

    def call(self, function):
        """Sends a function through vLLM's executor, as ``collective_rpc`` does."""
        executor = object.__new__(UniProcExecutor)
        executor.driver_worker = self.vllm_worker
        with wrap_calls(executor):
            return executor.collective_rpc(function)

    def write(self, version):
        self.model.weight.data.fill_(version)

    def hits(self, count=1):
        """Sends equal prompts, and returns the cached tokens of each."""
        added = [self.add(str(len(self.requests)), PROMPT) for _ in range(count)]
        stats = [one.prefill_stats for one in added]
        self.run()
        self.check_at_rest()
        assert self.side.counters()["loads_failed"] == 0
        return [one.num_local_cached_tokens + one.num_external_cached_tokens for one in stats]

    def step(self):
        """With asynchronous scheduling, two steps are under way."""
        if self.scheduler.has_requests():
            self.schedule()
        if len(self.queue) > self.config.scheduler_config.async_scheduling or not (
            self.scheduler.has_requests() or not self.queue
        ):
            self.execute()

    def _forward(self, request, begin, end, table, samples):
        self.model.calls += 1
        self.model.on_pass()
        version, flat = int(self.model.weight + self.model.table), self.kv.view(-1)
        places = [table[at // BLOCK_TOKENS] * BLOCK_TOKENS + at % BLOCK_TOKENS for at in range(end)]
        if torch.any(flat[places[:begin]] != version):
            self.errors.append((request.request_id, begin))
        flat[places[begin:end]] = version
        return [7] if samples else []


@pytest.fixture(params=[False, True], ids=["sync", "async"])
def open_rig(request, rig_folder, monkeypatch):
    monkeypatch.setattr(setup, "calling_executor", object)
    with contextlib.ExitStack() as rigs:
        engine = Engine(rig_folder, asynchronous=request.param)
        yield lambda **more: rigs.enter_context(contextlib.closing(TrainedRig(engine, **more)))


def write_and_reset(rig, version):
    rig.write(version)
    rig.forget_local()


def reset_and_write(rig, version):
    rig.forget_local()
    rig.step()
    rig.write(version)


def load_and_reset(rig, version):
    rig.model.load_weights(version)
    rig.forget_local()


def write_and_reset_all(rig, version):
    rig.write(version)
    assert rig.scheduler.reset_prefix_cache(reset_connector=True)


@pytest.mark.slow
@pytest.mark.parametrize("is_shared", [False, True], ids=["private", "shared"])
@pytest.mark.parametrize(
    "update", [write_and_reset, reset_and_write, load_and_reset, write_and_reset_all]
)
def test_a_reset_drops_the_kv_only_after_a_change(open_rig, update, is_shared):
    rig = open_rig(is_shared=is_shared)
    for version in (2, 3, 1):
        assert rig.hits(4) == [0, COVERED, COVERED, COVERED]
        rig.forget_local()
        assert rig.hits() == [COVERED]
        update(rig, version)


@pytest.mark.parametrize("first", [TrainedRig.write, lambda rig, one: rig.model.load_weights(one)])
def test_weights_that_come_back_find_no_kv_of_those_in_between(open_rig, first):
    rig = open_rig()
    if first is not TrainedRig.write:
        rig.serve("other", [1])
    first(rig, 2)  # vLLM's cache has nothing that this could outdate.
    rig.hits(), rig.hits()
    write_and_reset(rig, 1)
    assert rig.hits() == [0]


def test_a_write_before_the_first_request_ends_sharing(open_rig):
    rig = open_rig(is_shared=True)
    rig.write(2)
    assert (rig.hits(), rig.side.model_version) == ([0], 1)
    rig.forget_local()
    assert rig.hits() == [COVERED]


def test_running_requests_go_on_with_the_new_weights(open_rig):
    rig = open_rig()
    request = rig.add("running", PROMPT, outputs=20)
    while len(request.output_token_ids) < 10:
        rig.step()
    while rig.queue:
        rig.execute()
    rig.write(2)
    assert rig.scheduler.reset_prefix_cache(reset_running_requests=True)
    assert rig.hits() == [COVERED]


def moving_experts(rig):
    rig.config.parallel_config.enable_eplb = True


def layers_in_turns(rig):
    rig.config.offload_config.prefetch.offload_group_size = 2


def experts_elsewhere(rig):
    rig.config.parallel_config.data_parallel_size = 2
    rig.config.model_config.model_arch_config.num_experts = 4
    assert rig.config.model_config.is_moe


def freed_weight(rig):
    rig.model.extra = torch.nn.Parameter(torch.ones(4))
    rig.model.extra.untyped_storage().resize_(0)


PARTLY_HIDDEN = [moving_experts, layers_in_turns, experts_elsewhere]


@pytest.mark.slow
@pytest.mark.parametrize("hide", [*PARTLY_HIDDEN, freed_weight])
@pytest.mark.parametrize("is_shared", [False, True], ids=["private", "shared"])
def test_every_reset_counts_if_the_weights_cannot_be_read(open_rig, hide, is_shared):
    hide(rig := open_rig(is_shared=is_shared))
    rig.watch.end_start()
    assert (rig.hits(2), rig.side.model_version) == ([0, COVERED], 0)
    rig.forget_local()
    assert rig.hits(2) == [0, COVERED]


@pytest.mark.parametrize("touch", ["nothing", "apply_model", "new placeholder"])
def test_a_weight_in_a_kernel_counts_as_changed_if_it_was_in_reach(open_rig, touch):
    rig = open_rig()
    rig.model.packed_weight = torch.nn.Parameter(torch.empty(0))
    rig.hits()
    if touch == "apply_model":
        rig.vllm_worker.apply_model(id)
    elif touch == "new placeholder":
        rig.model.packed_weight = torch.nn.Parameter(torch.empty(0))
    rig.forget_local()
    assert rig.hits() == [COVERED if touch == "nothing" else 0]
    rig.forget_local()
    assert rig.hits() == [COVERED]


@torch.no_grad()
def status(worker):
    return repr(worker.get_model()), torch.device("cpu")


status.umbp_keeps_kv = True

FIRST_ACTS = {
    "a direct write": (lambda rig: rig.write(2), True),
    "a hook": (lambda rig: rig.model.register_forward_hook(lambda *_: None), True),
    # Either may write what another rank has, or what is not in its parameter.
    "apply_model": (lambda rig: rig.vllm_worker.apply_model(lambda one: one.weight.sum()), True),
    "a function": (lambda rig: rig.call(torch.no_grad()(lambda _: torch.ones(1).sum())), True),
    "a declared status": (lambda rig: rig.call(status), False),
}


@pytest.mark.slow
@pytest.mark.parametrize("hide", PARTLY_HIDDEN)
@pytest.mark.parametrize("act", FIRST_ACTS)
def test_what_ends_sharing_before_the_first_request_if_weights_are_hidden(open_rig, hide, act):
    hide(rig := open_rig(is_shared=True))
    rig.watch.end_start()
    do, counts = FIRST_ACTS[act]
    do(rig)
    assert (rig.hits(2), rig.side.model_version) == ([0, COVERED], counts)


@pytest.mark.parametrize("hide", PARTLY_HIDDEN)
@pytest.mark.parametrize("is_shared", [False, True], ids=["private", "shared"])
def test_a_later_call_counts_only_if_others_may_find_the_kv(open_rig, hide, is_shared):
    hide(rig := open_rig(is_shared=is_shared))
    rig.watch.end_start()
    rig.hits()
    rig.call(lambda _: torch.ones(1).sum())
    rig.hits()
    assert rig.side.model_version == is_shared


@pytest.mark.parametrize("hide", PARTLY_HIDDEN[:2])
def test_weights_that_vllm_moves_before_the_first_request_are_no_change(open_rig, hide):
    hide(rig := open_rig(is_shared=True))
    rig.model.experts, rig.model.offloaded = Model(), Model()
    rig.model.experts.get_expert_weights = list
    rig.model.offloaded.forward = torch.nn.Identity().forward
    rig.watch.end_start()
    rig.model.experts.load_weights(2), rig.model.offloaded.load_weights(3)
    assert (rig.hits(), rig.side.model_version) == ([0], 0)


@pytest.mark.parametrize(
    "change",
    [lambda one: one.weight.data.add_(1), lambda one: one.register_forward_hook(lambda *_: None)],
    ids=["weight", "hook"],
)
def test_the_drafter_counts_too(open_rig, change):
    rig = open_rig()
    rig.hits()
    change(rig.drafter)
    rig.forget_local()
    assert rig.hits() == [0]


@pytest.mark.parametrize("is_shared", [False, True], ids=["private", "shared"])
@pytest.mark.parametrize("is_saved", [False, True], ids=["unsaved", "saved"])
def test_what_forward_passes_write_is_no_change(open_rig, is_shared, is_saved):
    model = (rig := open_rig(is_shared=is_shared)).model
    for name in ("running_max", "constant", "_fp8_q_scale"):
        model.register_buffer(name, torch.zeros(1), persistent=is_saved)
    model.register_buffer("late", None, persistent=is_saved)
    model.seconds, model.late_scale = 0.0, None

    def on_pass():
        model.running_max += 1
        model.seconds += 0.5
        if model.calls > 1:  # As only a step with an image does.
            model._fp8_q_scale += 1
            model.late, model.late_scale = torch.ones(1), 0.5

    model.on_pass = on_pass
    rig.watch.end_start()
    for expected in (0, COVERED, COVERED):
        assert rig.hits() == [expected]
        rig.forget_local()
    model.constant += 1
    assert rig.hits() == [0]


def test_a_call_that_fails_has_its_own_error_and_still_counts(open_rig):
    def fail(worker):
        worker.get_model().calls = -1
        raise KeyError("mine")

    rig = open_rig()
    rig.hits()
    with pytest.raises(KeyError, match="mine"):
        rig.call(fail)
    rig.forget_local()
    assert rig.hits() == [0]


def test_the_report_of_a_change_is_repeated_after_a_dropped_step(open_rig):
    rig = open_rig(is_shared=True)
    rig.write(2)
    rig.watch.begin_step(lost := StepMetadata(0, number=1))
    (change,) = rig.watch.completed(None).changes
    rig.watch.begin_step(StepMetadata(0, number=2, dropped=[lost]))
    assert rig.watch.completed(None).changes == (change,)
