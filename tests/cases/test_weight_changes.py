# SPDX-License-Identifier: Apache-2.0
"""A trainer writes weights directly, on vLLM's scheduler. vLLM's usual reset is enough for umbp."""

import contextlib
from types import SimpleNamespace

import pytest
import torch
from scheduler_rig import BLOCK_TOKENS, Engine, Rig

from umbp.connector import setup
from umbp.connector.vllm_compat import running
from umbp.connector.worker import changes

PROMPT = list(range(100, 149))
COVERED = 48


class Model(torch.nn.Linear):
    def __init__(self):
        super().__init__(1, 1, bias=False)
        self.load_weights(1)

    def load_weights(self, version):
        self.weight.data.fill_(version)


class TrainedRig(Rig):
    """A token's KV is the value of the only weight."""

    def __init__(self, engine, *, is_shared=False):
        super().__init__(engine)
        self.model, self.config = Model(), engine.vllm_config()
        self.vllm_worker = SimpleNamespace(
            vllm_config=self.config,
            model_runner=SimpleNamespace(),
            get_model=lambda: self.model,
            apply_model=lambda call: call(self.model),
        )
        side = self.worker
        self.watch = watch = changes.ModelWatch(self.vllm_worker, side, 60, is_shared=is_shared)
        watch.end_start()
        take_metadata, take_answers = side.take_metadata, side.take_answers
        side.take_metadata = lambda one: watch.begin_step(one) or take_metadata(one)
        side.take_answers = lambda: watch.completed(take_answers())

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
        version, flat = int(self.model.weight), self.kv.view(-1)
        places = [table[at // BLOCK_TOKENS] * BLOCK_TOKENS + at % BLOCK_TOKENS for at in range(end)]
        if torch.any(flat[places[:begin]] != version):
            self.errors.append((request.request_id, begin))
        flat[places[begin:end]] = version
        return [7] if samples else []


@pytest.fixture(params=[False, True], ids=["sync", "async"])
def open_rig(request, rig_folder, monkeypatch):
    monkeypatch.setattr(setup, "calling_executor", object)
    monkeypatch.setattr(running, "gather", lambda one, **_: [one])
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


def freed_weight(rig):
    rig.model.extra = torch.nn.Parameter(torch.ones(4))
    rig.model.extra.untyped_storage().resize_(0)


@pytest.mark.parametrize("hide", [moving_experts, freed_weight])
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
