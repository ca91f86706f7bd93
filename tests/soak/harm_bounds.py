# SPDX-License-Identifier: Apache-2.0
"""How much worse an engine may serve its queue with restores than without them, and why.

Two schedules drift apart by chance. With adapters or scarce memory, even a request that ends sooner
can make the whole queue slower. So most bounds are about single requests, in the state that their
own engine is in. Whole schedules are compared one by one only if nothing but sequence slots
limits them, and otherwise by their mean over several seeds.
"""

import math
from collections.abc import Callable, Iterable, Mapping
from statistics import fmean
from typing import NamedTuple

import attrs

from lab.sim.engine import NoProgress
from lab.sim.memory import OracleError
from lab.sim.models import ModelKind
from soak.harm_runs import LOOKUP_TIMEOUT_MS, Record, VllmHangs, run
from soak.models import model_of
from soak.scenario import Scenario, has_one_group
from soak.traffic import QUESTION_TOKENS, WHOLE_PROMPTS, Ask

SHORT_PREFIX_TOKENS = 16
"""A request may load a prefix this short itself, instead of waiting for another request's load."""
PREFILL_STEPS = 3
"""With recurrent state, vLLM splits a prompt wherever it wants to cache a state."""


class Bound(NamedTuple):
    found: float
    limit: float


def require(bounds: Mapping[str, Bound]) -> None:
    """Raises ``OracleError`` if a bound is broken."""
    if broken := {name: bound for name, bound in bounds.items() if bound.found > bound.limit}:
        raise OracleError(f"restores break the bound {next(iter(broken))}: {broken}")


@attrs.frozen
class Comparison:
    """A scenario, and its records with restores (``ours``) and without them (``plain``)."""

    scenario: Scenario
    ours: Record
    plain: Record

    @classmethod
    def of(cls, scenario: Scenario) -> "Comparison":
        return cls(scenario, run(scenario, restores=True), run(scenario, restores=False))

    @classmethod
    def with_whole_steps(cls, scenario: Scenario) -> "Comparison":
        """Takes away the step's budget, which decides by chance which run meets ``VllmHangs``."""
        options = attrs.evolve(scenario.options, step_tokens=WHOLE_PROMPTS, chunk_tokens=0)
        whole = attrs.evolve(scenario, options=options)
        plain = run(whole, restores=False)
        try:
            return cls(whole, run(whole, restores=True), plain)
        except VllmHangs as error:
            raise NoProgress(f"{error}, but not without them, and no step is full") from error

    def bounds(self) -> dict[str, Bound]:
        """Returns the bounds that apply to the scenario, by name."""
        return {rule.__name__: bound for rule in RULES if (bound := rule(self)) is not None}

    @property
    def seq_slots(self) -> int:
        return self.scenario.options.max_requests

    @property
    def lead(self) -> int:
        """The loads beyond ``--max-num-seqs`` that contributing/lifecycle.md allows."""
        seq_slots = self.seq_slots
        return seq_slots // 16 if self.scenario.options.has_priorities else math.ceil(seq_slots / 8)

    @property
    def lookup_steps(self) -> int:
        """The scheduler may see an answer only in the step after it has come."""
        return math.ceil(self.scenario.lookup_s / self.scenario.step_s) + 1

    @property
    def lookups_take_steps(self) -> bool:
        """Whether a step may go on without an answer. All its lookups share one time limit."""
        all_ms = 1000 * self.scenario.lookup_s * self.scenario.traffic.requests
        return self.scenario.options.lookup_async or all_ms > LOOKUP_TIMEOUT_MS

    @property
    def load_steps(self) -> int:
        """A step starts a load and a later one reports it. Each step under way delays each."""
        options = self.scenario.options
        under_way = options.pp_size - 1 + options.async_scheduling
        return self.scenario.traffic.load_steps + 1 + 2 * under_way

    @property
    def restore_steps(self) -> int:
        """A lookup, another request's load of the system prompt, and the request's own load."""
        loads = 2 if self.scenario.traffic.system_tokens else 1
        return self.lookup_steps + self.load_steps * loads

    @property
    def stay_steps(self) -> int:
        """The longest time for which a request takes a sequence slot."""
        own_steps = PREFILL_STEPS + self.scenario.traffic.answer_tokens[1]
        return self.restore_steps + own_steps * self.scenario.options.pp_size

    @property
    def loads_whole_prompts(self) -> bool:
        """docs/models.md: if another connector may win, umbp uses no hit of only some groups."""
        options, sibling = self.scenario.options, self.scenario.options.sibling
        may_lose = bool(sibling and (sibling.is_first or sibling.load_policy))
        return may_lose and not has_one_group(options.kind)

    @property
    def only_seq_slots_limit(self) -> bool:
        options, traffic = self.scenario.options, self.scenario.traffic
        is_whole = options.step_tokens == WHOLE_PROMPTS and not options.chunk_tokens
        return is_whole and traffic.room is None and not (self.scenario.adapters or traffic.clients)


def _most(record: Record, name: str, only=lambda _: True) -> int:
    return max((getattr(one, name) for one in record.served if only(one.ask)), default=0)


def vllm_alone(both: Comparison) -> Bound:
    """Without restores, no sequence slot idles and no request is passed: a test of the measures."""
    return Bound(_most(both.plain, "idle_steps") + _most(both.plain, "passed_steps"), 0)


def idle_seq_slots(both: Comparison) -> Bound:
    """A sequence slot that a request could use stays empty only during its restore.

    Before that, it may have to let loads end that began earlier, because vLLM cannot undo them.
    """
    return Bound(_most(both.ours, "idle_steps"), both.restore_steps + both.load_steps)


def overtaking(both: Comparison) -> Bound:
    """No later request takes the sequence slot or the blocks that a request waits for."""
    return Bound(_most(both.ours, "jumped_steps"), 0)


def overtaken_steps(both: Comparison) -> Bound:
    """Later requests get blocks before a request starts only during its restore, or a slow load."""
    return Bound(_most(both.ours, "passed_steps"), both.restore_steps)


def loads_ahead(both: Comparison) -> Bound:
    """vLLM starts loaded requests before urgent ones, so only one batch and the lead may load."""
    return Bound(both.ours.most_loading, both.seq_slots + both.lead)


def tokens_computed(both: Comparison) -> Bound | None:
    """Every lookup is in time, so a stored conversation computes only its last block."""
    options = both.scenario.options
    if not options.enable_lookup:
        return None
    model = model_of(both.scenario)
    sizes = [one.block_tokens for one in model.groups if one.is_state]

    def hashed(tokens: int) -> int:
        return (tokens - options.hash_lookahead_tokens) // model.hash_tokens * model.hash_tokens

    def spared_tokens(ask: Ask) -> int:
        """docs/models.md: a state's block, if it ends among the tokens that a drafter reads."""
        tokens = len(ask.conversation) + QUESTION_TOKENS
        end = hashed(tokens)
        size = max((x for x in sizes if end % x and end // x < (tokens - 1) // x), default=0)
        # A kernel with checkpoints keeps only the conversation's last state, maybe in that block.
        if size and options.checkpoint_tokens and hashed(len(ask.conversation)) > end - end % size:
            return tokens
        return size

    stored = (one for one in both.ours.served if one.ask.is_stored)
    found = max((one.computed_tokens - spared_tokens(one.ask) for one in stored), default=0)
    return Bound(found, both.ours.block_tokens + QUESTION_TOKENS + options.hash_lookahead_tokens)


def blocks_loaded_again(both: Comparison) -> Bound | None:
    """A restore uses the blocks of full attention that the GPU has."""
    if both.loads_whole_prompts:
        return None
    return Bound(_most(both.ours, "reloaded_blocks"), 0)


def blocks_in_use(both: Comparison) -> Bound | None:
    """Restored conversations share their system prompt at least as well as computed ones.

    vLLM itself computes it again if a state or a window is missing, which depends on the schedule.
    """
    if both.loads_whole_prompts:
        return None
    options = both.scenario.options
    restores_all = both.scenario.traffic.stored_percent == 100 and options.enable_lookup
    if not (restores_all or options.kind in (ModelKind.DENSE, ModelKind.LATENT)):
        return None
    spare = both.ours.most_holders * SHORT_PREFIX_TOKENS // both.ours.block_tokens
    return Bound(both.ours.most_copies, both.plain.most_copies + spare)


def stale_gauge(both: Comparison) -> Bound:
    """The gauge shows a wait for a lookup only until the step after its answer."""
    return Bound(both.ours.stale_steps, 1)


def steps_to_finish(both: Comparison) -> Bound | None:
    """Each restore adds its time to the work of one sequence slot.

    If no slot idles, another order of the same work ends at most one stay later (Graham, 1966).
    """
    if not both.only_seq_slots_limit:
        return None
    added = math.ceil(both.scenario.traffic.requests * both.restore_steps / both.seq_slots)
    return Bound(both.ours.steps, both.plain.steps + added + both.stay_steps)


def urgent_wait(both: Comparison) -> Bound | None:
    """An urgent request waits for the restores of urgent ones, and for those that have blocks.

    Without restores, it may have found a sequence slot free by chance. With them, all slots may
    have just been taken, and then go to those that load. Another request may take one during each
    lookup.
    """
    if not (both.only_seq_slots_limit and both.scenario.options.has_priorities):
        return None
    is_urgent = lambda ask: not ask.priority  # noqa: E731
    count = sum(is_urgent(one.ask) for one in both.ours.served)
    each = both.restore_steps + both.stay_steps * both.lookups_take_steps
    added = math.ceil(
        (count * each + (both.seq_slots + both.lead) * both.stay_steps) / both.seq_slots
    )
    found, plain = (_most(one, "wait_steps", is_urgent) for one in (both.ours, both.plain))
    return Bound(found, plain + added + both.stay_steps)


RULES: tuple[Callable[[Comparison], Bound | None], ...] = (
    vllm_alone,
    idle_seq_slots,
    overtaking,
    overtaken_steps,
    loads_ahead,
    tokens_computed,
    blocks_loaded_again,
    blocks_in_use,
    stale_gauge,
    steps_to_finish,
    urgent_wait,
)


def mean_bounds(scenario: Scenario, seeds: Iterable[int]) -> dict[str, Bound]:
    """Returns bounds on the figures that are mostly chance in one run, as means over seeds.

    They are targets, and not derived. They need answers that take much longer than a restore.
    """
    runs = [Comparison.of(attrs.evolve(scenario, seed=seed)) for seed in seeds]
    sides = [[one.ours for one in runs], [one.plain for one in runs]]
    ours, plain = (fmean(record.steps for record in side) for side in sides)
    bounds = {"mean_steps": Bound(ours, 1.15 * plain)}
    if scenario.options.has_priorities:
        served = [[one for record in side for one in record.served] for side in sides]
        ours, plain = (fmean(x.wait_steps for x in side if not x.ask.priority) for side in served)
        bounds["mean_urgent_wait"] = Bound(ours, 1.5 * plain + runs[0].restore_steps)
    return bounds
