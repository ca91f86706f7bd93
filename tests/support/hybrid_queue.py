# SPDX-License-Identifier: Apache-2.0
"""Chats of a hybrid that queue for vLLM's scheduler, with hits inside blocks and the real pool."""

import contextlib
import functools
import random
from unittest import mock

import attrs
import numpy as np
from agent_waves import Machine, SlowStores

from lab.sim import models
from lab.sim.engine import SimEngine
from lab.sim.memory import PAGE_BYTES
from lab.sim.models import EngineOptions, ModelKind
from lab.sim.site import SimWorld
from umbp.connector import connector, setup
from umbp.connector.metadata import PlanPart

BLOCK_TOKENS = 32
"""Each token has a hash, so a block has about as many as in Qwen3.5 with a unit of 16."""

_PATIENCE_MS = 60_000
_STEP_S = 0.02
_STEPS_MAX = 5000


@attrs.frozen(kw_only=True)
class Chats:
    """Each chat sends its next turn at once. A turn of a stranger follows some of the turns."""

    count: int = 12
    turns: int = 4
    shared_tokens: int = 0
    first_tokens: tuple[int, int] = (300, 400)
    answer_tokens: tuple[int, int] = (2, 50)
    stranger_share: float = 0.5
    seed: int = 0


@attrs.frozen
class Outcome:
    """The tokens computed for later turns, their prompts' tokens, and the keys of each renewal.

    ``left_out`` has the request of each renewal that lacked an object which its hit needed then.
    """

    computed: int
    prompts: int
    renewed: list[int]
    left_out: list[str]


def open_engine(pool_blocks, folder, policy, **changes):
    pool = {"total_capacity_bytes": pool_blocks * PAGE_BYTES, "eviction_policy": policy}
    fields = {"num_blocks": 48, "max_tokens": 1024, "step_tokens": 128, "max_requests": 1}
    options = EngineOptions(
        kind=ModelKind.HYBRID,
        match_unit=1,
        save_decode_cache=True,
        lookup_timeout_ms=_PATIENCE_MS,
        timeout_ms=_PATIENCE_MS,
        real_pool=(*pool.items(), ("socket_dir", str(folder))),
        **(fields | changes),
    )
    with mock.patch.object(models, "_HYBRID_BLOCK", BLOCK_TOKENS):
        world = SimWorld(models.sim_model.__wrapped__(options))
    return steady_engine(world)


def steady_engine(world):
    """Returns an engine on simulated time whose steps wait for their copies, so runs are equal."""
    open_side = functools.partial(setup.open_scheduler_side, clock=world.clock.now)
    with (
        mock.patch.object(connector, "open_scheduler_side", open_side),
        mock.patch.object(setup, "_block_bytes", return_value=PAGE_BYTES),
    ):
        engine = SimEngine(world)
    SlowStores(engine.workers.connectors[0], Machine(block_s=0), lambda: 0)
    return engine


def play(chats, pool_blocks, folder, policy, **changes):
    chances = [random.Random(f"{chats.seed} {at}") for at in range(chats.count + 1)]
    shared = _words(chances.pop(), chats.shared_tokens)
    running, computed, prompts, renewed, left_out = {}, 0, 0, [], []
    with contextlib.closing(open_engine(pool_blocks, folder, policy, **changes)) as engine:

        def send(chance, prompt, turn):
            request = engine.add(prompt, chance.randint(*chats.answer_tokens))
            running[request.request_id] = request, chance, turn
            if chance.random() < chats.stranger_share:
                engine.add(_words(chance, chance.randint(*chats.first_tokens)), 1)

        for chance in chances:
            send(chance, shared + _words(chance, chance.randint(*chats.first_tokens)), 0)
        while engine.has_work():
            assert engine.steps < _STEPS_MAX, "the chats do not end"
            while engine.may_schedule():
                batch = engine.schedule()
                for plan in batch.metadata.refreshes:
                    if plan.is_renewal:
                        renewed.append(sum(len(range(*bounds)) for _, *bounds in plan.ranges))
                        left_out += [plan.request_id] * _leaves_out(engine, plan)
                for one in batch.work:
                    request, _, turn = running.get(one.request_id, (None, None, 0))
                    if turn:
                        computed += max(0, min(one.end, request.prompt_tokens) - one.begin)
                if not batch.work:
                    break
            if engine.pending:
                engine.complete()
            engine.world.clock.advance(_STEP_S)
            for name, (request, chance, turn) in list(running.items()):
                if request.finished:
                    del running[name]
                    prompts += request.prompt_tokens * bool(turn)
                    if turn + 1 < chats.turns:
                        more = _words(chance, chance.randint(3, 60))
                        send(chance, [*request.source.all_token_ids, *more], turn + 1)
    return Outcome(computed, prompts, renewed, left_out)


def _leaves_out(engine, plan):
    """Lets vLLM's rules find the hit in the pool as it is now, and looks for its objects."""
    rules = engine.connector.scheduler_side._rules
    worker = engine.workers.connectors[0].worker_side._refresher
    hashes = engine.scheduler.requests[plan.request_id].block_hashes

    def keys(group_index, hashes):
        return worker._make_keys(engine.epoch, PlanPart(group_index, 32, b"".join(hashes), b""))

    present = [
        np.array(worker._pool.contains(keys(part.group_index, part.hashes)), dtype=bool)
        for part in rules.ask(hashes, 0)
    ]
    limits = {"limit_tokens": len(hashes) - 1, "request_tokens": len(hashes)}
    hit = rules.hit(present, hashes, local_tokens=0, **limits)
    named = set(worker._in_prompt_order(plan, engine.epoch)[0])
    return any(not named.issuperset(keys(one.group_index, one.hashes)) for one in hit.objects(0))


def _words(chance, count):
    return chance.choices(range(3, 500), k=count)
