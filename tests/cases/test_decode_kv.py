# SPDX-License-Identifier: Apache-2.0
"""umbp stores and keeps outputs while they pay, on vLLM's scheduler with the real pool."""

import contextlib
import random
from unittest import mock

import managers
import pytest
from agent_waves import PAGE_BYTES
from waiting import until

from lab.releases import vllm_is_before
from lab.sim.engine import SimEngine
from lab.sim.models import EngineOptions, ModelKind, sim_model
from lab.sim.site import SimWorld
from umbp.fsm import LeaseState
from umbp.keys import PREFIX_BYTES
from umbp.retention.learning.ghost_caches import Horizon

pytestmark = [pytest.mark.slow, pytest.mark.usefixtures("quiet_simulation")]

QUESTION, OUTPUT = 8, 24
"""Tokens. Both are whole blocks in all kinds of models."""


@pytest.fixture
def start(tmp_path_factory, monkeypatch):
    # A simulated worker's pages are larger than those that its model declares.
    monkeypatch.setattr("umbp.connector.setup._block_bytes", lambda *_: PAGE_BYTES)
    with contextlib.ExitStack() as stack:

        def start(kind=ModelKind.DENSE, blocks=400, **pool):
            pool = {"total_capacity_bytes": 512 * PAGE_BYTES, **pool}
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
        self.outputs = []

    def words(self, count):
        return self.random.choices(range(3, 500), k=count)

    def ask(self, output=OUTPUT):
        """Returns how many tokens the pool has restored for each prompt, on average."""
        before = self.engine.counters()["tokens_restored"]
        requests = [self.engine.add(prompt, output) for prompt in self.prompts]
        self.engine.drain()
        self.outputs = [list(one.source.output_token_ids) for one in requests]
        return (self.engine.counters()["tokens_restored"] - before) / len(requests)

    def go_on(self, *, continues, is_evicted=True, output=OUTPUT):
        """Takes a turn. Returns how many tokens of the last turn the pool has not restored."""
        for prompt, said in zip(self.prompts, self.outputs, strict=True):
            prompt.extend(said * continues + self.words(QUESTION))
        if is_evicted:
            self.engine.forget()
        return len(self.prompts[0]) - QUESTION - 1 - self.ask(output)


def taught(engine):
    """Returns chats that begin after so many useless outputs that the pool takes no more."""
    for seed in range(100, 110):
        (chats := Users(engine, 8, seed)).ask(output=160)
        if engine.connector.scheduler_side.retention.policy.has_skipped_decode_kv:
            (chats := Users(engine, 8)).ask()
            return chats
    raise AssertionError("the pool still takes outputs")


def has_all_sent(engine):
    """Returns whether the pool's thread has done the stores that the worker has got."""
    side = engine.workers.connectors[0].worker_side
    held = {key[PREFIX_BYTES:] for key in managers.held_keys(side._pool._manager)}
    leases = engine.connector.scheduler_side.core.leases.values()
    sent = (one for one in leases if one.state is LeaseState.IN_FLIGHT)
    return all(held.issuperset(part.block_hashes) for one in sent for part in one.parts)


def in_lock_step(engine):
    """Lets each step wait for the pool's threads, which simulated steps outrun by chance."""
    pool, step = engine.workers.connectors[0].worker_side._pool, engine.step

    def is_at_rest():
        jobs = engine.connector.scheduler_side.core.leases
        runners = pool._runner._lanes
        is_copying = any(one.is_open(job_id) for one in runners for job_id in jobs)
        return not is_copying and pool._upkeep._last_task() is None

    def waiting_step():
        worked = step()
        until(is_at_rest)
        return worked

    engine.step = waiting_step
    return engine


def stored_bytes(engine):
    return engine.counters()["bytes_stored"]


@pytest.mark.parametrize("kind", [ModelKind.DENSE, ModelKind.WINDOW, ModelKind.HYBRID])
def test_outputs_are_left_out_until_they_come_back(start, kind):
    engine = start(kind)
    chats, sizes = taught(engine), []
    for output in (1, OUTPUT):
        before = stored_bytes(engine)
        assert chats.go_on(continues=False, output=output) == 0
        sizes.append(stored_bytes(engine) - before)
    assert sizes[0] == sizes[1] > 0
    assert chats.go_on(continues=True) == OUTPUT
    chats.go_on(continues=True)
    # These releases keep no recurrent state of an output.
    is_lost = kind is ModelKind.HYBRID and vllm_is_before(0, 35)
    assert chats.go_on(continues=True) == OUTPUT * is_lost


@pytest.mark.parametrize("kind", [ModelKind.DENSE, ModelKind.WINDOW, ModelKind.HYBRID])
def test_outputs_whose_end_is_rewritten_pay_only_with_full_attention(start, kind):
    engine = start(kind)
    chats = taught(engine)
    for _ in range(2):
        for said in chats.outputs:
            said[-QUESTION - 1] = 2
        chats.go_on(continues=True)
    assert engine.connector.scheduler_side.retention.policy.stores_decode_kv() == (
        kind is ModelKind.DENSE
    )


def test_a_disk_gets_no_outputs_that_never_come_back(start, tmp_path):
    engine = start(disk_path=str(tmp_path), disk_capacity_bytes=600 * PAGE_BYTES)
    chats, manager = taught(engine), engine.workers.connectors[0].worker_side._pool._manager

    before = set(managers.held_keys(manager.host))
    chats.go_on(continues=False)
    new = list(set(managers.held_keys(manager.host)) - before)
    until(lambda: all(manager.tier.contains(new)))
    assert len(new) == 8 * QUESTION // engine.world.model.block_tokens


@pytest.mark.parametrize("kind", [ModelKind.DENSE, ModelKind.HYBRID])
def test_outputs_go_first_until_one_has_come_back(start, kind):
    engine = start(kind)
    manager = engine.workers.connectors[0].worker_side._pool._manager
    (chats := Users(engine, 2)).ask()
    hashes = engine.requests[-1].source.block_hashes
    late = hashes[len(chats.prompts[0]) // engine.world.model.hash_tokens :]
    Users(engine, 1, seed=1).ask(output=1)  # Its steps carry the last refreshes.
    output = manager._index.find(
        [k for k in managers.held_keys(manager) if k[PREFIX_BYTES:] in late]
    )
    assert len(output)
    assert all(map(manager._policy.is_evict_first, output))
    del chats.prompts[1], chats.outputs[1]
    chats.go_on(continues=True)
    assert not any(map(manager._policy.is_evict_first, output))


def ask_about_documents(engine, rounds, output):
    """Returns the share of 24 documents that the pool has restored in each round."""
    users, shares = Users(engine, 0), []
    documents = [users.words(8 * QUESTION) for _ in range(24)]
    for _ in range(rounds):
        restored = 0
        for document in documents:
            users.prompts = [document + users.words(1)]
            restored += users.ask(output)
        shares.append(restored / sum(map(len, documents)))
    return shares


@pytest.mark.parametrize("kind", [ModelKind.DENSE, ModelKind.HYBRID])
@pytest.mark.parametrize(
    ("policy", "first_whole_round"), [({}, 1), ({"eviction_policy": "lru"}, 3)]
)
def test_outputs_that_nobody_brings_back_evict_no_document(start, kind, policy, first_whole_round):
    plain = start(kind, blocks=100)
    ask_about_documents(plain, 1, output=1)
    engine = start(kind, blocks=100, total_capacity_bytes=int(1.2 * stored_bytes(plain)), **policy)
    assert min(ask_about_documents(engine, 4, OUTPUT)[first_whole_round:]) == 1


@pytest.mark.parametrize("documents", [4, 9])
def test_documents_that_have_ended_evict_no_new_chat(start, documents):
    engine = in_lock_step(start(blocks=100, total_capacity_bytes=340 * PAGE_BYTES))
    readers = Users(engine, 0, seed=1)
    for _ in range(documents):
        readers.prompts = [readers.words(20 * QUESTION + 1)]
        for _ in range(3):
            engine.forget()
            readers.ask(output=1)
    (chats := Users(engine, 16)).ask(output=QUESTION)
    first, second = (chats.go_on(continues=True, output=QUESTION) for _ in range(2))
    # No output has come back yet, so a full pool gives up the first ones.
    assert first <= (QUESTION if documents > 4 else 0)
    assert second == 0


def test_an_output_that_was_given_up_stays_while_the_pool_has_room(start):
    engine = start(total_capacity_bytes=256 * PAGE_BYTES)
    chats = Users(engine, 20)
    chats.ask()
    manager = engine.workers.connectors[0].worker_side._pool._manager
    assert manager._policy.is_evict_first(next(manager._policy.victims()))
    chats.prompts, chats.outputs = chats.prompts[:4], chats.outputs[:4]
    assert chats.go_on(continues=True) == 0


def test_an_engine_that_preempts_stores_outputs_without_next_turns(start):
    for blocks, stores_outputs in ((400, False), (30, True)):
        engine = start(blocks=blocks, total_capacity_bytes=128 * PAGE_BYTES, eviction_policy="lru")
        for seed in (3, 4):
            Users(engine, 16, seed).ask()
        users, prefixes = Users(engine, 16), engine.connector.scheduler_side.retention.policy
        requests, keeps = [engine.add(prompt, OUTPUT) for prompt in users.prompts], False
        while not all(one.finished for one in requests):
            engine.step()
            keeps |= prefixes.stores_decode_kv()
        assert keeps == stores_outputs


def test_a_preempted_request_computes_its_output_again_only_once(start, monkeypatch):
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
    ("first", "again", "is_lost"),
    [
        (_store_a_part, _ask, False),
        (_abort_in_the_prompt, _ask, False),
        (_ask, _load_a_part, False),
        (_ask, _read_no_cache, False),
        (_ask, _lose_and_ask, True),
    ],
)
def test_only_a_miss_that_the_pool_has_caused_shows_its_end(start, first, again, is_lost):
    engine = start(blocks=60, eviction_policy="lru")
    prompt = Users(engine, 0, seed=1).words(81)
    first(engine, prompt)
    engine.drain()
    Users(engine, 8).ask()
    with mock.patch.object(Horizon, "note", autospec=True) as note:
        again(engine, prompt + [3] * QUESTION)
        engine.drain()
    assert [one.kwargs["is_hit"] for one in note.call_args_list] == [False] * is_lost
