# SPDX-License-Identifier: Apache-2.0
"""Everything that a simulation can do to an engine. A scenario is a list of such actions.

The number of an action selects its details, such as the request, the prompt or the fault. Any list
of kinds and numbers is therefore a valid scenario, and stays one if a test shortens it.
"""

import enum
import random
from collections.abc import Callable, Sequence
from typing import Final

import attrs

from umbp.sim.engine import SimEngine
from umbp.sim.faults import LookupFault, StepFailure, TransferFault
from umbp.sim.models import SimModel
from umbp.sim.requests import SimRequest


class ActionKind(enum.Enum):
    """What is done."""

    ADD = "add"
    """A client sends one prompt, or two that differ only in their last token."""
    REUSE_ID = "reuse_id"
    """A client sends a prompt under the id of a request that has ended."""
    ABORT = "abort"
    """A client disconnects."""
    STEP = "step"
    """The engine runs a few steps."""
    SCHEDULE = "schedule"
    """The scheduler plans a step. The workers do not run it yet."""
    EXECUTE = "execute"
    """The workers of a pipeline stage run a planned step."""
    COMPLETE = "complete"
    """The scheduler receives the results of a step."""
    FORGET = "forget"
    """vLLM's prefix cache loses all blocks that no request uses; the store keeps its objects. With
    lazy offload, requests with unrelated prompts usually push the blocks out instead."""
    RESTORE = "restore"
    """A client sends an old prompt again, or the next turn of its conversation. Before that, the
    engine finishes other work, if faults allow it, and vLLM's cache is emptied, so umbp must load
    the KV. Meanwhile the client may disconnect, the store may be reset, or the load may fail."""
    RESET = "reset"
    """A trainer changes the weights and empties both caches, or an operator empties only vLLM's."""
    RESET_RUNNING = "reset_running"
    """The same, but all running requests start over."""
    LOADS = "loads"
    """From now on loads have a fault."""
    STORES = "stores"
    """From now on stores have a fault."""
    LOOKUPS = "lookups"
    """From now on lookups have a fault."""
    EVICTIONS = "evictions"
    """From now on the store may evict objects between the lookup and the load."""
    EVICT = "evict"
    """The store evicts some objects of one rank, or of all ranks."""
    REVIVE = "revive"
    """Transfers that were held on one rank continue."""
    WAIT = "wait"
    """Time passes."""
    FAIL = "fail"
    """A step fails or is lost, often one with a load, and vLLM recovers."""
    RESTORE_REST = "restore_rest"
    """Like ``RESTORE``, but vLLM's cache keeps the first blocks of full attention. The store may
    lack these, and vLLM may lose them after the lookup."""


@attrs.frozen
class Action:
    """One action.

    Attributes:
        kind: What to do.
        number: Selects the details.
    """

    kind: ActionKind
    number: int = 0


_WEIGHTS: Final = {
    ActionKind.ADD: 12,
    ActionKind.REUSE_ID: 2,
    ActionKind.ABORT: 3,
    ActionKind.STEP: 20,
    ActionKind.SCHEDULE: 4,
    ActionKind.EXECUTE: 3,
    ActionKind.COMPLETE: 4,
    ActionKind.FORGET: 10,
    ActionKind.RESTORE: 6,
    ActionKind.RESET: 1,
    ActionKind.RESET_RUNNING: 1,
    ActionKind.LOADS: 3,
    ActionKind.STORES: 3,
    ActionKind.LOOKUPS: 2,
    ActionKind.EVICTIONS: 1,
    ActionKind.EVICT: 2,
    ActionKind.REVIVE: 2,
    ActionKind.WAIT: 3,
}
_WAITS_S: Final = (0.005, 0.03, 0.06, 0.45, 1.0)
_FAMILIES: Final = 2
_CROWD: Final = 3
_CROWD_TOKENS: Final = 44
"""The length of the longest prompt that ``_prompt`` draws for the models of ``sim_model``."""
_NUMBERS: Final = 1 << 20
_REST_STEPS: Final = 12
_LOAD_STEPS: Final = 8
_QUESTION: Final = 8
_TURN_TOKENS: Final = 4
"""A question and the longest answer to it."""


def random_actions(source: random.Random, count: int) -> list[Action]:
    """Draws a random scenario."""
    kinds = source.choices(list(_WEIGHTS), list(_WEIGHTS.values()), k=count)
    return [Action(kind, source.randrange(_NUMBERS)) for kind in kinds]


def with_failed_steps(source: random.Random, scenario: Sequence[Action]) -> list[Action]:
    """Puts failed steps into half of all scenarios."""
    actions = list(scenario)
    for _ in range(source.choice((0, 0, 1, 3))):
        failure = Action(ActionKind.FAIL, source.randrange(_NUMBERS))
        actions.insert(source.randint(0, len(actions)), failure)
    return actions


def with_partial_restores(source: random.Random, scenario: Sequence[Action]) -> list[Action]:
    """Lets about half of a scenario's restores find attention blocks in vLLM's cache."""
    return [
        Action(ActionKind.RESTORE_REST, source.randrange(_NUMBERS))
        if action.kind is ActionKind.RESTORE and source.random() < 0.5
        else action
        for action in scenario
    ]


def apply(engine: SimEngine, action: Action) -> None:
    """Performs an action, or nothing if it is impossible in the present state."""
    if not engine.stopped:
        _ACTIONS[action.kind](engine, action.number)


# ---------------------------------------------------------------- clients


def _prompt(model: SimModel, number: int) -> tuple[list[int], int]:
    """Returns a prompt that shares its beginning with others, and the length of its answer.

    Prompts end just before, at or just after the end of a hash unit, where off-by-one errors show.
    """
    number, family = divmod(number, _FAMILIES)
    number, units = divmod(number, model.prompt_tokens // model.prompt_unit)
    number, offset = divmod(number, 3)
    length = max(1, (units + 1) * model.prompt_unit + offset - 1)
    number, answer = divmod(number, 10)
    _, fork = divmod(number, 6)
    prompt = [family * 100 + place for place in range(length)]
    if fork == 0:
        # Differs from the rest of its family from the last quarter on.
        prompt[length * 3 // 4] += 50
    return prompt, 1 + answer


def _add(engine: SimEngine, number: int) -> None:
    prompt, answer = _prompt(engine.world.model, number)
    engine.add(prompt, answer)
    if number % 5 == 0:
        # A second prompt that differs only in its last token.
        engine.add([*prompt[:-1], 7], answer)


def _reuse_id(engine: SimEngine, number: int) -> None:
    over = [one for one in engine.requests if one.finished and engine.may_add(one.request_id)]
    if over:
        prompt, answer = _prompt(engine.world.model, number)
        engine.add(prompt, answer, request_id=over[-1 - number % len(over)].request_id)


def _abort(engine: SimEngine, number: int) -> None:
    live = engine.live()
    if live:
        engine.abort(live[number % len(live)].request_id)


# ---------------------------------------------------------------- the engine


def _step(engine: SimEngine, number: int) -> None:
    _step_while(engine, 1 + number % 4, engine.has_work)


def _schedule(engine: SimEngine, _: int) -> None:
    if engine.may_schedule():
        engine.schedule()


def _execute(engine: SimEngine, number: int) -> None:
    engine.execute(number % engine.options.pp_size)


def _complete(engine: SimEngine, _: int) -> None:
    if engine.pending:
        engine.complete()


def _forget(engine: SimEngine, number: int) -> None:
    if not engine.options.lazy_offload or number % 8 == 0:
        engine.forget()
        return
    # With lazy offload, umbp stores blocks only when other requests are about to reuse them.
    for crowd in range(_CROWD):
        begin = number + 29 * crowd
        engine.add([300 + (begin + place * (crowd + 1)) % 197 for place in range(_CROWD_TOKENS)], 1)


def _restore_rest(engine: SimEngine, number: int) -> None:
    number, quarters = divmod(number, 4)
    number, loss = divmod(number, 4)

    def forget(last: SimRequest) -> None:
        hashes = last.source.block_hashes
        kept = set(hashes[: -(-len(hashes) * (quarters + 1) // 4)])
        engine.forget(kept.__contains__)
        if loss > 1:
            engine.forget_stored_attention(kept)

    def after_lookup() -> None:
        if loss == 3:
            _step_while(engine, 1, engine.has_work)
            engine.forget()

    _restore(engine, number, forget, after_lookup)


def _restore(
    engine: SimEngine,
    number: int,
    forget: Callable[[SimRequest], None] | None = None,
    after_add: Callable[[], None] | None = None,
) -> None:
    over = [one for one in engine.requests if one.finished]
    if not over:
        return
    _step_while(engine, _REST_STEPS, engine.has_work)
    number, what = divmod(number, 8)
    if what == 5:
        _loads(engine, number)
    number, which = divmod(number, len(over))
    if forget is None:
        engine.forget()
    else:
        forget(over[-1 - which])
    prompt = _next_turn(engine, over[-1 - which]) if number % 2 else None
    request = engine.add(prompt or over[-1 - which].source.prompt_token_ids, 1 + number % 3)
    if after_add is not None:
        after_add()
    if what < 2:
        # Resets the store while the load can still fail.
        _step_while(engine, 2, engine.has_work)
        engine.checked_reset(running=what == 1)
    _step_while(engine, _LOAD_STEPS, lambda: not (engine.loads_arriving or request.finished))
    if what in (2, 3):
        engine.abort(request.request_id)
    elif what == 4:
        engine.checked_reset(running=True)


def _next_turn(engine: SimEngine, last: SimRequest) -> list[int] | None:
    """Returns the next prompt of a conversation; None if it would be too long."""
    said = last.prompt_tokens + last.received
    if said + _TURN_TOKENS > engine.options.max_tokens:
        return None
    return [*(last.text.token(place) for place in range(said)), _QUESTION]


def _step_while(engine: SimEngine, count: int, condition: Callable[[], bool]) -> None:
    for _ in range(count):
        if engine.stopped or not engine.has_work() or not condition():
            return
        engine.step()


def _reset(engine: SimEngine, number: int) -> None:
    if number % 3 == 1:
        # The last answer has just arrived, so its stores are still open.
        _step_while(engine, _REST_STEPS, lambda: bool(engine.live()))
    engine.checked_reset(connector=number % 4 != 3)


def _reset_running(engine: SimEngine, number: int) -> None:
    engine.checked_reset(running=True, connector=number % 4 != 3)


def _fail(engine: SimEngine, number: int) -> None:
    number, cause = divmod(number, 3)
    number, steps = divmod(number, 4)
    number, traits = divmod(number, 8)
    over = [one for one in engine.requests if one.finished]
    if cause == 1 and over:
        _step_while(engine, _REST_STEPS, engine.has_work)
        engine.forget()
        engine.add(over[number % len(over)].source.prompt_token_ids, 2)
    elif cause:
        _add(engine, number)
    _step_while(engine, steps, engine.has_work)
    while engine.may_schedule():
        engine.schedule()
    if number % 4 == 1:
        _abort(engine, number // 4)  # The step hangs before it fails, and a client gives up.
    failure = StepFailure(
        heard_ranks=engine.options.rank_count if traits & 1 else number % engine.options.rank_count,
        keeps_answers=bool(traits & 2),
        recomputes=bool(traits & 4),
    )
    engine.fail(failure)


# ---------------------------------------------------------------- the world


def _faults(number: int) -> Sequence[TransferFault]:
    kinds = list(TransferFault)
    number, index = divmod(number, len(kinds))
    # The fault hits every transfer, or about every third.
    return (kinds[index],) if number % 2 else (kinds[index], TransferFault.NONE, TransferFault.NONE)


def _loads(engine: SimEngine, number: int) -> None:
    faults = engine.world.faults
    faults.plan = attrs.evolve(faults.plan, loads=_faults(number))


def _stores(engine: SimEngine, number: int) -> None:
    faults = engine.world.faults
    faults.plan = attrs.evolve(faults.plan, stores=_faults(number))


def _lookups(engine: SimEngine, number: int) -> None:
    faults = engine.world.faults
    kinds = list(LookupFault)
    faults.plan = attrs.evolve(faults.plan, lookups=(kinds[number % len(kinds)], LookupFault.NONE))


def _evictions(engine: SimEngine, number: int) -> None:
    faults = engine.world.faults
    faults.plan = attrs.evolve(faults.plan, evict_percent=(0, 30, 100)[number % 3])


def _evict(engine: SimEngine, number: int) -> None:
    stores = engine.world.stores
    number, which = divmod(number, len(stores) + 1)
    for store in stores if which == len(stores) else [stores[which]]:
        store.evict_oldest(1 + number % 16)


def _revive(engine: SimEngine, number: int) -> None:
    pools = engine.site.pools
    pools[number % len(pools)].revive()


def _wait(engine: SimEngine, number: int) -> None:
    engine.world.clock.advance(_WAITS_S[number % len(_WAITS_S)])


_ACTIONS: Final[dict[ActionKind, Callable[[SimEngine, int], None]]] = {
    ActionKind.ADD: _add,
    ActionKind.REUSE_ID: _reuse_id,
    ActionKind.ABORT: _abort,
    ActionKind.STEP: _step,
    ActionKind.SCHEDULE: _schedule,
    ActionKind.EXECUTE: _execute,
    ActionKind.COMPLETE: _complete,
    ActionKind.FORGET: _forget,
    ActionKind.RESTORE: _restore,
    ActionKind.RESTORE_REST: _restore_rest,
    ActionKind.RESET: _reset,
    ActionKind.RESET_RUNNING: _reset_running,
    ActionKind.LOADS: _loads,
    ActionKind.STORES: _stores,
    ActionKind.LOOKUPS: _lookups,
    ActionKind.EVICTIONS: _evictions,
    ActionKind.EVICT: _evict,
    ActionKind.REVIVE: _revive,
    ActionKind.WAIT: _wait,
    ActionKind.FAIL: _fail,
}
