# SPDX-License-Identifier: Apache-2.0
"""Loads that vLLM's real layers wait for. On a CPU, a stage is copied only when it is asked for."""

import pytest
from engine import EngineSettings, prompt
from hybrids import HYBRIDS
from overlapping import (
    HEAD_START,
    IN_STEP,
    hit_and_restored,
    prepare,
    skip_waits,
    staged_layers,
    with_overlap,
)

pytestmark = pytest.mark.slow

DENSE = with_overlap(EngineSettings())
WINDOWS = with_overlap(EngineSettings(model="gemma", arguments=HYBRIDS["gemma"].arguments))
STATE = with_overlap(EngineSettings(model="lfm", arguments=HYBRIDS["lfm"].arguments))
TWO_RANKS = with_overlap(
    EngineSettings(
        model="one_head",
        arguments={"tensor_parallel_size": 2, "distributed_executor_backend": "mp"},
        environment={"VLLM_CPU_OMP_THREADS_BIND": "nobind"},
    )
)


@pytest.mark.parametrize("settings", [DENSE], ids=["dense"])
@pytest.mark.parametrize("kind", [IN_STEP, HEAD_START])
def test_without_the_waits_the_answer_is_wrong(engine, kind):
    prepare(engine, kind)
    engine.workers(skip_waits, True)
    hit, restored = hit_and_restored(engine, kind, prompt(300, seed=2))
    assert restored != hit


@pytest.mark.parametrize(
    ("settings", "kind"),
    [
        pytest.param(DENSE, IN_STEP, id="dense, in step"),
        pytest.param(DENSE, HEAD_START, id="dense, head start"),
        pytest.param(WINDOWS, IN_STEP, id="windows"),
        pytest.param(TWO_RANKS, IN_STEP, id="two ranks, one pool"),
    ],
)
def test_three_requests_share_a_load_and_answer_as_after_a_hit(engine, kind):
    prepare(engine, kind)
    hit, restored = hit_and_restored(engine, kind, prompt(530, seed=3), copies=3)
    assert restored == hit
    assert all(one == (4, ["NONE"]) for one in engine.workers(staged_layers))


@pytest.mark.parametrize("settings", [STATE], ids=["state"])
@pytest.mark.parametrize("token_count", [513, 530])
def test_state_arrives_first_and_attention_overlaps(engine, token_count):
    """One request, because this model's answer depends on the batch, even without a connector."""
    prepare(engine, HEAD_START)
    hit, restored = hit_and_restored(engine, HEAD_START, prompt(token_count, seed=3))
    assert restored == hit
    assert engine.workers(staged_layers) == [(1, ["NONE"])]
