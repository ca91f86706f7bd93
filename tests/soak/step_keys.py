# SPDX-License-Identifier: Apache-2.0
"""The refreshes of one step stay within the bound that contributing/internals.md states."""

import contextlib
import functools
from collections import Counter
from collections.abc import Callable, Iterator, Sequence
from typing import Any
from unittest import mock

from lab.sim.memory import OracleError
from lab.sim.sibling import part_of
from lab.sim.workers import SimBatch
from soak.engine import ScenarioEngine
from soak.scenario import STEP_KEYS, Scenario
from soak.watcher import Watcher
from umbp.backends.base import Prefix, PrefixUse
from umbp.connector.connector import UMBPConnector
from umbp.keys import split_prefix
from umbp.retention import holds as planner
from umbp.retention import refreshes


class TooManyKeys(OracleError):
    """A worker would stall its step."""


@contextlib.contextmanager
def with_step_keys(scenario: Scenario) -> Iterator[None]:
    """Gives umbp the scenario's limit. Its prompts are far too short to reach the real one."""
    with contextlib.ExitStack() as stack:
        for module in (refreshes, planner) if scenario.step_keys != STEP_KEYS else ():
            stack.enter_context(mock.patch.object(module, "KEYS_PER_STEP", scenario.step_keys))
        yield


class StepKeysBounded(Watcher):
    """Counts the keys that each worker gives to its pool. It never asks the core for a count."""

    promise = "a step's refreshes stay within their keys"

    def __init__(self, engine: ScenarioEngine) -> None:
        super().__init__(engine)
        self._given: list[Prefix] = []
        self._failure = ""
        # Since which step each request has run without a break, and how often it was preempted.
        self._runs: dict[str, tuple[int, int]] = {}
        for connector in engine.workers.connectors:
            side = part_of(connector, UMBPConnector).worker_side
            pool = side._refresher._pool
            pool.refresh = functools.partial(self._give, pool.refresh)
            side._refresh = functools.partial(self._run_step, side._refresh)

    def after_schedule(self, batch: SimBatch) -> None:
        side, runs = self.engine.connector.scheduler_side, {}
        # Refreshes that wait for a first token come together with those of a later step.
        for request in () if side._refresh_timing._steps_put_off else self.engine.scheduler.running:
            since, preemptions = self._runs.get(request.request_id, (0, -1))
            since = since if preemptions == request.num_preemptions else batch.number
            runs[request.request_id] = since, request.num_preemptions
        self._runs = runs

    def after_complete(self, batch: SimBatch) -> None:
        # umbp would catch an error in a worker.
        if self._failure:
            raise TooManyKeys(self._failure)

    def _give(self, refresh: Callable[[Prefix], Any], prefix: Prefix) -> Any:
        self._given.append(prefix)
        return refresh(prefix)

    def _run_step(self, refresh_all: Callable[[], None]) -> None:
        self._given = []
        refresh_all()
        waiting = [one for one in self._given if one.use is PrefixUse.WAITING]
        running = [one for one in self._given if self._has_run_for_long(one)]
        renewals = _sizes([one for one in waiting if one.is_renewal])
        holds, limit = _sizes([one for one in waiting if not one.is_renewal]), self._limit
        # The first of each kind is exempt. A hold after a deferred store is a kind of its own.
        further = [*renewals[1:], *holds[2:], *_sizes(running)[1:]]
        if len(renewals) > 1 and sum(renewals) > limit:
            self._failure = f"a step renews {sum(renewals)} keys, and the limit is {limit}"
        elif sum(further) > limit:
            self._failure = f"a step refreshes {sum(further)} further keys, not at most {limit}"
        if limit != STEP_KEYS:
            self.judged.update(one.prefix_id for one in (*waiting, *running))

    @property
    def _limit(self) -> int:
        return self.engine.scenario.step_keys

    def _has_run_for_long(self, prefix: Prefix) -> bool:
        """Returns whether a refresh cannot be the one at its request's start or end."""
        engine = self.engine
        if prefix.use is not PrefixUse.RUNNING or prefix.prefix_id not in self._runs:
            return False
        has_started_long_ago = engine.steps - self._runs[prefix.prefix_id][0] > 2 * engine.depth + 1
        return has_started_long_ago and engine.scenario.is_fault_free


def _sizes(given: Sequence[Prefix]) -> list[int]:
    """Returns the keys of each refresh for one shard of each group, the most first."""
    sizes = []
    for prefix in given:
        most = Counter[int]()
        for (_, group, _), count in Counter(map(split_prefix, prefix.keys)).items():
            most[group] = max(most[group], count)
        sizes.append(most.total())
    return sorted(sizes, reverse=True)
