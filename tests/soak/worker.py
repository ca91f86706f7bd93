# SPDX-License-Identifier: Apache-2.0
"""A process of the soak. It runs the seeds and shrinks the findings that it is sent."""

import functools
import signal
from collections import Counter
from multiprocessing.connection import Connection
from typing import Final, NamedTuple

from lab.releases import vllm_is_before
from soak.findings import Finding, attempt
from soak.generator import (
    draw,
    draw_comparison,
    draw_crowd,
    draw_lossless,
    draw_rare,
    with_fewer_hangs,
    with_store,
)
from soak.pairs import draw_pairs, name_of_pair, pairs_of, with_chats, with_traits
from soak.patches import counting_patches
from soak.rows import counting_rows
from soak.runner import check
from soak.scenario import Scenario
from soak.shrinking import shrink
from soak.stores import has_store

SORTS: Final = {
    "without faults": lambda scenario: scenario.is_fault_free,
    "with a real model's groups": lambda scenario: scenario.family,
    "with real pools": lambda scenario: scenario.options.real_pool,
    "with a store": lambda scenario: has_store(scenario.options),
    "compared without restores": lambda scenario: scenario.traffic,
    "with a class that saturates the engine": lambda scenario: scenario.crowd,
}
"""The summary says how many scenarios were of each sort."""
VLLM_HANGS: Final = "in which vLLM hangs without umbp, too"
WHOLE_STEPS: Final = "compared again with larger steps, because vLLM hangs after a full one"
REQUESTS: Final = "requests"
_ROUND: Final = 12
"""Of so many seeds, one each gives a comparison, a crowd and a rare engine. Two lose nothing."""
_PAIRS_EVERY: Final = 4
_STORE_EVERY: Final = 240
"""A scenario with a store waits for many seconds of real time."""
_STORE_ACTIONS: Final = 40


class Settings(NamedTuple):
    """How long a scenario may run and a finding may shrink, and whether the draws are quick."""

    limit_s: float
    shrink_s: float
    is_quick: bool


class Report(NamedTuple):
    """A result of a task. After the last one, the worker takes another task."""

    finding: Finding | None
    counts: Counter[str]
    is_last: bool = True


def draws_store(seed: int) -> bool:
    return seed % _STORE_EVERY == 6


def scenario_of(seed: int, settings: Settings) -> Scenario:
    if draws_store(seed) and not settings.is_quick:
        drawn = draw(seed, actions=_STORE_ACTIONS, is_quick=True, load_async=True)
        return with_chats(with_store(with_traits(with_fewer_hangs(drawn))))
    # The comparison's measures model the queue of vLLM 0.35.
    if seed % _ROUND == _ROUND - 1 and not vllm_is_before(0, 35):
        return draw_comparison(seed)
    if seed % _ROUND == 3:
        return draw_crowd(seed)
    if seed % _ROUND == _ROUND - 2:
        return with_traits(draw_rare(seed))
    if seed % _PAIRS_EVERY == 1:
        return draw_pairs(seed // _PAIRS_EVERY, seed, is_quick=settings.is_quick)
    draw_one = draw_lossless if seed % _ROUND in (4, 8) else draw
    return with_chats(with_traits(with_fewer_hangs(draw_one(seed, is_quick=settings.is_quick))))


def serve(parent: Connection, settings: Settings) -> None:
    """Takes tasks until the parent has gone. A task is a seed or a finding."""
    signal.signal(signal.SIGINT, signal.SIG_IGN)  # The parent ends its workers.
    counts: Counter[str] = Counter()

    def check_and_count(scenario: Scenario) -> None:
        if (outcome := check(scenario)) is None:
            return
        counts.update({VLLM_HANGS: outcome.vllm_hangs, REQUESTS: outcome.requests})
        counts[WHOLE_STEPS] += outcome.needs_whole_steps
        has_restored = bool(outcome.counters.get("tokens_restored"))
        counts.update(map(name_of_pair, pairs_of(scenario, has_restored=has_restored)))
        for promise, judged in outcome.judged.items():
            counts.update({promise: 1, f"{promise}: {REQUESTS}": judged})

    try_one = functools.partial(attempt, check_and_count, limit_s=settings.limit_s)
    with counting_rows(counts), counting_patches(counts):
        while True:
            try:
                task = parent.recv()
            except EOFError:
                return
            if isinstance(task, Finding):
                for smaller in shrink(task, try_one, settings.shrink_s):
                    parent.send(Report(smaller, Counter(), is_last=False))
                parent.send(Report(None, Counter()))
                continue
            counts.clear()
            scenario = scenario_of(task, settings)
            counts.update(name for name, holds in SORTS.items() if holds(scenario))
            parent.send(Report(try_one(scenario), counts))
