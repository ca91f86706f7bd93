# SPDX-License-Identifier: Apache-2.0
"""umbp stores and keeps the answers that come back, on vLLM's scheduler with the real pool."""

import contextlib
import random
from unittest import mock

import managers
import pytest
from agent_waves import PAGE_BYTES
from waiting import until

from umbp.fsm import LeaseState
from umbp.keys import PREFIX_BYTES
from umbp.sim.engine import SimEngine
from umbp.sim.models import EngineOptions, ModelKind, sim_model
from umbp.sim.releases import vllm_is_before
from umbp.sim.site import SimWorld

pytestmark = [pytest.mark.slow, pytest.mark.usefixtures("quiet_simulation")]

QUESTION, ANSWER = 8, 24
"""Tokens. Both are whole blocks in all kinds of models."""


@pytest.fixture
def start(tmp_path_factory):
    with contextlib.ExitStack() as stack:

        def start(kind=ModelKind.DENSE, blocks=400, **pool):
            pool = {"total_capacity_bytes": 1 << 24, **pool}
            options = EngineOptions(
                kind=kind,
                num_blocks=blocks,
                max_tokens=192,
                step_tokens=256,
                save_decode_cache=True,
                lookup_timeout_ms=30_000,
                timeout_ms=30_000,
                real_pool=(("socket_dir", str(tmp_path_factory.mktemp("s"))), *pool.items()),
            )
            return stack.enter_context(contextlib.closing(SimEngine(SimWorld(sim_model(options)))))

        yield start


class Users:
    """Conversations whose prompts end one token after a block."""

    def __init__(self, engine, count, seed=0):
        self.engine, self.random = engine, random.Random(seed)
        self.prompts = [self.words(2 * QUESTION + 1) for _ in range(count)]
        self.answers = []

    def words(self, count):
        return self.random.choices(range(3, 500), k=count)

    def ask(self, answer=ANSWER):
        """Returns how many tokens the pool has restored for each prompt, on average."""
        before = self.engine.counters()["tokens_restored"]
        requests = [self.engine.add(prompt, answer) for prompt in self.prompts]
        self.engine.drain()
        self.answers = [list(one.source.output_token_ids) for one in requests]
        return (self.engine.counters()["tokens_restored"] - before) / len(requests)

    def go_on(self, *, continues, is_evicted=True, answer=ANSWER):
        """Takes a turn. Returns how many tokens of the last turn the pool has not restored."""
        for prompt, said in zip(self.prompts, self.answers, strict=True):
            prompt.extend(said * continues + self.words(QUESTION))
        if is_evicted:
            self.engine.forget()
        return len(self.prompts[0]) - QUESTION - 1 - self.ask(answer)


def taught(engine):
    """Returns chats that have dropped enough answers."""
    chats = Users(engine, 8)
    chats.ask()
    assert chats.go_on(continues=False) == 0
    return chats


def has_all_sent(engine):
    """Returns whether the pool's thread has done the stores that the worker has got."""
    side = engine.workers.connectors[0].worker_side
    held = {key[PREFIX_BYTES:] for key in managers.held_keys(side._pool._manager)}
    leases = engine.connector.scheduler_side.core.leases.values()
    sent = (one for one in leases if one.state is LeaseState.IN_FLIGHT)
    return all(held.issuperset(part.block_hashes) for one in sent for part in one.parts)


def stored_bytes(engine):
    return engine.counters()["bytes_stored"]


@pytest.mark.parametrize("kind", [ModelKind.DENSE, ModelKind.WINDOW, ModelKind.HYBRID])
def test_agents_keep_their_answers_beside_chats_that_store_none(start, kind):
    engine = start(kind)
    chats, agents = taught(engine), Users(engine, 2, seed=1)
    agents.ask()
    for _ in range(2):
        lost = agents.go_on(continues=True)
        # These releases keep no recurrent state of an answer.
        assert lost == (ANSWER if kind is ModelKind.HYBRID and vllm_is_before(0, 35) else 0)
    sizes = []
    for answer in (1, ANSWER):
        before = stored_bytes(engine)
        assert chats.go_on(continues=False, answer=answer) == 0
        sizes.append(stored_bytes(engine) - before)
    assert sizes[0] == sizes[1] > 0


@pytest.mark.parametrize("is_evicted", [True, False])
def test_chats_that_begin_to_continue_lose_one_answer_at_most(start, is_evicted):
    engine = start()
    chats = taught(engine)
    chats.go_on(continues=False)
    lost = chats.go_on(continues=True, is_evicted=is_evicted)
    assert lost == ANSWER or not is_evicted
    assert chats.go_on(continues=True) == 0


def test_a_disk_gets_no_answers_that_never_come_back(start, tmp_path):
    engine = start(disk_path=str(tmp_path), disk_capacity_bytes=1 << 26)
    chats, manager = taught(engine), engine.workers.connectors[0].worker_side._pool._manager

    def written():
        until(lambda: all(manager.tier.contains(managers.held_keys(manager.host))))
        return len(managers.held_keys(manager.host))

    before = written()
    chats.go_on(continues=False)
    assert written() - before == 8 * QUESTION // engine.world.model.block_tokens


@pytest.mark.parametrize("kind", [ModelKind.DENSE, ModelKind.HYBRID])
def test_an_answer_that_the_next_turn_lacks_goes_first(start, kind):
    engine = start(kind)
    older, chat = Users(engine, 1, seed=1), Users(engine, 1)
    manager = engine.workers.connectors[0].worker_side._pool._manager
    older.ask()
    chat.ask()
    hashes = engine.requests[-1].source.block_hashes
    late = hashes[len(chat.prompts[0]) // engine.world.model.hash_tokens :]
    answer = [key for key in managers.held_keys(manager) if key[PREFIX_BYTES:] in late]
    chat.go_on(continues=False)
    first = list(manager._policy.victims())[: len(answer)]
    assert answer
    assert set(first) == set(manager._index.find(answer))


def ask_about_documents(engine, rounds, answer):
    """Returns the share of 24 documents that the pool has restored in each round."""
    users, shares = Users(engine, 0), []
    documents = [users.words(8 * QUESTION) for _ in range(24)]
    for _ in range(rounds):
        restored = 0
        for document in documents:
            users.prompts = [document + users.words(1)]
            restored += users.ask(answer)
        shares.append(restored / sum(map(len, documents)))
    return shares


@pytest.mark.parametrize("kind", [ModelKind.DENSE, ModelKind.HYBRID])
@pytest.mark.parametrize(
    ("policy", "first_whole_round"), [({}, 1), ({"eviction_policy": "lru"}, 3)]
)
def test_answers_that_nobody_brings_back_evict_no_document(
    start, monkeypatch, kind, policy, first_whole_round
):
    # A simulated worker's pages are larger than those that its model declares.
    monkeypatch.setattr("umbp.connector.setup._block_bytes", lambda *_: PAGE_BYTES)
    plain = start(kind, blocks=100)
    ask_about_documents(plain, 1, answer=1)
    engine = start(kind, blocks=100, total_capacity_bytes=int(1.2 * stored_bytes(plain)), **policy)
    assert min(ask_about_documents(engine, 4, ANSWER)[first_whole_round:]) == 1


def test_an_answer_that_was_given_up_stays_while_the_pool_has_room(start, monkeypatch):
    monkeypatch.setattr("umbp.connector.setup._block_bytes", lambda *_: PAGE_BYTES)
    engine = start(total_capacity_bytes=256 * PAGE_BYTES)
    chats = Users(engine, 20)
    chats.ask()
    manager = engine.workers.connectors[0].worker_side._pool._manager
    assert manager._policy.is_spare(next(manager._policy.victims()))
    chats.prompts, chats.answers = chats.prompts[:4], chats.answers[:4]
    assert chats.go_on(continues=True) == 0


def test_an_engine_that_preempts_stores_answers_without_next_turns(start, monkeypatch):
    monkeypatch.setattr("umbp.answers._LATELY", 16)
    for blocks, stores_answers in ((400, False), (30, True)):
        engine = start(blocks=blocks)
        Users(engine, 16).ask()
        before = stored_bytes(engine)
        Users(engine, 1, seed=1).ask(answer=1)
        prompt_bytes = stored_bytes(engine) - before
        Users(engine, 1, seed=2).ask()
        assert (stored_bytes(engine) - before > 2 * prompt_bytes) == stores_answers


def test_a_preempted_request_computes_its_answer_again_only_once(start, monkeypatch):
    monkeypatch.setattr("umbp.connector.scheduler.stores._BATCH_TOKENS", 8)
    engine = start()
    chats = taught(engine)
    request = engine.add(chats.prompts[0] + chats.words(QUESTION), 60)
    for received in (24, 48):
        while request.received < received or engine.pending:
            engine.step()
        until(lambda: has_all_sent(engine))
        before = engine.counters()["tokens_restored"]
        assert engine.reset(running=True, connector=False)
    engine.drain()
    assert engine.counters()["tokens_restored"] - before == request.prompt_tokens - 1 + 24


def _limited(engine, prompt, **limit):
    engine.add(prompt, 1, sampling={"extra_args": {"kv_transfer_params": limit}})


def _store_a_part(engine, prompt):
    _limited(engine, prompt, max_offload_tokens=8)


def _abort_in_the_prompt(engine, prompt):
    with mock.patch.object(engine.scheduler, "max_num_scheduled_tokens", 8):
        request = engine.add(prompt, 1)
        until(engine.step)
        engine.abort(request.request_id)


def _load_a_part(engine, prompt):
    _limited(engine, prompt, max_load_tokens=8)


def _read_no_cache(engine, prompt):
    engine.add(prompt, 1, sampling={"prompt_logprobs": 1})


def _ask(engine, prompt):
    engine.add(prompt, 1)


def _lose_and_ask(engine, prompt):
    manager = engine.workers.connectors[0].worker_side._pool._manager
    managers.evict(manager, managers.held_keys(manager))
    _ask(engine, prompt)


@pytest.mark.parametrize(
    ("first", "again", "lost"),
    [
        (_store_a_part, _ask, 0),
        (_abort_in_the_prompt, _ask, 0),
        (_ask, _load_a_part, 0),
        (_ask, _read_no_cache, 0),
        (_ask, _lose_and_ask, ANSWER),
    ],
)
def test_a_miss_that_a_client_has_caused_does_not_make_the_pool_short(start, first, again, lost):
    engine = start()
    Users(engine, 8).ask()
    agent = Users(engine, 1, seed=1)
    prompt = agent.words(81)
    for ask in (first, again):
        ask(engine, prompt)
        engine.drain()
        engine.forget()
        prompt = prompt + agent.words(QUESTION)
    agent.ask()
    assert agent.go_on(continues=True) == lost
