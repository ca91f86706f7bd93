# SPDX-License-Identifier: Apache-2.0
"""Performs the actions of a scenario. ``scenario.ActionKind`` says what each does."""

import random
import time
from collections.abc import Callable, Sequence
from typing import Final

import sim_resets
from sim_resets import forget_stored_attention

from lab.sim.faults import LOOKUPS, TRANSFERS, LookupFault, StepFailure, TransferFault
from lab.sim.memory import OracleError
from lab.sim.requests import SimRequest
from soak.clients import EndlessClients, adapter_of, new_prompt, next_turn, send
from soak.engine import ScenarioEngine
from soak.scenario import Action, ActionKind, Feature, may_restore, may_transfer
from soak.stores import Store, has_store
from umbp.backends.cache.store.epochs import POLL_S
from umbp.connector.scheduler.lookups import OPEN_MAX

_WAITS_S: Final = (0.005, 0.03, 0.06, 0.45, 1.0)
_LONG_WAIT_S: Final = 4000.0
_GPU_PAUSES: Final = (0.8, 1.2, 1.9, 5.8, 18.2)
"""In units of ``timeout_ms``. With its default, these are 24 to 545 s, as logged on AMD's GPUs."""
_CROWD: Final = 3
_FLOOD: Final = OPEN_MAX + 32
"""More requests than may have an open lookup."""
_REST_STEPS: Final = 12
_LOAD_STEPS: Final = 8
_SQUEEZED_BLOCKS: Final = 8
_ROUND_TRIPS: Final = 8
"""A second connector may take a hit."""
_ROUND_TRIP_STEPS: Final = 300
_TRANSFER_FAULTS: Final = {
    fault: Feature(name) for name, fault in TRANSFERS.items() if fault is not TransferFault.NONE
}
_LOOKUP_FAULTS: Final = {
    fault: Feature(f"lookup_{name}")
    for name, fault in LOOKUPS.items()
    if fault is not LookupFault.NONE
}

NEEDS: Final = {
    ActionKind.BURST: {Feature.BURSTS},
    ActionKind.TRICKLE: {Feature.TRICKLES},
    ActionKind.CLIENTS: {Feature.ENDLESS_CLIENTS},
    ActionKind.REUSE_ID: {Feature.REUSED_IDS},
    ActionKind.ABORT: {Feature.ABORTS},
    ActionKind.SCHEDULE: {Feature.SPLIT_STEPS},
    ActionKind.EXECUTE: {Feature.SPLIT_STEPS},
    ActionKind.COMPLETE: {Feature.SPLIT_STEPS},
    ActionKind.RESTORE_REST: {Feature.PARTIAL_RESTORES},
    ActionKind.RESET: {Feature.RESETS},
    ActionKind.RESET_RUNNING: {Feature.RESETS},
    ActionKind.LOADS: set(_TRANSFER_FAULTS.values()),
    ActionKind.STORES: set(_TRANSFER_FAULTS.values()),
    ActionKind.LOOKUPS: set(_LOOKUP_FAULTS.values()),
    ActionKind.EVICTIONS: {Feature.EVICTIONS},
    ActionKind.EVICT: {Feature.EVICTIONS},
    ActionKind.REVIVE: {Feature.HELD, Feature.HUNG, Feature.LEFT},
    ActionKind.SQUEEZE: {Feature.SQUEEZES},
    ActionKind.REFILL: {Feature.SQUEEZES},
    ActionKind.FAIL: {Feature.FAILED_STEPS},
    ActionKind.PAUSE_GPU: {Feature.GPU_PAUSES},
}
"""Each of these actions needs one of its features."""


def is_on(kind: ActionKind, features: frozenset[Feature]) -> bool:
    return kind not in NEEDS or not features.isdisjoint(NEEDS[kind])


def apply(engine: ScenarioEngine, action: Action) -> None:
    """Performs an action, or nothing if it is switched off or impossible in the present state."""
    if not engine.stopped and is_on(action.kind, engine.scenario.features):
        _ACTIONS[action.kind](engine, action.number)


# ---------------------------------------------------------------- clients


def _finished(engine: ScenarioEngine) -> list[SimRequest]:
    return [one for one in engine.requests if one.finished]


def _add(engine: ScenarioEngine, number: int) -> None:
    prompt, answer = new_prompt(engine, number)
    first = send(engine, prompt, answer, number)
    if number % 5 == 0:
        # A second prompt that differs only in its last token.
        send(engine, [*prompt[:-1], 7], answer, number + 1, adapter=adapter_of(first))


def _burst(engine: ScenarioEngine, number: int) -> None:
    chance, over = random.Random(number), _finished(engine)[-4:]
    count, continues, which = chance.randint(2, 6), chance.random() < 0.6, chance.randrange(12)
    if number % 32 == 0 and engine.options.lookup_async:
        for own in range(_FLOOD):
            send(engine, [300 + own] * (engine.world.model.block_tokens + 1), 1, number + own)
    for _ in range(count):
        own = chance.randrange(1 << 20)
        prompt, answer = new_prompt(engine, own)
        if over and continues:
            last = over[which % len(over)]
            prompt = [*last.source.prompt_token_ids, *range(len(prompt) // 2), own % 7]
            send(engine, prompt, answer, own, adapter=adapter_of(last))
        else:
            send(engine, prompt, answer, own)


def _trickle(engine: ScenarioEngine, number: int) -> None:
    chance, longest = random.Random(number), engine.options.max_tokens - _REST_STEPS
    _step_while(engine, 3 * _REST_STEPS)
    for index in range(chance.choice((2, 2, 3, 4))):
        length = chance.randint(1, longest // 2) if index else longest - chance.randrange(8)
        prompt = chance.choices(range(500), k=length)
        send(engine, prompt, chance.choice((1, 2, _REST_STEPS)), chance.randrange(1 << 20))
        _step_while(engine, 1)
    for _ in range(3 * engine.has(Feature.SQUEEZES)):
        _squeeze(engine, chance.randrange(1 << 20))


def _clients(engine: ScenarioEngine, number: int) -> None:
    engine.clients.append(EndlessClients(engine, number))


def _reuse_id(engine: ScenarioEngine, number: int) -> None:
    over = [one for one in _finished(engine) if engine.may_add(one.request_id)]
    if over:
        prompt, answer = new_prompt(engine, number)
        send(engine, prompt, answer, number, request_id=over[-1 - number % len(over)].request_id)


def _abort(engine: ScenarioEngine, number: int) -> None:
    live = engine.live()
    if live and engine.has(Feature.ABORTS):
        engine.abort(live[number % len(live)].request_id)


# ---------------------------------------------------------------- the engine


def _step(engine: ScenarioEngine, number: int) -> None:
    _step_while(engine, 1 + number % 4)


def _schedule(engine: ScenarioEngine, _: int) -> None:
    if engine.may_schedule():
        engine.schedule()


def _execute(engine: ScenarioEngine, number: int) -> None:
    engine.execute(number % engine.options.pp_size)


def _complete(engine: ScenarioEngine, _: int) -> None:
    if engine.pending:
        engine.complete()


def _forget(engine: ScenarioEngine, number: int) -> None:
    # With lazy offload, umbp stores blocks only when other requests are about to reuse them.
    if engine.has(Feature.FORGETTING) and (not engine.options.lazy_offload or number % 8 == 0):
        engine.forget()
    else:
        _push_out(engine, number)


def _push_out(engine: ScenarioEngine, number: int) -> None:
    for crowd in range(_CROWD):
        begin, places = number + 29 * crowd, range(engine.world.model.prompt_tokens)
        send(engine, [300 + (begin + place * (crowd + 1)) % 197 for place in places], 1, begin)


def _restore_rest(engine: ScenarioEngine, number: int) -> None:
    number, quarters = divmod(number, 4)
    number, loss = divmod(number, 4)

    def forget(last: SimRequest) -> None:
        hashes = last.source.block_hashes
        kept = set(hashes[: -(-len(hashes) * (quarters + 1) // 4)])
        engine.forget(kept.__contains__)
        if loss > 1 and engine.has(Feature.EVICTIONS):
            forget_stored_attention(engine, kept)

    def after_lookup() -> None:
        if loss == 3:
            _step_while(engine, 1)
            engine.forget()

    if engine.has(Feature.FORGETTING):
        _restore(engine, number, forget, after_lookup)


def _restore(
    engine: ScenarioEngine,
    number: int,
    forget: Callable[[SimRequest], None] | None = None,
    after_add: Callable[[], None] | None = None,
) -> None:
    if not (over := _finished(engine)):
        return
    _step_while(engine, _REST_STEPS)
    own = number
    number, what = divmod(number, 8)
    if what == 5:
        _loads(engine, number)
    number, which = divmod(number, len(over))
    last = over[-1 - which]
    if forget is not None:
        forget(last)
    elif engine.has(Feature.FORGETTING):
        engine.forget()
    prompt = next_turn(last) if number % 2 else last.source.prompt_token_ids
    request = send(engine, prompt, 1 + number % 3, own, adapter=adapter_of(last))
    if after_add is not None:
        after_add()
    if what < 2 and engine.has(Feature.RESETS):
        # Resets the store while the load can still fail.
        _step_while(engine, 2)
        checked_reset(engine, running=what == 1)
    _step_while(engine, _LOAD_STEPS, lambda: not (engine.loads_arriving or request.finished))
    if what in (2, 3) and engine.has(Feature.ABORTS):
        engine.abort(request.request_id)
    elif what == 4 and engine.has(Feature.RESETS):
        checked_reset(engine, running=True)


def _round_trip(engine: ScenarioEngine, number: int) -> None:
    chance, model, side = random.Random(number), engine.world.model, engine.connector.scheduler_side
    length = min(max(model.prompt_tokens, model.block_tokens) + 3, engine.options.max_tokens - 1)

    def serve(prompt: Sequence[int]) -> None:
        engine.add(prompt, 1)
        _step_while(engine, _ROUND_TRIP_STEPS)

    engine.keeps_kv = True
    for _ in range(_ROUND_TRIPS if may_restore(engine.options) else 1):
        serve(prompt := chance.choices(range(500), k=length))
        side.store_deferred()  # It would take long to push the prompt out.
        _step_while(engine, _ROUND_TRIP_STEPS)
        side.core.store_queue.is_limited = True
        engine.forget()
        serve(prompt)
        if engine.counters()["tokens_restored"]:
            break
    engine.keeps_kv = False


def _chat(engine: ScenarioEngine, number: int) -> None:
    chance = random.Random(number)
    _step_while(engine, _ROUND_TRIP_STEPS, lambda: not engine.clients)
    if engine.stopped or engine.has_work() or not (over := _finished(engine)):
        return
    engine.forget()
    running = engine.add([chance.randrange(500)], min(_REST_STEPS, engine.options.max_tokens - 1))
    _step_while(engine, _REST_STEPS, lambda: not running.received)
    over.sort(key=lambda one: -len(one.source.prompt_token_ids))
    for turn in range(chance.choice((1, 1, 2, 4))):
        own, last = chance.randrange(1 << 20), chance.choice(over[:6])
        if turn and chance.random() < 0.6:
            _add(engine, own)
        else:
            send(engine, last.source.prompt_token_ids, 1 + own % 3, own, adapter=adapter_of(last))
    _schedule(engine, 0)
    _step_while(engine, chance.choice((0, 0, 1, 3)))


def _step_while(
    engine: ScenarioEngine, count: int, condition: Callable[[], bool] = lambda: True
) -> None:
    for _ in range(count):
        if engine.stopped or not engine.has_work() or not condition():
            return
        engine.step()


def checked_reset(engine: ScenarioEngine, *, running: bool = False, connector: bool = True) -> None:
    if not (connector and has_store(engine.options) and Store(engine.options).refuses_writes):
        sim_resets.checked_reset(engine, running=running, connector=connector)
    elif engine.reset(running=running) and may_transfer(engine.options):
        raise OracleError("a reset reports success, although it has not reached the store")


def _reset(engine: ScenarioEngine, number: int) -> None:
    if number % 3 == 1:
        # The last answer has just arrived, so its stores are still open.
        _step_while(engine, _REST_STEPS, lambda: bool(engine.live()))
    checked_reset(engine, connector=number % 4 != 3)


def _reset_running(engine: ScenarioEngine, number: int) -> None:
    checked_reset(engine, running=True, connector=number % 4 != 3)


def _fail(engine: ScenarioEngine, number: int) -> None:
    number, cause = divmod(number, 3)
    number, steps = divmod(number, 4)
    number, traits = divmod(number, 8)
    if cause == 1 and (over := _finished(engine)):
        _step_while(engine, _REST_STEPS)
        if engine.has(Feature.FORGETTING):
            engine.forget()
        last = over[number % len(over)]
        send(engine, last.source.prompt_token_ids, 2, number, adapter=adapter_of(last))
    elif cause:
        _add(engine, number)
    _step_while(engine, steps)
    while not engine.stopped and engine.may_schedule():
        engine.schedule()
    if number % 4 == 1:
        _abort(engine, number // 4)  # The step hangs before it fails, and a client gives up.
    failure = StepFailure(
        heard_ranks=engine.options.rank_count if traits & 1 else number % engine.options.rank_count,
        keeps_results=bool(traits & 2),
        recomputes=bool(traits & 4),
    )
    engine.fail(failure)


def _refill(engine: ScenarioEngine, number: int) -> None:
    pool, chance = engine.scheduler.kv_cache_manager.block_pool, random.Random(number)
    prompt = chance.choices(range(500), k=chance.randint(1, engine.world.model.prompt_tokens))
    for limits in ({}, {"max_offload_tokens": 0}):
        _step_while(engine, _REST_STEPS)
        evicted = pool.get_new_blocks(pool.get_num_free_blocks())
        pool.free_blocks(sorted(evicted, key=lambda block: block.block_id))
        request = engine.add(prompt, 1, sampling={"extra_args": {"kv_transfer_params": limits}})
    _schedule(engine, 0)
    held = pool.get_new_blocks(max(0, pool.get_num_free_blocks() - chance.randrange(16)))
    if engine.has(Feature.ABORTS) and chance.random() < 0.7:
        engine.abort(request.request_id)
    _schedule(engine, 0)
    pool.free_blocks(held)
    if engine.has(Feature.FAILED_STEPS):
        heard_ranks = chance.choice((0, *[engine.options.rank_count] * 3))
        engine.fail(StepFailure(heard_ranks=heard_ranks, recomputes=chance.random() < 0.5))


# ---------------------------------------------------------------- the world


def _faults(engine: ScenarioEngine, number: int) -> Sequence[TransferFault]:
    number, index = divmod(number, len(TransferFault))
    fault, none = list(TransferFault)[index], TransferFault.NONE
    if _TRANSFER_FAULTS.get(fault) not in engine.scenario.features:
        return (none,)
    # The fault hits every transfer, or about every third.
    return (fault,) if number % 2 else (fault, none, none)


def _loads(engine: ScenarioEngine, number: int) -> None:
    engine.plan(loads=_faults(engine, number))


def _stores(engine: ScenarioEngine, number: int) -> None:
    engine.plan(stores=_faults(engine, number))


def _lookups(engine: ScenarioEngine, number: int) -> None:
    fault, none = list(LookupFault)[number % len(LookupFault)], LookupFault.NONE
    is_allowed = _LOOKUP_FAULTS.get(fault) in engine.scenario.features
    engine.plan(lookups=(fault, none) if is_allowed else (none,))


def _evictions(engine: ScenarioEngine, number: int) -> None:
    engine.plan(evict_percent=(0, 30, 100)[number % 3])


def _evict(engine: ScenarioEngine, number: int) -> None:
    stores = engine.world.stores
    number, which = divmod(number, len(stores) + 1)
    for store in stores if which == len(stores) else [stores[which]]:
        store.evict_oldest(1 + number % 16)


def _revive(engine: ScenarioEngine, number: int) -> None:
    if pools := engine.site.pools:
        pools[number % len(pools)].revive()


def _pause_gpu(engine: ScenarioEngine, number: int) -> None:
    chance, pools = random.Random(number), engine.site.pools
    if not (pools and engine.options.stall_limit_ms) or any(one.pause.is_on for one in pools):
        return
    if chance.random() < 0.7 and (over := _finished(engine)):
        _step_while(engine, _REST_STEPS)
        engine.forget()
        last = max(
            chance.choice((over, over[-4:])), key=lambda one: len(one.source.prompt_token_ids)
        )
        send(engine, last.source.prompt_token_ids, 2, number, adapter=adapter_of(last))
        _step_while(engine, _LOAD_STEPS, lambda: not engine.connector.scheduler_side.core.loads)
    else:
        _add(engine, number)
    _step_while(engine, chance.choice((0, 0, 1, 2)))
    timeout_s = engine.options.timeout_ms / 1000
    seconds = chance.choice(_GPU_PAUSES) * timeout_s
    for pool in chance.choice((pools, [chance.choice(pools)])):
        pool.pause.begin(seconds)
    for _ in range(chance.choice((0, 2, 3, 4))):
        _step_while(engine, 3)
        engine.world.clock.advance(0.6 * timeout_s)
        if chance.random() < 0.5:
            _add(engine, chance.randrange(1 << 20))
    if chance.random() < 0.5:
        _step_while(engine, _REST_STEPS)
        engine.world.clock.advance(seconds)


def _store_fault(engine: ScenarioEngine, number: int) -> None:
    if not has_store(engine.options):
        return
    chance, old = random.Random(number), []
    for _ in range(2 * _CROWD):
        prompt = chance.choices(range(500), k=engine.world.model.prompt_tokens)
        old.append(send(engine, prompt, 1, chance.randrange(1 << 20)))
        _step_while(engine, _ROUND_TRIP_STEPS, lambda: not old[-1].finished)
        time.sleep(POLL_S / 10)  # The store's threads run in real time.
    Store(engine.options).suffer(number)
    for last in old:
        engine.forget()
        own = chance.randrange(1 << 20)
        again = send(engine, last.source.prompt_token_ids, 2, own, adapter=adapter_of(last))
        _step_while(engine, _REST_STEPS, lambda: not again.finished)  # noqa: B023


def _squeeze(engine: ScenarioEngine, number: int) -> None:
    pool = engine.scheduler.kv_cache_manager.block_pool
    left = number % (_SQUEEZED_BLOCKS * len(engine.world.model.groups))
    held = pool.get_new_blocks(max(0, pool.get_num_free_blocks() - left))
    _step_while(engine, 1)
    pool.free_blocks(held)


def _wait(engine: ScenarioEngine, number: int) -> None:
    is_long = engine.has(Feature.LONG_PAUSES) and number % 7 == 0
    if engine.has(Feature.PAUSES) or not engine.has_work():
        engine.world.clock.advance(_LONG_WAIT_S if is_long else _WAITS_S[number % len(_WAITS_S)])


_ACTIONS: Final[dict[ActionKind, Callable[[ScenarioEngine, int], None]]] = {
    ActionKind.ADD: _add,
    ActionKind.BURST: _burst,
    ActionKind.TRICKLE: _trickle,
    ActionKind.CLIENTS: _clients,
    ActionKind.REUSE_ID: _reuse_id,
    ActionKind.ABORT: _abort,
    ActionKind.STEP: _step,
    ActionKind.SCHEDULE: _schedule,
    ActionKind.EXECUTE: _execute,
    ActionKind.COMPLETE: _complete,
    ActionKind.FORGET: _forget,
    ActionKind.RESTORE: _restore,
    ActionKind.RESTORE_REST: _restore_rest,
    ActionKind.ROUND_TRIP: _round_trip,
    ActionKind.CHAT: _chat,
    ActionKind.RESET: _reset,
    ActionKind.RESET_RUNNING: _reset_running,
    ActionKind.LOADS: _loads,
    ActionKind.STORES: _stores,
    ActionKind.LOOKUPS: _lookups,
    ActionKind.EVICTIONS: _evictions,
    ActionKind.EVICT: _evict,
    ActionKind.REVIVE: _revive,
    ActionKind.SQUEEZE: _squeeze,
    ActionKind.WAIT: _wait,
    ActionKind.REFILL: _refill,
    ActionKind.FAIL: _fail,
    ActionKind.PAUSE_GPU: _pause_gpu,
    ActionKind.STORE_FAULT: _store_fault,
}
