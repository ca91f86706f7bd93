# SPDX-License-Identifier: Apache-2.0
"""vLLM limits the loads in flight, on the real scheduler of 0.34 and later."""

from typing import Any

import pytest
from scheduler_rig import BLOCK_TOKENS, MakeRig, Rig

from lab.releases import vllm_is_before

pytestmark = pytest.mark.skipif(vllm_is_before(0, 34), reason="vLLM before 0.34 limits no loads")

LIMITS = [{"max_num_inflight_kv_loads": 1}]
if not vllm_is_before(0, 35):
    LIMITS.append({"max_async_kv_loads_per_step": 1})


def prompt(number: int) -> list[int]:
    return [number, *range(3 * BLOCK_TOKENS)]


def stored(rig: Rig, count: int) -> list[list[int]]:
    """Serves prompts and forgets their KV on the GPU; returns the answers."""
    answers = [rig.serve(f"cold-{at}", prompt(at)) for at in range(count)]
    rig.forget_local()
    return answers


@pytest.mark.parametrize("limit", LIMITS, ids=str)
@pytest.mark.parametrize("requests", [2, 16])
def test_every_request_is_restored_and_asked_for_once(
    make_rig: MakeRig, limit: dict[str, Any], requests: int
) -> None:
    rig = make_rig(scheduler=limit, requests=requests, blocks=80)
    cold = stored(rig, 5)
    asked = rig.side.counters()["lookups"]
    warm = [rig.add(f"warm-{at}", prompt(at)) for at in range(5)]
    fresh = [rig.add(f"fresh-{at}", prompt(100 + at)) for at in range(3)]
    rig.run()
    assert [list(one.output_token_ids) for one in warm] == cold
    assert all(one.is_finished() for one in fresh)
    counters = rig.side.counters()
    assert counters["lookups"] - asked == 8
    assert counters["loads_settled"] == 5
    rig.check_at_rest()


@pytest.mark.parametrize("limit", LIMITS[:1], ids=str)
def test_a_limit_does_not_hold_back_requests_that_cannot_load(
    make_rig: MakeRig, limit: dict[str, Any]
) -> None:
    rig = make_rig(scheduler=limit)
    stored(rig, 2)
    rig.pool.holds_loads = True
    warm = [rig.add(f"warm-{at}", prompt(at)) for at in range(2)]
    short = rig.add("short", range(BLOCK_TOKENS - 1))
    for _ in range(3):
        rig.step()
    assert short.is_finished()
    assert len(rig.pool.loads) == 1
    rig.pool.release()
    rig.run()
    assert all(one.is_finished() for one in warm)
    rig.check_at_rest()


@pytest.mark.parametrize("limit", [*LIMITS, {}], ids=str)
@pytest.mark.parametrize("load_async", [False, True])
def test_an_engine_says_if_a_limit_cannot_work(make_rig, caplog, limit, load_async):
    make_rig(scheduler=limit, load_async=load_async)
    said = [one.getMessage() for one in caplog.records if one.name == "umbp.connector.advice"]
    assert said == [
        f"option load_async is false, so --{name.replace('_', '-')} cannot limit umbp's loads; "
        "remove the option"
        for name in limit
        if not load_async
    ]
