# SPDX-License-Identifier: Apache-2.0
"""Runs a scenario, lets the engine finish all work, and returns what happened.

outcome = run_random(seed=1)
outcome = run(random_options(random.Random(1)), [Action(ActionKind.ADD, 7)], seed=1)
"""

import random
import zlib
from collections.abc import Callable, Iterable, Mapping
from typing import Final

import attrs
from sim_actions import Action, apply, random_actions, with_failed_steps, with_partial_restores

from umbp.sim.engine import SimEngine
from umbp.sim.faults import CALM, LATE_ARRIVALS
from umbp.sim.models import (
    MAX_TOKENS,
    EngineOptions,
    ModelKind,
    Sibling,
    SimModel,
    sim_model,
)
from umbp.sim.releases import hybrid_may_run_ahead
from umbp.sim.site import SimWorld

_BLOCKS: Final = {
    # The first number is the smallest with which the longest request can run alone.
    ModelKind.DENSE: (17, 22, 40),
    ModelKind.HYBRID: (18, 24, 40),
    ModelKind.WINDOW: (30, 36, 44),
    ModelKind.LATENT: (17, 22, 40),
    ModelKind.SLIDING: (17, 22, 40),
}
_RANKS: Final = (1, 1, 2, 4)
_SHAPES: Final = {
    # Tensor-parallel ranks, pipeline stages, hosts, and copies of each head.
    1: ((1, 1, 1, 1),),
    2: ((2, 1, 1, 1), (1, 2, 1, 1), (2, 1, 1, 2)),
    4: ((4, 1, 1, 1), (4, 1, 1, 2), (4, 1, 2, 4), (2, 2, 1, 1), (2, 2, 2, 2), (1, 3, 1, 1)),
}
SPREADS: Final = len(_SHAPES[4])
LAZY_MAX_TOKENS: Final = 64
"""Longest request with lazy offload, which may pin all blocks beyond what such a request needs."""
MARGINS: Final = (0, 3, 4, 9)
"""Margins below the window of ``ModelKind.WINDOW``. The last two take one and two more blocks."""
_CAPACITIES: Final = (24, 256)


@attrs.frozen(kw_only=True)
class Outcome:
    """What happened in a scenario in which every check held.

    Attributes:
        steps: Engine steps.
        requests: Requests that clients sent.
        stopped: The engine stopped early because a pool stalled.
        counters: umbp's counters.
        time_s: Virtual time that passed.
        digest: Checksum of everything that happened. Equal seeds give equal digests in any process.
    """

    steps: int
    requests: int
    stopped: bool
    counters: Mapping[str, int]
    time_s: float
    digest: int


def random_options(source: random.Random) -> EngineOptions:
    """Draws the options of an engine."""
    kind = source.choice((ModelKind.DENSE, ModelKind.HYBRID, ModelKind.WINDOW))
    load_async = kind is not ModelKind.DENSE or source.random() < 0.5
    lazy_offload = load_async and source.random() < 0.4
    async_scheduling = source.random() < 0.5
    if kind is ModelKind.HYBRID and not hybrid_may_run_ahead():
        async_scheduling = False
    return EngineOptions(
        kind=kind,
        ranks=source.choice(_RANKS),
        async_scheduling=async_scheduling,
        num_blocks=source.choice(_BLOCKS[kind]),
        load_async=load_async,
        lookup_async=source.random() < 0.5,
        save_decode_cache=source.random() < 0.5,
        lazy_offload=lazy_offload,
        max_tokens=LAZY_MAX_TOKENS if lazy_offload else MAX_TOKENS,
        load_failure_quarantine_ms=source.choice((0, 3000)),
        max_pinned_percent=source.choice((50, 100)),
        serialize=source.random() < 0.2,
    )


def random_sibling(source: random.Random, kind: ModelKind) -> Sibling:
    """Draws a second connector for a model."""
    return Sibling(
        is_first=source.random() < 0.5,
        load_async=not kind.has_one_group or source.random() < 0.3,
        failure_policy=source.choice(("recompute", "recompute", "fail")),
    )


def with_extras(source: random.Random, options: EngineOptions) -> EngineOptions:
    """Gives some engines a drafter's margin, and some a second connector."""
    return attrs.evolve(
        options,
        margin_tokens=source.choice(MARGINS) if options.kind is ModelKind.WINDOW else 0,
        sibling=random_sibling(source, options.kind) if source.random() < 0.25 else None,
    )


def spread(options: EngineOptions, number: int) -> EngineOptions:
    """Arranges the ranks in a pipeline, on hosts and around few KV heads. Adds no rank.

    Number 0 changes nothing.
    """
    shapes = _SHAPES[options.ranks]
    ranks, pp_size, hosts, head_copies = shapes[number % len(shapes)]
    return attrs.evolve(options, ranks=ranks, pp_size=pp_size, hosts=hosts, head_copies=head_copies)


def run(
    options: EngineOptions,
    actions: Iterable[Action],
    *,
    seed: int,
    model: SimModel | None = None,
    on_action: Callable[[SimEngine, Action], None] | None = None,
) -> Outcome:
    """Runs a scenario.

    Args:
        options: The engine's options.
        actions: The scenario.
        seed: Decides which transfers and lookups fail, and how long each takes.
        model: A model that was built with these options. None: built here.
        on_action: Called after each action.

    Raises:
        OracleError: A check of the simulation failed.
        Exception: vLLM or umbp raised an error, which is a bug, too.
    """
    world = SimWorld(
        model or sim_model(options),
        seed=seed,
        capacity_objects=_CAPACITIES[seed % len(_CAPACITIES)],
    )
    world.faults.plan = LATE_ARRIVALS
    engine = SimEngine(world)
    for action in actions:
        apply(engine, action)
        if on_action is not None:
            on_action(engine, action)
    settle(engine)
    return Outcome(
        steps=engine.steps,
        requests=len(engine.requests),
        stopped=engine.stopped,
        counters=engine.counters(),
        time_s=world.clock.now(),
        digest=_digest(engine),
    )


def calm_down(engine: SimEngine) -> None:
    """Ends all faults, lets the engine finish, and checks that nothing is left."""
    engine.world.faults.plan = CALM
    for pool in engine.site.pools:
        pool.revive(for_good=True)
    engine.drain()


def settle(engine: SimEngine) -> None:
    """Calls ``calm_down``, and closes the engine."""
    calm_down(engine)
    engine.close()


def run_random(seed: int, *, actions: int = 24, options: EngineOptions | None = None) -> Outcome:
    """Runs a random scenario.

    Args:
        seed: Decides everything about it.
        actions: How many actions to draw.
        options: The engine's options. None: drawn, too.
    """
    source = random.Random(seed)
    drawn = random_options(source)
    # Derived from the seed. Drawing them would change what every known seed does.
    is_latent = drawn.kind is ModelKind.DENSE and drawn.load_async and not seed % 3
    kind = ModelKind.LATENT if is_latent else drawn.kind
    if kind is ModelKind.DENSE and seed % 5 == 1:
        kind = ModelKind.SLIDING
    drawn = attrs.evolve(drawn, kind=kind, transfer_polling=bool(seed % 2))
    scenario = random_actions(source, actions)
    options = options or spread(with_extras(source, drawn), source.randrange(SPREADS))
    scenario = with_failed_steps(source, scenario)
    if not options.kind.has_one_group:
        scenario = with_partial_restores(source, scenario)
    return run(options, scenario, seed=seed)


def _digest(engine: SimEngine) -> int:
    facts = (
        engine.steps,
        sorted(engine.counters().items()),
        round(engine.world.clock.now(), 9),
        [(one.request_id, one.received, one.aborted) for one in engine.requests],
        engine.trace,
    )
    return zlib.crc32(repr(facts).encode())
