# SPDX-License-Identifier: Apache-2.0
"""Runs a scenario under the simulator's checks, lets the engine finish, and says what happened."""

import contextlib
import os
import tempfile
from collections.abc import Callable, Iterator, Mapping, Sequence
from typing import Final
from unittest import mock

import attrs

from lab.sim.engine import NoProgress
from lab.sim.memory import OracleError
from lab.sim.models import SimModel
from lab.sim.requests import SimRequest
from soak.actions import apply
from soak.alone import (
    hangs_without_umbp,
    last_chunk_is_empty,
    other_loads_block_each_other,
    restore_is_dead_end,
)
from soak.crowds import require_no_harm
from soak.digest import Digest
from soak.engine import ScenarioEngine, calm_plan, open_world
from soak.harm_bounds import Comparison, require
from soak.harm_runs import VllmHangs
from soak.holds import RenewalsEnd
from soak.models import model_of
from soak.promised_hits import NothingLost
from soak.promises import GivingWayEnds, NoIdling, StoreWaitsEnd, WaitsEnd
from soak.records import RecordsAgree
from soak.router import RouterKnowsPool
from soak.scenario import Feature, Scenario
from soak.step_keys import StepKeysBounded, with_step_keys
from soak.store_limits import StoreLimitsHold
from soak.stores import StoreSurvives, has_store, with_faults
from soak.watcher import Watcher

Watch = Callable[[ScenarioEngine], Watcher]

WATCHERS: Final[list[type[Watcher]]] = [
    StoreSurvives,  # It serves further requests before the others make their last checks.
    *(WaitsEnd, GivingWayEnds, StoreWaitsEnd, NoIdling, NothingLost, StoreLimitsHold),
    *(RouterKnowsPool, RecordsAgree, RenewalsEnd, StepKeysBounded),
]
"""The checks of every scenario, beside those of the simulator itself."""

_ENDLESS: Final = frozenset({Feature.HELD, Feature.HUNG, Feature.LEFT})


@attrs.frozen(kw_only=True)
class Outcome:
    """What happened in a scenario in which every check held.

    Attributes:
        steps: Engine steps.
        requests: Requests that clients sent.
        stopped: The engine stopped early because a pool stalled.
        vllm_hangs: It stopped because vLLM cannot serve its queue without umbp either.
        needs_whole_steps: A run of a comparison met ``VllmHangs``, so larger steps were judged.
        counters: umbp's counters.
        judged: For each promise that applies, how many requests could have broken it.
        digest: Checksum of everything that happened. Equal scenarios give equal digests.
    """

    steps: int
    requests: int
    stopped: bool
    vllm_hangs: bool = False
    needs_whole_steps: bool = False
    counters: Mapping[str, int]
    judged: Mapping[str, int]
    digest: int


_CUT: Final = Outcome(steps=0, requests=0, stopped=True, counters={}, judged={}, digest=0)


def check(scenario: Scenario) -> Outcome | None:
    """Raises an error if a scenario fails. It may have actions, traffic or a crowd."""
    if scenario.crowd is not None:
        return compare_waits(scenario)
    if scenario.traffic is None:
        return run(scenario)
    with contextlib.suppress(VllmHangs):
        require(Comparison.of(scenario).bounds())
        return None
    with contextlib.suppress(VllmHangs):
        require(Comparison.with_whole_steps(scenario).bounds())
        return attrs.evolve(_CUT, needs_whole_steps=True)
    return attrs.evolve(_CUT, vllm_hangs=True)


def compare_waits(scenario: Scenario) -> Outcome:
    """Serves a crowd with umbp, under all ``WATCHERS``, and as vLLM alone would."""
    try:
        engine = require_no_harm(scenario, WATCHERS)
    except VllmHangs:
        return attrs.evolve(_CUT, vllm_hangs=True)
    return _outcome(engine, digest=0)


def run(
    scenario: Scenario, *, watchers: Sequence[Watch] = (), model: SimModel | None = None
) -> Outcome:
    """Runs a scenario.

    Args:
        scenario: The scenario.
        watchers: These watch it, beside ``WATCHERS``.
        model: A model that was built with the scenario's options. None: built here.

    Raises:
        OracleError: A check of the simulation failed.
        Exception: vLLM or umbp raised an error, which is a bug, too.
    """
    variables = {"VLLM_KV_EVENTS_USE_INT_BLOCK_HASHES": "0"} if scenario.has_whole_hashes else {}
    with (
        with_folders(scenario) as placed,
        with_faults(placed.options),
        with_step_keys(scenario),
        mock.patch.dict(os.environ, variables),
    ):
        engine = ScenarioEngine(scenario, open_world(scenario, model or model_of(placed)))
        digest = Digest(engine)
        try:
            engine.watchers += [digest, *(watch(engine) for watch in (*watchers, *WATCHERS))]
            for action in scenario.actions:
                apply(engine, action)
            calm_down(engine)
            may_stop = engine.vllm_hangs or not scenario.features.isdisjoint(_ENDLESS)
            if engine.stopped and engine.has(Feature.GPU_PAUSES) and not may_stop:
                raise OracleError("umbp has stopped the engine, although each copy would end")
            if not engine.vllm_hangs:
                engine.close()
        except BaseException:
            if placed is not scenario:  # Its threads would run on.
                engine.watchers.clear()
                with contextlib.suppress(Exception):
                    engine.close()
            raise
    return _outcome(engine, digest.value())


def _outcome(engine: ScenarioEngine, digest: int) -> Outcome:
    return Outcome(
        steps=engine.steps,
        requests=len(engine.requests),
        stopped=engine.stopped,
        vllm_hangs=engine.vllm_hangs,
        counters=engine.counters(),
        judged={one.promise: len(one.judged) for one in engine.watchers if one.applies},
        digest=digest,
    )


def calm_down(engine: ScenarioEngine) -> None:
    """Ends all faults, lets the engine finish, and checks that nothing is left."""
    engine.world.faults.plan = calm_plan(engine.scenario)
    for pool in engine.site.pools:
        pool.revive(for_good=True)
    try:
        engine.drain()
    except NoProgress:
        if not (waiting := engine.live()) or not _is_vllms_fault(engine, waiting):
            raise
        engine.stopped = engine.vllm_hangs = True


def _is_vllms_fault(engine: ScenarioEngine, waiting: Sequence[SimRequest]) -> bool:
    """Closes an engine that hangs, and gives its cache and its queue to vLLM alone."""
    if restore_is_dead_end(engine):
        return False
    engine.clients.clear()
    engine.watchers.clear()
    is_deadlocked = last_chunk_is_empty(engine) or other_loads_block_each_other(engine)
    for request in waiting:
        engine.abort(request.request_id)
    engine.drain()  # This fails if umbp has kept a block, which vLLM would then lack.
    engine.close()
    return is_deadlocked or hangs_without_umbp(engine, waiting)


@contextlib.contextmanager
def with_folders(scenario: Scenario) -> Iterator[Scenario]:
    """Gives reports a directory, and real pools a disk or a store, and a place for sockets."""
    options = scenario.options
    has_reports = options.explain_lookups or options.trace_bytes
    if not (options.real_pool or has_reports):
        yield scenario
        return
    # A store's threads may still write after the engine has closed.
    with tempfile.TemporaryDirectory(prefix="umbp-", ignore_cleanup_errors=True) as folder:
        if options.real_pool:
            below = ("store_url" if has_store(options) else "disk_path", f"{folder}/disk")
            pool = (*options.real_pool, below, ("socket_dir", folder))
            options = attrs.evolve(options, real_pool=pool)
        if has_reports:
            options = attrs.evolve(options, report_dir=f"{folder}/reports")
        yield attrs.evolve(scenario, options=options)
