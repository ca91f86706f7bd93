# SPDX-License-Identifier: Apache-2.0
"""The deadline of a load in stages counts only the time in which it could copy."""

import math
from types import SimpleNamespace

import pytest

from umbp.connector.kv.layout import LayerSpan
from umbp.connector.metadata import Overlap, PlanPart, TransferPlan, pack_ids
from umbp.connector.worker.layers import LayerLoads
from umbp.connector.worker.stages import LayerStages
from umbp.errors import BackendStalled

pytestmark = pytest.mark.shared

TIMEOUT_S = 60
SPANS = {str(at): LayerSpan(0, 16 * at, 16 * at + 16) for at in range(2)}


def outcome(begin_s, stage_ends_s, poll_times_s=range(1000)):
    """Returns how and when a load of three stages ends. No ``begin_s``: its backend cannot tell."""
    now_s = 0
    copies = SimpleNamespace(stages_done=lambda: sum(now_s >= end_s for end_s in stage_ends_s))
    if begin_s is not None:
        copies.can_copy = lambda: now_s >= begin_s
    objects = SimpleNamespace(load=lambda *_, **__: copies, release=lambda **_: None)
    stages = LayerStages(SPANS, SPANS, tails_first=False)
    stages.after_pass("eager", list(SPANS))
    pins = SimpleNamespace(take=lambda _: objects)
    loads = LayerLoads(pins, stages, lambda: "eager", TIMEOUT_S, lambda: now_s)
    plan = TransferPlan(1, "request", 0, [PlanPart(0, 0, b"", pack_ids([1, 2]))], False)
    loads.start(plan, Overlap(1, 0.03, 0.01, False), is_fenced=True)
    for now_s in poll_times_s:
        try:
            if loads.poll():
                return "loaded", now_s
        except BackendStalled:
            return "stopped", now_s
    return None


@pytest.mark.parametrize("poll_times_s", [range(1000), [0, *range(500, 1000)]])
def test_the_wait_for_earlier_work_does_not_count(poll_times_s):
    assert outcome(500, [503, 506, 509], poll_times_s) == ("loaded", 509)


@pytest.mark.parametrize("begin_s", [0, None])
def test_each_stage_renews_the_deadline(begin_s):
    assert outcome(begin_s, [50, 100, 150]) == ("loaded", 150)


@pytest.mark.parametrize(
    ("begin_s", "first_end_s", "hangs_from_s"),
    [(500, math.inf, 500), (500, 510, 510), (None, math.inf, 0)],
)
def test_a_copy_that_hangs_stops_the_engine(begin_s, first_end_s, hangs_from_s):
    assert outcome(begin_s, [first_end_s]) == ("stopped", hangs_from_s + TIMEOUT_S + 1)
