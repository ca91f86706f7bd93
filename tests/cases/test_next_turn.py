# SPDX-License-Identifier: Apache-2.0
"""umbp restores the next turn of a conversation as far as vLLM's own prefix cache resumes it."""

import itertools

import pytest

from lab.releases import hybrid_may_run_ahead, vllm_is_before
from lab.sim.engine import STEP_S, SimEngine
from lab.sim.models import EngineOptions, ModelKind, sim_model
from lab.sim.site import SimWorld
from umbp.connector.vllm_compat import kept_state

pytestmark = pytest.mark.usefixtures("quiet_simulation")

# A block holds 8 tokens. These prompts and answers end before, at and after the ends of blocks.
PROMPT_TOKENS = (8, 13, 15, 16, 23)
ANSWER_TOKENS = (2, 8, 9, 17)


def hybrid_engine(*, async_scheduling: bool = False, save_decode_cache: bool = True) -> SimEngine:
    options = EngineOptions(
        kind=ModelKind.HYBRID,
        async_scheduling=async_scheduling,
        num_blocks=40,
        max_pinned_percent=100,
        save_decode_cache=save_decode_cache,
    )
    return SimEngine(SimWorld(sim_model(options)))


def resumed_at(engine: SimEngine, tokens: list[int]) -> int:
    """Runs a request and returns the position of the first token that it computes."""
    request = engine.add(tokens, 1)
    begins: list[int] = []
    while not request.finished:
        begins += [work.begin for work in engine.schedule().work]
        engine.complete()
        engine.world.clock.advance(STEP_S)
    engine.drain()
    return begins[0]


def next_turns(engine: SimEngine, *, aborts: bool, keeps_cache: bool) -> dict[str, int]:
    """Returns where the next turn resumes, for each length of prompt and answer."""
    found = {}
    for length, answer in itertools.product(PROMPT_TOKENS, ANSWER_TOKENS):
        # No two prompts share a prefix.
        prompt = [length, answer, *range(100, 98 + length)]
        request = engine.add(prompt, answer + 20 * aborts)
        while request.received < answer:
            engine.step()
        engine.abort(request.request_id)
        engine.drain()
        if not keeps_cache:
            engine.forget()
        said = [request.text.token(place) for place in range(length + request.received)]
        found[f"{length} + {answer} tokens"] = resumed_at(engine, [*said, 7, 7])
    return found


@pytest.mark.slow
@pytest.mark.parametrize("aborts", [False, True], ids=["finished", "aborted"])
@pytest.mark.parametrize("async_scheduling", [False, True], ids=["sync", "async"])
def test_next_turn_resumes_where_the_prefix_cache_would(
    async_scheduling: bool, aborts: bool
) -> None:
    if async_scheduling and not hybrid_may_run_ahead():
        pytest.skip("vLLM 0.31 caches wrong state under asynchronous scheduling")
    local, restored = (
        next_turns(
            hybrid_engine(async_scheduling=async_scheduling), aborts=aborts, keeps_cache=keeps_cache
        )
        for keeps_cache in (True, False)
    )
    assert restored == local


def test_finding_the_state_leaves_the_records_of_vllm_alone() -> None:
    if vllm_is_before(0, 35):
        pytest.skip("vLLM keeps this state since 0.35")
    # Without the option, umbp has not looked for it before.
    engine = hybrid_engine(save_decode_cache=False)
    request = engine.add(list(range(13)), 20)
    while request.received < 12:
        engine.step()
    manager = engine.scheduler.kv_cache_manager.coordinator.single_type_managers[0]
    kept = kept_state(manager)
    assert kept is not None
    before = repr(vars(manager))
    _, tokens = kept.find(request.source) or (0, 0)
    assert tokens == 24
    assert repr(vars(manager)) == before
