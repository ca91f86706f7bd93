# SPDX-License-Identifier: Apache-2.0
"""What the property tests of simulated engines draw, and how they ask for a restore."""

from hypothesis import settings
from hypothesis import strategies as st
from soak.generator import draw
from soak.scenario import has_one_group

from lab.sim.models import Sibling

LAZY_MAX_TOKENS = 64
"""Longest request with lazy offload, which may pin all blocks beyond what such a request needs."""

some_examples = settings(max_examples=max(20, settings.default.max_examples // 10))
seeds = st.integers(0, (1 << 32) - 1)


def siblings(kind):
    return st.builds(
        Sibling,
        is_first=st.booleans(),
        load_async=st.booleans() if has_one_group(kind) else st.just(True),
        failure_policy=st.sampled_from(("recompute", "fail")),
    )


def restoring_options(seed, **fixed):
    """Draws an engine that has room to store a prompt of 33 tokens, and restores 32 of them."""
    plain = {"kv_role": "kv_both", "hash_lookahead_tokens": 0, "max_tokens": LAZY_MAX_TOKENS}
    room = {"num_blocks": 44, "max_pinned_percent": 100, "timeout_ms": 400}
    # ``push_out`` counts on these.
    steps = {"step_tokens": 24, "context_ranks": 1}
    plain["aligned_tokens"] = 0  # Otherwise a restore leaves two tokens.
    return draw(seed, actions=1, is_quick=True, **plain, **room, **steps, **fixed).options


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
