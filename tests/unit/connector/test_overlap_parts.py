# SPDX-License-Identifier: Apache-2.0
"""Stages and predictions of loads that overlap with computing."""

from collections import Counter

import pytest
from hypothesis import given
from hypothesis import strategies as st

from umbp.connector.kv.layout import LayerSpan
from umbp.connector.scheduler.rates import PAUSE_S, CopyRate, StepTimes
from umbp.connector.worker.stages import STAGES_MAX, LayerStages

pytestmark = pytest.mark.shared

SPANS = {str(at): LayerSpan(at % 2, at // 2, at // 2 + 1) for at in range(40)}
layers = st.lists(st.sampled_from(list(SPANS)), unique=True)


@given(layers, st.permutations(list(SPANS)), st.integers(1, 3), st.booleans())
def test_every_byte_comes_once_and_before_its_layer(unknown, called, count, tails_first):
    stages = LayerStages(SPANS, SPANS.keys() - unknown, tails_first=tails_first)
    stages.after_pass("eager", called)
    copied = Counter()
    for number, stage in enumerate(stages.divide([(0, count), (1, count)])):
        for cut in stage:
            for begin, _ in cut.spans:
                name = str(2 * begin + cut.part)
                assert number <= (0 if name in unknown else stages.stage_of[name]) <= STAGES_MAX
                assert not (tails_first and number and cut.end == count)
                copied.update((name, at) for at in range(cut.first, cut.end))
    assert copied == Counter((name, at) for name in SPANS for at in range(count))


def test_a_kind_of_pass_is_trusted_only_as_far_as_its_layers_have_always_called():
    stages = LayerStages(SPANS, SPANS, tails_first=False)
    stages.after_pass("eager", ["0", "1", "2"])
    assert (stages.before_pass("eager"), stages.before_pass("graph")) == (0, STAGES_MAX)
    stages.after_pass("eager", ["0", "2"])
    stages.after_pass("eager", ["0", "1", "2"])
    assert stages.before_pass("eager") == 2


@pytest.mark.parametrize("depth", [1, 2])
def test_a_steps_time_is_credited_to_its_own_tokens(depth):
    steps, now_s, planned = StepTimes(depth), 0.0, []
    assert steps.predict_s(1000) == 0
    for tokens in [8, 8, 8, 8, 8, 4000] * 6:
        if len(planned) >= depth:
            now_s += 0.1 if planned[-depth] == 4000 else 0.006
        steps.note(tokens, now_s)
        planned.append(tokens)
    predicted = [steps.predict_s(tokens) for tokens in (1, 2000, 100_000)]
    assert predicted == pytest.approx([0.006, 0.05, 0.1])


def test_the_pause_doubles_while_copies_stay_slow():
    rate = CopyRate()
    assert not rate.is_usable(0.0)
    rate.note_plain(100, 0.02)
    rate.note_layered(100, 0.04, 0.0)
    assert rate.is_usable(0.0)
    for now_s in (0.0, 0.1, PAUSE_S):
        rate.note_layered(100, 0.2, now_s)
    assert [rate.is_usable(times * PAUSE_S) for times in (2.9, 3)] == [False, True]


def test_a_step_that_runs_while_it_is_submitted_counts_in_full():
    """Without a graph, vLLM plans the next step only when the GPU has done most of this one."""
    steps, now_s = StepTimes(2), 0.0
    for tokens, gap_s in [*[(8, 0.006)] * 6, (1000, 0.03), (8, 0.006)] * 5:
        steps.note(tokens, now_s)
        now_s += gap_s
    assert steps.predict_s(700) == pytest.approx(0.021)
