# SPDX-License-Identifier: Apache-2.0
"""Lets every family of models meet every feature, in a few scenarios for each family.

These scenarios begin with a restore, because most features do nothing without one. For the same
reason, a scenario that has restored nothing meets only the traits that rule restores out.
"""

import functools
import math
import random
from collections.abc import Iterable, Iterator, Sequence
from typing import Any, Final

import attrs

from lab.releases import vllm_is_before
from lab.sim.options import EngineOptions, ModelKind
from soak.generator import draw, draw_actions, with_pauses
from soak.models import FAMILIES, request_blocks, why_impossible
from soak.scenario import FAULTS, ROOMY, Action, ActionKind, Feature, Scenario
from soak.traits import REAL_POOL, TRAITS, Trait, field_of, tokens, with_fields

ROWS: Final = ("faults", "calm", "faults", "real pool", "no restores", "no restores")
"""The scenarios of one family. Few traits exclude each other, so these have room for all."""
_ACTIONS: Final = {"faults": 40, "calm": 30, "real pool": 10, "no restores": 10}
_FURTHER: Final = 0.25
"""How likely a scenario also gets a trait that another one has."""
_ACTIONS_PER_CHAT: Final = 15
_SPARE_BLOCKS: Final = 6
_TRIES: Final = 50
_KEPT: Final = {
    *("ranks", "head_copies", "context_ranks", "hosts", "pp_size"),
    *("sibling", "disk_capacity_bytes"),
}
"""``with_traits`` leaves these as they were drawn."""

Pair = tuple[str, str]


def families(*, is_quick: bool) -> list[str]:
    """Returns the simple kinds and, if they may be drawn, the real models."""
    real = () if is_quick or vllm_is_before(0, 35) else FAMILIES
    return [*dict.fromkeys(map(_family_of, real)), *(kind.value for kind in ModelKind)]


def _family_of(name: str) -> str:
    return name.partition(" on ")[0]


def plain(family: str) -> Scenario:
    """Returns an engine of a family that has no trait, and so can get any."""
    if family in FAMILIES:
        scenario = Scenario(family=family)
    else:
        scenario = Scenario(options=EngineOptions(kind=ModelKind(family)))
    sizes = {"max_tokens": tokens(64, 4)(scenario), "step_tokens": tokens(24, 2)(scenario)}
    return with_fields(scenario, sizes | {"match_unit": None, "num_blocks": ROOMY})


@functools.cache
def accepted(family: str, *, is_quick: bool) -> list[Trait]:
    """Returns the traits with which vLLM and umbp run a family."""
    engine = plain(family)
    return [
        one
        for one in TRAITS
        if one.applies(engine)
        and not (is_quick and one.needs_real_pool)
        and not why_impossible(with_fields(engine, one.values(engine)))
    ]


def all_pairs(*, is_quick: bool) -> list[Pair]:
    return [
        (family, name)
        for family in families(is_quick=is_quick)
        for name in _names(accepted(family, is_quick=is_quick), Feature)
    ]


def pairs_of(scenario: Scenario, *, has_restored: bool) -> list[Pair]:
    traits = (
        one for one in TRAITS if one.is_in(scenario) and (has_restored or not one.may_restore)
    )
    is_faulty = has_restored and not scenario.options.real_pool
    family = _family_of(scenario.family) or scenario.options.kind.value
    return [(family, name) for name in _names(traits, scenario.features if is_faulty else ())]


def name_of_pair(pair: Pair) -> str:
    return " with ".join(pair)


def _names(traits: Iterable[Trait], features: Iterable[Feature]) -> list[str]:
    return [*(one.name for one in traits), *(one.value for one in features)]


def draw_pairs(number: int, seed: int, *, is_quick: bool = False) -> Scenario:
    """Draws a scenario. Each ``len(ROWS)`` rounds through the families have all pairs."""
    names = families(is_quick=is_quick)
    turn, at = divmod(number, len(names))
    cycle, row = divmod(turn, len(ROWS))
    values, features = _plan(names[at], cycle, is_quick=is_quick)[row]
    source, sort = random.Random(seed), ROWS[row]
    drawn = draw(seed, actions=1, is_quick=True)
    speeds = {name: getattr(drawn, name) for name in ("copy_s", "arrival_s", "lookup_s", "step_s")}
    speeds["timeout_ms"] = drawn.options.timeout_ms
    if sort == "faults":
        speeds["pool_objects"] = source.choice((256, ROOMY))
    scenario = with_fields(plain(names[at]), ({} if sort == "calm" else speeds) | values)
    blocks = request_blocks(scenario) * source.choice((1.3, 2.0, 3.0)) + _SPARE_BLOCKS
    scenario = with_fields(scenario, {"num_blocks": _beside_watermark(scenario, blocks)})
    features |= drawn.features - (FAULTS if sort == "calm" else set())
    actions = [Action(ActionKind.ROUND_TRIP, seed), *draw_actions(source, _ACTIONS[sort], features)]
    scenario = attrs.evolve(scenario, features=features, seed=seed, actions=actions)
    scenario = with_pauses(source, scenario) if Feature.GPU_PAUSES in features else scenario
    return with_chats(scenario)


def with_chats(scenario: Scenario) -> Scenario:
    """Adds chats if loads may overlap. Other actions seldom load without a queue."""
    if not scenario.options.load_overlap:
        return scenario
    source, actions = random.Random(f"chats {scenario.seed}"), list(scenario.actions)
    for place in reversed(range(1, len(actions) + 1, _ACTIONS_PER_CHAT)):
        actions.insert(place, Action(ActionKind.CHAT, source.randrange(1 << 20)))
    return attrs.evolve(scenario, actions=actions)


@functools.lru_cache(maxsize=64)
def _plan(
    family: str, cycle: int, *, is_quick: bool
) -> list[tuple[dict[str, Any], frozenset[Feature]]]:
    """Shares all traits and features out among the rows."""
    source, traits = random.Random(f"{family} {cycle}"), accepted(family, is_quick=is_quick)
    for _ in range(_TRIES):
        rows: list[dict[str, Any]] = [{} for _ in ROWS]
        # Those with many fields fit into the fewest rows.
        order = sorted(source.sample(traits, len(traits)), key=lambda one: -len(one.fields))
        left = [one for one in order if not _place(family, one, _rows_for(one, rows, source))]
        if not left:
            break
    else:
        raise ValueError(f"no scenario of {family} has room for {left[0].name}; add one to ROWS")
    further = [
        one for one in traits if one.may_restore and not (one.needs_real_pool or one.hides_faults)
    ]
    for row in rows:
        for trait in source.sample(further, round(_FURTHER * len(further))):
            _place(family, trait, [row])
    faulty = [at for at, sort in enumerate(ROWS) if sort == "faults"]
    places = {feature: source.choice(faulty) for feature in Feature}
    return [
        (row, frozenset(one for one in Feature if places[one] == at)) for at, row in enumerate(rows)
    ]


def _rows_for(
    trait: Trait, rows: Sequence[dict[str, Any]], source: random.Random
) -> Iterator[dict[str, Any]]:
    restoring = ("calm",) if trait.hides_faults else ("faults", "calm")
    sorts = restoring if trait.may_restore else ("no restores",)
    for at in source.sample(range(len(ROWS)), len(ROWS)):
        if ROWS[at] in (("real pool",) if trait.needs_real_pool else sorts):
            yield rows[at]


def _place(family: str, trait: Trait, rows: Iterable[dict[str, Any]]) -> bool:
    """Adds a trait to the first row in which it changes no other, and which can then still run."""
    engine = plain(family)
    values = trait.values(engine)
    for row in rows:
        is_free = all(row.get(name, one) == one for name, one in values.items())
        if is_free and not why_impossible(with_fields(engine, row | values)):
            row.update(values)
            return True
    return False


def with_traits(scenario: Scenario) -> Scenario:
    """Gives a scenario of ``generator.draw`` some of the traits that it does not draw itself."""
    source = random.Random(f"traits {scenario.seed}")
    for trait in [one for one in TRAITS if source.random() < one.share]:
        values = trait.values(scenario)
        if trait.needs_real_pool and scenario.options.real_pool:
            values = {name: one for name, one in values.items() if name not in REAL_POOL}
        fits = all(field_of(scenario, name) == values[name] for name in values.keys() & _KEPT)
        if fits and not why_impossible(changed := with_fields(scenario, values)):
            scenario = changed
    return with_fields(
        scenario, {"num_blocks": _beside_watermark(scenario, scenario.options.num_blocks)}
    )


def _beside_watermark(scenario: Scenario, blocks: float) -> int:
    return math.ceil(blocks / (1 - scenario.options.watermark))
