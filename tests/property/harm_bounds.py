# SPDX-License-Identifier: Apache-2.0
"""How much worse an engine may serve its queue with restores than without them, and why.

Two schedules drift apart by chance. With adapters or scarce memory, even a request that ends sooner
can make the whole queue slower. So most bounds are about single requests, in the state that their
own engine is in. Whole schedules are compared only if nothing but places limits them.
"""

import math
from collections.abc import Callable
from typing import NamedTuple

import attrs
from harm_runs import Record, run
from harm_scenarios import ANSWER_TOKENS, QUESTION_TOKENS, WHOLE_PROMPTS, Scenario

from umbp.sim.models import ModelKind

SHORT_PREFIX_TOKENS = 16
"""A request may load a prefix this short itself, instead of waiting for another request's load."""
PREFILL_STEPS = 3
"""With recurrent state, vLLM splits a prompt wherever it wants to cache a state."""


class Bound(NamedTuple):
    found: int
    limit: int


@attrs.frozen
class Comparison:
    """A scenario, and its records with restores (``ours``) and without them (``plain``)."""

    scenario: Scenario
    ours: Record
    plain: Record

    @classmethod
    def of(cls, scenario: Scenario) -> "Comparison":
        return cls(scenario, run(scenario, restores=True), run(scenario, restores=False))

    def bounds(self) -> dict[str, Bound]:
        """Returns the bounds that apply to the scenario, by name."""
        return {rule.__name__: bound for rule in RULES if (bound := rule(self)) is not None}

    @property
    def lead(self) -> int:
        """The loads beyond ``--max-num-seqs`` that docs/lifecycle.md allows."""
        places = self.scenario.places
        return places // 16 if self.scenario.has_priorities else math.ceil(places / 8)

    @property
    def lookup_steps(self) -> int:
        """The scheduler may see an answer only in the step after it has come."""
        return math.ceil(self.scenario.lookup_ms / 1000 / self.scenario.step_s) + 1

    @property
    def load_steps(self) -> int:
        """A step starts a load and a later one reports it. A step under way delays each."""
        return self.scenario.load_steps + 1 + 2 * self.scenario.async_scheduling

    @property
    def restore_steps(self) -> int:
        """A lookup, another request's load of the system prompt, and the request's own load."""
        return self.lookup_steps + self.load_steps * (2 if self.scenario.system_tokens else 1)

    @property
    def stay_steps(self) -> int:
        """The longest time for which a request takes a place."""
        return self.restore_steps + PREFILL_STEPS + ANSWER_TOKENS[1]

    @property
    def only_places_limit(self) -> bool:
        scenario = self.scenario
        is_roomy = scenario.room is None and scenario.step_tokens == WHOLE_PROMPTS
        return is_roomy and not scenario.adapters


def _most(record: Record, name: str, only=lambda _: True) -> int:
    return max((getattr(one, name) for one in record.served if only(one.ask)), default=0)


def vllm_alone(both: Comparison) -> Bound:
    """Without restores, no place is idle and no request is passed. This checks the measures."""
    return Bound(_most(both.plain, "idle_steps") + _most(both.plain, "passed_steps"), 0)


def idle_places(both: Comparison) -> Bound:
    """A place that a request could use stays empty only during its restore.

    Before that, it may have to let loads end that began earlier, because vLLM cannot undo them.
    """
    return Bound(_most(both.ours, "idle_steps"), both.restore_steps + both.load_steps)


def overtaking(both: Comparison) -> Bound:
    """Later requests get blocks before a request starts only during its restore."""
    return Bound(_most(both.ours, "passed_steps"), both.restore_steps)


def loads_ahead(both: Comparison) -> Bound:
    """vLLM starts loaded requests before urgent ones, so only one batch and the lead may load."""
    return Bound(both.ours.most_loading, both.scenario.places + both.lead)


def tokens_computed(both: Comparison) -> Bound:
    """Every lookup is in time, so a stored conversation computes only its last block."""
    found = _most(both.ours, "computed_tokens", lambda ask: ask.is_stored)
    return Bound(found, both.ours.block_tokens + QUESTION_TOKENS)


def blocks_loaded_again(both: Comparison) -> Bound:
    """A restore uses the blocks of full attention that the GPU has."""
    return Bound(_most(both.ours, "reloaded_blocks"), 0)


def blocks_in_use(both: Comparison) -> Bound | None:
    """Restored conversations share their system prompt at least as well as computed ones.

    vLLM itself computes it again if a state or a window is missing, which depends on the schedule.
    """
    if both.scenario.kind is not ModelKind.DENSE and both.scenario.stored_percent < 100:
        return None
    spare = both.ours.most_holders * SHORT_PREFIX_TOKENS // both.ours.block_tokens
    return Bound(both.ours.most_copies, both.plain.most_copies + spare)


def stale_gauge(both: Comparison) -> Bound:
    """The gauge shows a wait for a lookup only until the step after its answer."""
    return Bound(both.ours.stale_steps, 1)


def steps_to_finish(both: Comparison) -> Bound | None:
    """Each restore adds its time to the work of one place.

    If no place idles, another order of the same work ends at most one stay later (Graham, 1966).
    """
    if not both.only_places_limit:
        return None
    added = math.ceil(both.scenario.requests * both.restore_steps / both.scenario.places)
    return Bound(both.ours.steps, both.plain.steps + added + both.stay_steps)


def urgent_wait(both: Comparison) -> Bound | None:
    """An urgent request waits for the restores of urgent ones, and for those that have blocks.

    Without restores, it may have found a place free by chance. With them, all places may have just
    been taken, and then go to those that load. Another request may take one during each lookup.
    """
    scenario = both.scenario
    if not (both.only_places_limit and scenario.has_priorities):
        return None
    is_urgent = lambda ask: not ask.priority  # noqa: E731
    count = sum(is_urgent(one.ask) for one in both.ours.served)
    each = both.restore_steps + both.stay_steps * scenario.lookups_take_steps
    added = math.ceil(
        (count * each + (scenario.places + both.lead) * both.stay_steps) / scenario.places
    )
    found, plain = (_most(one, "wait_steps", is_urgent) for one in (both.ours, both.plain))
    return Bound(found, plain + added + both.stay_steps)


RULES: tuple[Callable[[Comparison], Bound | None], ...] = (
    vllm_alone,
    idle_places,
    overtaking,
    loads_ahead,
    tokens_computed,
    blocks_loaded_again,
    blocks_in_use,
    stale_gauge,
    steps_to_finish,
    urgent_wait,
)
