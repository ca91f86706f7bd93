# SPDX-License-Identifier: Apache-2.0
"""What the property tests of simulated engines draw, and how they ask for a restore."""

from hypothesis import settings
from hypothesis import strategies as st
from sim_actions import Action, ActionKind
from sim_driver import LAZY_MAX_TOKENS, MARGINS, SPREADS, spread

from umbp.sim.models import MAX_TOKENS, EngineOptions, ModelKind, Sibling
from umbp.sim.releases import hybrid_may_run_ahead

BLOCKS = {
    ModelKind.DENSE: (17, 40),
    ModelKind.HYBRID: (18, 40),
    ModelKind.WINDOW: (30, 44),
    ModelKind.LATENT: (17, 40),
    ModelKind.SLIDING: (17, 40),
}

some_examples = settings(max_examples=max(20, settings.default.max_examples // 10))
numbers = st.integers(0, 1 << 20)
seeds = st.integers(0, (1 << 32) - 1)
actions = st.builds(Action, st.sampled_from(ActionKind), numbers)


def siblings(kind):
    return st.builds(
        Sibling,
        is_first=st.booleans(),
        load_async=st.booleans() if kind.has_one_group else st.just(True),
        failure_policy=st.sampled_from(("recompute", "fail")),
    )


@st.composite
def engine_options(draw: st.DrawFn) -> EngineOptions:
    """Options of an engine. The simplest values come first, so that Hypothesis shrinks to them."""
    kind = draw(st.sampled_from(ModelKind))
    runs_ahead = kind is not ModelKind.HYBRID or hybrid_may_run_ahead()
    load_async = kind is not ModelKind.DENSE or draw(st.booleans())
    lazy_offload = load_async and draw(st.booleans())
    options = EngineOptions(
        kind=kind,
        ranks=draw(st.sampled_from((1, 2, 4))),
        async_scheduling=runs_ahead and draw(st.booleans()),
        num_blocks=draw(st.sampled_from(BLOCKS[kind])),
        load_async=load_async,
        lookup_async=draw(st.booleans()),
        save_decode_cache=draw(st.booleans()),
        lazy_offload=lazy_offload,
        max_tokens=LAZY_MAX_TOKENS if lazy_offload else MAX_TOKENS,
        load_failure_quarantine_ms=draw(st.sampled_from((0, 3000))),
        max_pinned_percent=draw(st.sampled_from((50, 100))),
        serialize=draw(st.booleans()),
        transfer_polling=draw(st.booleans()),
        margin_tokens=draw(st.sampled_from(MARGINS)) if kind is ModelKind.WINDOW else 0,
        sibling=draw(st.none() | siblings(kind)),
    )
    return spread(options, draw(st.integers(0, SPREADS - 1)))


def answer(engine, prompt, max_tokens=1):
    request = engine.add(prompt, max_tokens)
    engine.drain()
    return request


def push_out(engine):
    """Empties vLLM's cache. Deferred stores need other prompts that take the blocks."""
    for _ in range(engine.options.num_blocks // 3 if engine.options.lazy_offload else 0):
        answer(engine, [499, *divmod(next(engine.world.request_numbers), 499), *range(14)])
    engine.forget()


def restored(engine, prompt):
    """Returns how many tokens of a prompt umbp restores after it has left vLLM's cache."""
    push_out(engine)
    before = engine.counters()["tokens_restored"]
    answer(engine, prompt)
    return engine.counters()["tokens_restored"] - before
