# SPDX-License-Identifier: Apache-2.0
"""Holds follow the order in which vLLM starts requests, on its scheduler and with the real pool."""

import contextlib
import random
from collections import Counter
from unittest import mock

import pytest
from hybrid_queue import steady_engine

from lab.sim.memory import PAGE_BYTES
from lab.sim.models import EngineOptions, sim_model
from lab.sim.site import SimWorld
from umbp.retention.hold_queue import HoldQueue

pytestmark = pytest.mark.slow

PROMPT_TOKENS, ADDED_TOKENS = 160, 4
POLICIES = pytest.mark.parametrize("policy", ["prefix", "lru"])


class Conversations:
    """The GPU holds two and a half prompts. A conversation is a kind and a number."""

    def __init__(self, engine):
        self.engine, self.computed, self.on_end = engine, Counter(), lambda name, turn: None
        self._prompts, self._turns, self._open = {}, Counter(), {}

    def send(self, name, priority):
        chance, prompt = random.Random(f"{name} {self._turns[name]}"), self._prompts.get(name, [])
        prompt = prompt + chance.choices(range(3, 500), k=ADDED_TOKENS if prompt else PROMPT_TOKENS)
        request = self.engine.add(prompt, 2, priority=priority)
        self._open[request.request_id] = request, name

    def run(self):
        engine = self.engine
        while engine.has_work():
            for one in engine.schedule().work:
                request, name = self._open.get(one.request_id, (None, None))
                if self._turns[name]:
                    self.computed[name[0]] += max(
                        0, min(one.end, request.prompt_tokens) - one.begin
                    )
            engine.complete()
            engine.world.clock.advance(0.05)
            for request, name in [one for one in self._open.values() if one[0].finished]:
                del self._open[request.request_id]
                self._prompts[name] = list(request.source.all_token_ids)
                self._turns[name] += 1
                self.on_end(name, self._turns[name])


@contextlib.contextmanager
def conversations(folder, policy, pool_prompts, *, has_priorities=True):
    block_tokens = sim_model(EngineOptions()).block_tokens
    blocks = (PROMPT_TOKENS + 8 * ADDED_TOKENS) // block_tokens
    pool = {"total_capacity_bytes": pool_prompts * blocks * PAGE_BYTES, "eviction_policy": policy}
    options = EngineOptions(
        num_blocks=round(2.5 * blocks),
        max_tokens=320,
        step_tokens=128,
        max_requests=1,
        has_priorities=has_priorities,
        match_unit=None,
        lookup_timeout_ms=60_000,
        timeout_ms=60_000,
        real_pool=(*pool.items(), ("socket_dir", str(folder))),
    )
    with contextlib.closing(steady_engine(SimWorld(sim_model(options)))) as engine:
        yield Conversations(engine)


def without_holds():
    return mock.patch.object(HoldQueue, "wanted", return_value={})


def chats_beside_jobs(folder, policy, job_priority, chat_priority):
    """Six chats take turns, two at a time, while twelve jobs that fill the pool wait."""
    with conversations(folder, policy, pool_prompts=12) as all_:
        for number in range(12):
            all_.send(("job", number), job_priority(0))
        all_.run()
        turns = [("chat", number % 6) for number in range(36)]

        def send_chat(*_):
            if turns:
                all_.send(turns.pop(0), chat_priority(36 - len(turns)))

        all_.on_end = send_chat
        for number in range(12):
            all_.send(("job", number), job_priority(1))
        send_chat()
        send_chat()
        all_.run()
        return all_.computed["chat"]


@POLICIES
@pytest.mark.parametrize("first", [10, 0])
def test_a_backlog_takes_no_hit_from_urgent_chats(tmp_path, policy, first):
    computed = chats_beside_jobs(tmp_path, policy, lambda turn: 10 if turn else first, lambda _: 0)
    assert computed <= 30 * 3 * ADDED_TOKENS


@POLICIES
def test_a_backlog_with_late_deadlines_loses_its_holds_once_it_is_passed(tmp_path, policy):
    computed = chats_beside_jobs(tmp_path, policy, lambda now: 1000 + now, lambda now: 2 + now)
    assert computed <= 30 * 3 * ADDED_TOKENS + 2 * PROMPT_TOKENS


def agents(folder, policy, priority_of, **options):
    """Twelve agents never pause, and the pool holds eight."""
    with conversations(folder, policy, pool_prompts=8, **options) as all_:
        sent = []

        def send(name, turn):
            if turn < 6:
                sent.append(name)
                all_.send(name, priority_of(len(sent)))

        all_.on_end = send
        for number in range(12):
            send(("agent", number), 0)
        all_.run()
        return all_.computed["agent"]


@POLICIES
@pytest.mark.parametrize("slack", [0, 4, 8])
def test_a_queue_with_deadlines_keeps_the_gain_of_holds(tmp_path, policy, slack):
    def deadline(now):
        return 100 * now + random.Random(now).randint(0, 100 * slack)

    in_order = agents(tmp_path, policy, lambda _: 0)
    with without_holds():
        unheld = agents(tmp_path, policy, deadline)
    assert unheld - agents(tmp_path, policy, deadline) >= 0.8 * (unheld - in_order) > in_order


@POLICIES
def test_priorities_change_nothing_without_their_policy(tmp_path, policy):
    computed = agents(tmp_path, policy, lambda now: now % 3, has_priorities=False)
    assert computed == agents(tmp_path, policy, lambda _: 0, has_priorities=False)


def test_the_pool_keeps_the_prompts_that_start_first_though_they_came_last(tmp_path):
    """Eight waiting prompts fill the pool, and a new one that starts before them needs room."""
    with conversations(tmp_path, "prefix", pool_prompts=7) as all_:
        names = [("early" if number < 5 else "late", number) for number in range(8)]
        for name in names:
            all_.send(name, 0)
        all_.run()
        all_.engine.add([5], 30)
        for name in names:
            all_.send(name, 3 if name[0] == "early" else 2)
            all_.engine.schedule()
            all_.engine.complete()
        all_.send(("new", 0), 1)
        all_.run()
        assert all_.computed["late"] <= 3 * 2 * ADDED_TOKENS < all_.computed["early"] / 3


def test_an_urgent_prompt_lasts_as_long_as_with_lru_whatever_the_others_teach(tmp_path):
    """First prompts of jobs never come back, and their long conversations come back late."""
    with conversations(tmp_path, "prefix", pool_prompts=12) as all_:

        def serve(name, priority):
            all_.send(name, priority)
            all_.run()

        for number in range(160):
            serve(("long", number % 10 + number // 100 * 10), 10)
            serve(("once", number), 10)
            if number >= 140 and number % 5 in (0, 3):
                serve(("chat", number // 5), 0)
        assert all_.computed["chat"] <= 4 * 2 * ADDED_TOKENS


@POLICIES
@pytest.mark.parametrize("comes_back", [False, True])
def test_a_monitor_leaves_a_queue_its_holds(tmp_path, policy, comes_back):
    def with_monitor(priority):
        with conversations(tmp_path, policy, pool_prompts=8) as all_:
            ended = []

            def send(name, turn):
                ended.append(name)
                if len(ended) % 10 == 0:
                    chance = random.Random(0 if comes_back else len(ended))
                    all_.engine.add(chance.choices(range(3, 500), k=6), 1, priority=priority)
                if turn < 6:
                    all_.send(name, 0)

            all_.on_end = send
            for number in range(12):
                all_.send(("agent", number), 0)
            all_.run()
            return all_.computed["agent"]

    assert with_monitor(-1) <= 1.15 * with_monitor(0)
