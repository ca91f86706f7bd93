# SPDX-License-Identifier: Apache-2.0
"""Draws scenarios. Every simulated engine of a random test comes from here.

This is swarm testing. Each scenario leaves out a random part of the options, features and faults,
so those that remain meet often. If each scenario had all, faults would hide what needs a calm run.
"""

import math
import random
from collections.abc import Iterable, Mapping
from typing import Any, Final, NamedTuple

import attrs

from lab.releases import hybrid_may_run_ahead, vllm_is_before
from lab.sim.memory import PAGE_BYTES
from lab.sim.models import EngineOptions, ModelKind, Sibling
from soak.actions import is_on
from soak.models import FAMILIES, cache_config_of, plan_of, request_blocks, why_impossible
from soak.scenario import FAULTS, HARMLESS, ROOMY, Action, ActionKind, Feature, Scenario
from soak.traffic import TOKENS_MAX, WHOLE_PROMPTS, Crowd, Traffic

ACTIONS: Final = (20, 300)
NUMBERS: Final = 1 << 20

_FAULT_FREE: Final = 0.36
_FAMILY: Final = 0.12
_REAL_POOL: Final = 0.02
_GPU_PAUSES: Final = 0.3
_STALL_LIMIT: Final = 20
"""umbp's default limit for a copy, in units of its default ``timeout_ms``."""
_TRIES: Final = 200
_SQUEEZES: Final = 12
_STORE_FAULTS: Final = 5

_KINDS: Final = (*ModelKind, ModelKind.DENSE, ModelKind.HYBRID, ModelKind.HYBRID, ModelKind.WINDOW)
_SHAPES: Final = (
    # Tensor-parallel ranks, pipeline stages, hosts, and copies of each head.
    *[(1, 1, 1, 1)] * 12,
    *[(2, 1, 1, 1)] * 3,
    *[(1, 2, 1, 1), (2, 1, 1, 2), (1, 3, 1, 1), (1, 2, 2, 1)],
    *[(4, 1, 1, 1), (4, 1, 1, 2), (4, 1, 2, 4), (2, 2, 1, 1), (2, 2, 2, 2)],
)
_ROOMS: Final = (1.0, 1.0, 1.3, 1.3, 2.0, 2.0, 3.0, 8.0)
"""How many of the longest requests fit into the GPU KV cache."""
_SPARES: Final = (0, 2, 4, 5, 6)
"""Further blocks. Without any, vLLM itself often hangs if the model has recurrent state."""
_STATE_SPARES: Final = 5
_MAY_HANG: Final = 5
"""``with_fewer_hangs`` leaves one scenario in so many as it is."""
_MARGINS: Final = (0, 3, 4, 9)
"""Margins below the window of ``ModelKind.WINDOW``. The last two take one and two more blocks."""
_WEIGHTS: Final = {
    ActionKind.ADD: 12,
    ActionKind.BURST: 2,
    ActionKind.TRICKLE: 3,
    ActionKind.CLIENTS: 0.5,
    ActionKind.REUSE_ID: 2,
    ActionKind.ABORT: 3,
    ActionKind.STEP: 20,
    ActionKind.SCHEDULE: 4,
    ActionKind.EXECUTE: 3,
    ActionKind.COMPLETE: 4,
    ActionKind.FORGET: 5,
    ActionKind.RESTORE: 6,
    ActionKind.RESTORE_REST: 3,
    ActionKind.RESET: 1,
    ActionKind.RESET_RUNNING: 1,
    ActionKind.LOADS: 3,
    ActionKind.STORES: 3,
    ActionKind.LOOKUPS: 2,
    ActionKind.EVICTIONS: 1,
    ActionKind.EVICT: 2,
    ActionKind.REVIVE: 2,
    ActionKind.SQUEEZE: 2,
    ActionKind.WAIT: 3,
    ActionKind.REFILL: 1,
    ActionKind.FAIL: 2,
}
_SHARES: Final = {
    # In how many scenarios a feature is on, if not in half. With the rare ones, little is loaded.
    Feature.HUNG: 0.1,
    Feature.SQUEEZES: 0.25,
    Feature.MOST_UNSTORED: 0.25,
    Feature.EXCLUSIVE_POOL: 0.25,
    Feature.MANY_TOPICS: 0.3,
    Feature.FORGETTING: 0.75,
}


class _Theme(NamedTuple):
    """A situation that needs too many choices to meet often by chance. All else is still drawn."""

    features: frozenset[Feature] = frozenset()
    without: frozenset[Feature] = frozenset()
    options: Mapping[str, tuple[Any, ...]] = {}
    rooms: tuple[float, ...] = _ROOMS


_PREEMPTIONS: Final = _Theme(
    # vLLM plans a chunk of one request, and then finds no room for a more urgent one.
    frozenset(
        {Feature.RISING_PRIORITIES, Feature.MOST_UNSTORED, Feature.TRICKLES, Feature.SQUEEZES}
    ),
    frozenset({Feature.SHORT_MEMORY, Feature.ENDLESS_CLIENTS}),
    {
        "has_priorities": (True,),
        "chunk_tokens": (4, 8, 16, 16),
        "max_requests": (4, 8),
        "step_tokens": (24, 33),
        "max_tokens": (64, 128, 128),
        "async_scheduling": (False, False, False, False, True),
    },
    (1.0, 1.0, 1.3),
)
_LATE_STORES: Final = _Theme(
    # A store begins long after its step, while vLLM reuses blocks at once and loses steps.
    frozenset({Feature.ABORTS, Feature.FAILED_STEPS, Feature.SPLIT_STEPS, Feature.SQUEEZES}),
    frozenset({Feature.SHORT_MEMORY, Feature.MOST_UNSTORED}),
    {
        "lazy_offload": (True, True, False),
        "async_scheduling": (True,),
        "kv_role": ("kv_producer", "kv_both"),
        "step_tokens": (8, 24),
        "sibling": (None,),
    },
    (1.3, 2.0),
)
_THEMES: Final = (*[_Theme()] * 12, _PREEMPTIONS, _PREEMPTIONS, _LATE_STORES)


def draw(
    seed: int,
    *,
    actions: int | None = None,
    is_quick: bool = False,
    features: Iterable[Feature] = (),
    **options: Any,
) -> Scenario:
    """Draws a scenario. Equal arguments give equal scenarios with the same release of vLLM.

    Args:
        seed: Decides everything about it.
        actions: How many actions it has. None: drawn, too.
        is_quick: It has no real model and no real pools, which take long to set up.
        features: These are on in any case.
        options: These fields of ``EngineOptions`` are not drawn.

    Raises:
        ValueError: No engine can run with these options.
    """
    source = random.Random(seed)
    is_calm = source.random() < _FAULT_FREE
    theme = source.choice(_THEMES)
    usual = (one for one in Feature if one is not Feature.GPU_PAUSES)
    drawn = {one for one in usual if source.random() < _SHARES.get(one, 0.5)}
    drawn = (drawn | theme.features) - theme.without
    on = frozenset(drawn - FAULTS if is_calm else drawn).union(features)
    is_real = not (is_quick or is_calm) and source.random() < _REAL_POOL / (1 - _FAULT_FREE)
    has_family = not (is_quick or is_real or vllm_is_before(0, 35)) and source.random() < _FAMILY
    family = source.choice(FAMILIES) if has_family else ""
    for _ in range(_TRIES):
        scenario = _draw_speeds(source, _draw_engine(source, theme, family, is_calm), is_calm)
        scenario = _with(scenario, **options)
        if (reason := why_impossible(_with(scenario, num_blocks=ROOMY))) is None:
            break
    else:
        raise ValueError(f"no engine can run with {options}: {reason}; give other options")
    room = source.choice(theme.rooms)
    blocks = 1 + int(request_blocks(scenario) * room) + source.choice(_SPARES)
    scenario = _with(scenario, num_blocks=options.get("num_blocks", blocks))
    if is_real:
        scenario = _with_real_pool(source, scenario)
    count = round(math.exp(source.uniform(*map(math.log, ACTIONS))))
    scenario = attrs.evolve(
        scenario, features=on, seed=seed, actions=draw_actions(source, actions or count, on)
    )
    # A source of their own, so that the other seeds keep the scenarios that tests rely on.
    source = random.Random(f"{seed} pauses")
    has_pauses = not (is_calm or is_real) and source.random() < _GPU_PAUSES
    return with_pauses(source, scenario) if has_pauses or Feature.GPU_PAUSES in on else scenario


def with_pauses(source: random.Random, scenario: Scenario) -> Scenario:
    """Turns about every twelfth action into a pause of the GPU."""
    actions = [
        Action(ActionKind.PAUSE_GPU, one.number)
        if source.random() < 1 / 12 and one.kind is not ActionKind.ROUND_TRIP
        else one
        for one in scenario.actions
    ]
    return _with(
        attrs.evolve(scenario, features=scenario.features | {Feature.GPU_PAUSES}, actions=actions),
        stall_limit_ms=_STALL_LIMIT * scenario.options.timeout_ms,
    )


def with_store(scenario: Scenario) -> Scenario:
    """Gives a scenario of ``draw`` small real pools above a store, and faults of that store."""
    source = random.Random(f"{scenario.seed} store")
    pool = dict((scenario := _with_real_pool(source, scenario)).options.real_pool)
    pool["store_capacity_bytes"] = pool.pop("disk_capacity_bytes")
    # The simulated model prefills in no time, so umbp would find any store too slow.
    pool["disk_restore"] = "always"
    actions = [one for one in scenario.actions if one.kind is not ActionKind.PAUSE_GPU]
    for _ in range(_STORE_FAULTS):
        fault = Action(ActionKind.STORE_FAULT, source.randrange(NUMBERS))
        actions.insert(source.randint(0, len(actions)), fault)
    features = scenario.features - {Feature.GPU_PAUSES}
    scenario = attrs.evolve(scenario, features=features, actions=actions)
    shared_hash = EngineOptions().hash_algorithm  # With xxhash, each process has its own hashes.
    scenario = _with(scenario, hash_algorithm=shared_hash)
    return _with(scenario, real_pool=tuple(pool.items()), stall_limit_ms=None)


def draw_lossless(seed: int, *, is_quick: bool = False) -> Scenario:
    """Draws as ``draw`` does, and then takes away what would excuse a lost hit."""
    drawn = draw(seed, is_quick=is_quick, lazy_offload=False, load_async=True, kv_role="kv_both")
    features = drawn.features - (FAULTS - HARMLESS) - {Feature.MOST_UNSTORED}
    sibling = drawn.options.sibling and attrs.evolve(drawn.options.sibling, fail_percent=0)
    copy_s = min(drawn.copy_s, 3 * drawn.step_s if drawn.step_s < 0.1 else 0.3 * drawn.step_s)
    return _with(
        attrs.evolve(drawn, features=features, pool_objects=ROOMY, copy_s=copy_s),
        sibling=sibling,
        real_pool=(),
        timeout_ms=3_000_000,
        stall_limit_ms=None,
    )


def draw_rare(seed: int) -> Scenario:
    """Draws an engine for a patch of vLLM that ``draw`` hardly ever reaches."""
    source = random.Random(-seed)
    if source.random() < 0.5 and not vllm_is_before(0, 35):
        window = {"kind": ModelKind.WINDOW, "has_draft_window": True, "margin_tokens": 0}
        return draw(seed, is_quick=True, **window)
    # vLLM plans the copy of a state, finds no room for a more urgent prompt, and preempts both.
    fixed = {"has_priorities": True, "async_scheduling": True, "pp_size": 1, "hosts": 1}
    fixed |= {"match_unit": 2 if hybrid_may_run_ahead() else None, "context_ranks": 1}
    fixed |= {"kind": ModelKind.HYBRID, "step_tokens": 48, "max_requests": 4, "num_blocks": 60}
    features = _PREEMPTIONS.features | {Feature.SPLIT_STEPS, Feature.MANY_TOPICS}
    drawn = draw(seed, is_quick=True, actions=20, features=features, chunk_tokens=0, **fixed)
    words = (
        f"add:{source.randrange(NUMBERS)} schedule complete "
        f"add:{source.randrange(NUMBERS)} schedule complete squeeze:0 step:3 step:3 step:3 step:3"
        for _ in range(_SQUEEZES)
    )
    return attrs.evolve(drawn, actions=" ".join([*words, *map(str, drawn.actions)]))


def with_fewer_hangs(scenario: Scenario) -> Scenario:
    """Keeps most engines with recurrent state from the two hangs that vLLM has by itself.

    These end a scenario early, and many of them could hide a hang of umbp.
    """
    options = scenario.options
    if scenario.seed % _MAY_HANG == 0 or not (scenario.family or options.kind is ModelKind.HYBRID):
        return scenario
    spares = _STATE_SPARES * (3 if options.aligned_tokens else 1)  # Aligned chunks keep more.
    blocks = max(options.num_blocks, 1 + request_blocks(scenario) + spares)
    if options.aligned_tokens:
        lookahead = min(1, options.hash_lookahead_tokens)
        scenario = _with(
            scenario, match_unit=options.aligned_tokens, hash_lookahead_tokens=lookahead
        )
    return _with(scenario, num_blocks=blocks)


def draw_comparison(seed: int) -> Scenario:
    """Draws an engine as ``draw`` does, and traffic for the comparison without restores."""
    source = random.Random(-seed)
    pick = source.choice
    # Some bounds apply only if no budget limits a step.
    whole = pick(({}, {"step_tokens": WHOLE_PROMPTS, "chunk_tokens": 0}))
    drawn = draw(seed, actions=1, is_quick=True, max_tokens=TOKENS_MAX, **whole)
    traffic = Traffic(
        room=pick((None, None, 1, 4, 10)),
        load_steps=pick((1, 3, 12)),
        requests=pick((8, 24, 40)),
        system_tokens=pick((0, 16, 160)),
        bare_percent=pick((0, 0, 70)),
        stored_percent=pick((100, 70, 30)),
        burst=pick((1, 5, 20)),
        pause_steps=pick((0, 1, 4, 15)),
        clients=pick((None, None, None, 12)),
    )
    return Scenario(
        options=drawn.options,
        adapters=drawn.adapters,
        step_s=pick((0.02, 1.0)),
        lookup_s=drawn.lookup_s,
        seed=seed,
        traffic=traffic,
    )


def draw_crowd(seed: int) -> Scenario:
    """Draws an engine as ``draw`` does, and a class that saturates it beside a light one."""
    pick = random.Random(-seed).choice
    fixed = {"max_tokens": TOKENS_MAX, "max_requests": 32, "sibling": None, "kv_role": "kv_both"}
    drawn = draw(seed, actions=1, is_quick=True, step_tokens=48, chunk_tokens=0, **fixed)
    is_tiny = pick((False, True))
    crowd = Crowd(
        chats=pick((24, 48)),
        burst=pick((1, 8)),
        pause=pick((4, 6) if is_tiny else (3, 4)),
        answer_tokens=pick((30, 60) if is_tiny else (2, 8)),
        kept_percent=pick((0, 25, 50, 50)),
        patience=pick((None, None, 20, 40)),
        flood_clients=pick((None, None, 16) if is_tiny else (3, 6)),
        flood_tokens=3 if is_tiny else pick((20, 30, 60)),
        system_tokens=pick((0, 0, 96)),
        is_flood_less_urgent=drawn.options.has_priorities and pick((False, True)),
        room=pick((8, 24, 24)),
    )
    return Scenario(
        options=drawn.options, adapters=drawn.adapters, step_s=0.1, seed=seed, crowd=crowd
    )


def draw_actions(source: random.Random, count: int, features: frozenset[Feature]) -> list[Action]:
    """Draws actions. Each call makes some kinds rare and others frequent."""
    kinds = [kind for kind in _WEIGHTS if is_on(kind, features)]
    weights = [_WEIGHTS[kind] * source.choice((0.2, 1, 1, 1, 3)) for kind in kinds]
    drawn = source.choices(kinds, weights, k=count)
    return [Action(kind, source.randrange(NUMBERS)) for kind in drawn]


def _with(scenario: Scenario, **options: Any) -> Scenario:
    return attrs.evolve(scenario, options=attrs.evolve(scenario.options, **options))


def _draw_engine(source: random.Random, theme: _Theme, family: str, is_calm: bool) -> Scenario:
    pick = source.choice

    def sometimes(share: float) -> bool:
        return source.random() < share

    ranks, pp_size, hosts, head_copies = pick(_SHAPES)
    kind, max_loras = pick(_KINDS), pick((0, 0, 0, 0, 1, 1, 2))
    is_new = not vllm_is_before(0, 36)
    sibling = Sibling(
        is_first=sometimes(0.5),
        load_async=sometimes(0.4),
        load_percent=pick((0, 50, 50)),
        fail_percent=0 if is_calm else pick((0, 50, 50)),
        failure_policy=pick(("recompute", "recompute", "fail")),
        load_policy=pick((None, "range_aware")) if is_new else None,
    )
    options = EngineOptions(
        kind=kind,
        ranks=ranks,
        context_ranks=2 if ranks > 1 and sometimes(0.4) else 1,
        head_copies=head_copies,
        pp_size=pp_size,
        hosts=hosts,
        async_scheduling=sometimes(0.45),
        load_async=sometimes(0.75),
        lookup_async=sometimes(0.4),
        save_decode_cache=sometimes(0.5),
        lazy_offload=sometimes(0.4),
        load_failure_quarantine_ms=pick((0, 3000)),
        max_pinned_percent=pick((25, 50, 50, 100)),
        serialize=sometimes(0.15),
        max_tokens=pick((64, 64, 64, 128)),
        step_tokens=pick((8, 24, 24, 24, 33, 64, 96, WHOLE_PROMPTS)),
        max_requests=pick((1, 2, 4, 8, 8, 8, 32)),
        transfer_polling=sometimes(0.5),
        hash_lookahead_tokens=pick((0, 0, 0, 0, 1, 3)),
        load_overlap=sometimes(0.4),
        margin_tokens=pick(_MARGINS) if kind is ModelKind.WINDOW else 0,
        sibling=sibling if sometimes(0.25) else None,
        has_priorities=sometimes(0.45),
        chunk_tokens=pick((0, 0, 0, 4, 8, 16)),
        max_loras=max_loras,
        match_unit=pick((2, 2, 4, None)) if kind is ModelKind.HYBRID else 2,
        kv_role=pick((*["kv_both"] * 12, "kv_producer", "kv_producer", "kv_consumer")),
    )
    if is_new and kind is ModelKind.HYBRID and not family:
        checkpoint, aligned = pick(((0, 0), (1, 0), (1, 0), (2, 0), (4, 0), (2, 2)))
        options = attrs.evolve(options, checkpoint_tokens=checkpoint, aligned_tokens=aligned)
    options = attrs.evolve(options, **{name: pick(some) for name, some in theme.options.items()})
    scenario = Scenario(options=options, adapters=pick((1, 3, 8)) if max_loras else 0)
    return _with_family(source, scenario, family) if family else scenario


def _with_family(source: random.Random, scenario: Scenario, family: str) -> Scenario:
    """Scales the engine to the blocks of a real model, and gives it the ranks of its plan."""
    scenario, options = attrs.evolve(scenario, family=family), scenario.options
    plan, config = plan_of(family), cache_config_of(scenario)
    unit, has_drafter = config.cache_hit_alignment_tokens, source.random() < 0.5
    has_state = any(one.manager_cls.__name__ == "MambaManager" for one in config.kv_cache_groups)
    ranks, pp_size = plan.get("ranks", min(2, options.ranks)), len(plan["groups"])
    copies = max([1, *plan["groups"][0].head_copies.values()])
    return _with(
        attrs.evolve(scenario, has_drafter=has_drafter),
        kind=ModelKind.DENSE,
        margin_tokens=0,
        ranks=ranks,
        context_ranks=plan.get("context_ranks", 1),
        head_copies=copies,
        pp_size=pp_size,
        hosts=source.choice((1, pp_size, ranks)),
        max_tokens=4 * unit,
        step_tokens=max(32, min(options.step_tokens, 96) * unit // 12),
        chunk_tokens=options.chunk_tokens * unit // 8,
        hash_lookahead_tokens=has_drafter and (plan.get("hash_lookahead_tokens") or 1),
        match_unit=16 if has_state and source.random() < 0.5 else None,
    )


def _draw_speeds(source: random.Random, scenario: Scenario, is_calm: bool) -> Scenario:
    pick = source.choice
    step_s = pick((0.01, 0.01, 0.01, 0.1, 1.0))
    # Without faults, the deadlines follow the speeds. With faults, many are missed.
    unit_s = step_s if is_calm else 0.01
    copy_s = pick((0.3, 0.3, 3, 3, 12)) * unit_s
    scenario = attrs.evolve(
        scenario,
        pool_objects=ROOMY if is_calm else pick((24, 256, ROOMY)),
        step_s=step_s,
        copy_s=round(copy_s, 4),
        arrival_s=round(pick((0, copy_s, 12 * unit_s) if copy_s > unit_s else (0, copy_s)), 4),
        lookup_s=pick((0.002, 0.008, 0.035)),
    )
    timeout_ms = round(pick((40, 3000)) * 1000 * unit_s)
    return _with(scenario, timeout_ms=timeout_ms if is_calm else pick((400, 400, 400, 3000)))


def _with_real_pool(source: random.Random, scenario: Scenario) -> Scenario:
    """Host memory holds about as much as the GPU KV cache, so many loads read the disk."""
    options = scenario.options
    unit_bytes = max(32, options.num_blocks) * options.rank_count * PAGE_BYTES
    pool = {
        "total_capacity_bytes": source.choice((1, 4)) * unit_bytes,
        "disk_capacity_bytes": source.choice((8, 64)) * unit_bytes,
        "dedup_tp_replicated_kv": True,
    }
    # In real time, a busy machine would miss short deadlines, and a stalled pool ends the scenario.
    limits = {"timeout_ms": 20_000, "lookup_timeout_ms": source.choice((50, 5000))}
    return _with(scenario, real_pool=tuple(pool.items()), load_async=True, **limits)
