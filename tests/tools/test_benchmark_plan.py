# SPDX-License-Identifier: Apache-2.0
"""The plan of the benchmark behind ``vllm serve``: its servers, their memory and their loads."""

import statistics

import pytest

from benchmarks.serve.cases import LOADS, STATES_OF_A_TURN
from benchmarks.serve.engines import FLOOR, KINDS, OURS, TRACED, Pool
from benchmarks.serve.limit import LIMIT
from benchmarks.serve.load import conversations
from benchmarks.serve.main import make_parser
from benchmarks.serve.plan import SUMMARY, batches, plan
from benchmarks.serve.targets import MIN_ROUNDS, TARGETS

pytestmark = pytest.mark.xslow

H200_BYTES = 139 << 30, 124 << 30
"""What is free on the GPU, and on a host with 128 GiB."""
WHOLE_SUMMARY = "--summary", f"--connectors={','.join(SUMMARY)}"
FORMS = pytest.mark.parametrize("form", ["--device=cuda", "--short", "--small"])
AGENTS = pytest.mark.parametrize("label", ["agent", "agent_shared", "hybrid agent_shared"])
ANSWER_S = 0.8


def planned(*arguments):
    return plan(make_parser().parse_args(arguments))


def test_an_engine_starts_again_only_for_other_sizes_of_memory():
    chats, agents, (small, _) = planned(
        "--connectors=umbp memory,floor",
        "--cases=restore,chat,full,agent,agent_shared,small_pool,no_hits",
    )
    for (ours, floor), cases in ((chats, ("chat", "full")), (agents, ("agent", "agent_shared"))):
        for case in cases:
            assert min(floor.memory.kv_tokens, ours.memory.pool_tokens) > LOADS[case].tokens
        assert ours.max_tokens == floor.max_tokens == small.max_tokens
    assert LOADS["chat"].tokens / chats[0].memory.kv_tokens == pytest.approx(3, rel=0.1)
    assert agents[0].memory.kv_tokens > LOADS["no_hits"].tokens
    assert small.memory.pool_tokens == small.memory.kv_tokens


@pytest.mark.parametrize(("case", "other"), [("full", "chat"), ("agent_shared", "agent")])
def test_a_case_has_the_same_memory_whatever_runs_beside_it(case, other):
    alone, together = (planned(f"--cases={cases}")[0][0] for cases in (case, f"{other},{case}"))
    assert alone.memory == together.memory


def test_the_short_summary_starts_each_model_with_at_most_four_sizes_of_memory():
    sizes = [group[0].model.token_bytes >> 10 for group in planned("--summary", "--short")]
    assert sizes == [128] * 4 + [32] * 3 + [20]


@pytest.mark.parametrize(
    ("label", "rounds"),
    [("chat", 3), ("agent", 3), ("hybrid agent_shared", 4), ("windows documents", 5)],
)
def test_every_engine_plays_until_ended_conversations_fill_the_pool(label, rounds):
    found = players(label, "--short")
    assert {case.rounds for name, (_, case) in found.items() if name != TRACED} == {rounds}
    start, case = found[OURS]
    stored = case.load.tokens + case.load.conversations * start.model.state_tokens
    assert (rounds - 1) * stored >= start.memory.pool_tokens
    assert players(label, "--short", "--rounds=2")[OURS][1].rounds == 2


def test_an_option_reaches_each_umbp_engine_that_does_not_set_it(tmp_path):
    (starts,) = planned(
        "--connectors=umbp memory,umbp memory:lazy_offload=true:timeout_ms=2,Offloading",
        "--option=timeout_ms=1",
    )
    configs = [start.engine.transfer_config(Pool(1, tmp_path, 0)) for start in starts]
    plain, lazy, peer = (config["kv_connector_extra_config"] for config in configs)
    assert (plain["timeout_ms"], peer.get("timeout_ms")) == (1, None)
    assert lazy == plain | {"lazy_offload": True, "timeout_ms": 2}


def players(label, *flags):
    """Returns the start and the case of each engine that runs a case of the summary."""
    return {
        start.engine.name: (start, case)
        for group in planned(*WHOLE_SUMMARY, *flags)
        for start in group
        for case in start.cases
        if case.label == label
    }


@FORMS
@AGENTS
def test_kv_memory_holds_six_agents_and_the_pool_all(form, label):
    start, case = players(label, form)[OURS]
    load, state_tokens = case.load, STATES_OF_A_TURN * start.model.state_tokens
    own = (load.tokens - load.system_tokens) / load.conversations
    # With recurrent state, other connectors restore a system prompt for each conversation.
    system = load.system_tokens * (6 if state_tokens else 1)
    assert start.memory.kv_tokens >= system + 6 * (own + state_tokens)
    assert start.memory.pool_tokens > load.tokens + load.conversations * load.turns * state_tokens


def evicted_shares(start, load, seed):
    """Returns, for each later turn, how much of its own KV an LRU cache has lost."""
    turns, state_tokens = [], start.model.state_tokens
    for user, talk in enumerate(conversations(load, seed, 11)):
        now_s, tokens = 0, state_tokens - load.system_tokens
        for index, turn in enumerate(talk):
            now_s += turn.pause_s + ANSWER_S if index else 0
            tokens += len(turn.question) + turn.answer_tokens
            turns.append((now_s, user, tokens))
    cached, shares = {}, []
    for _, user, tokens in sorted(turns):
        if user in cached:
            newer = list(cached.values())[list(cached).index(user) :]
            excess = load.system_tokens + sum(newer) - start.memory.kv_tokens
            shares.append(min(1, max(0, excess / cached.pop(user))))
        cached[user] = tokens
    return shares


@FORMS
@AGENTS
def test_the_median_turn_of_an_agent_needs_most_of_its_kv_restored(form, label):
    start, case = players(label, form)[OURS]
    for index in range(MIN_ROUNDS):
        assert statistics.median(evicted_shares(start, case.load, f"{case.kind} {index}")) > 0.75


@pytest.mark.parametrize("form", ["--device=cuda", "--short"])
def test_every_batch_of_the_summary_fits_an_h200_and_its_host(form):
    for group in planned(*WHOLE_SUMMARY, form):
        found = batches(group, 4, *H200_BYTES)
        assert [start for batch in found for start in batch] == group
        for batch in found:
            assert len(batch) <= 4
            assert sum(start.gpu_bytes for start in batch) <= H200_BYTES[0]
            assert sum(start.host_bytes for start in batch) <= H200_BYTES[1]
        if form == "--short":
            # umbp takes turns with both of vLLM's connectors.
            assert len(found[0]) >= 3


def test_a_start_counts_weights_kv_and_the_larger_pool_of_lmcache():
    ((ours, lmcache, floor),) = planned("--connectors=umbp memory,LMCache,floor")
    assert ours.gpu_bytes > 16e9 + ours.memory.kv_tokens * (128 << 10)
    assert ours.host_bytes - floor.host_bytes == ours.memory.pool_tokens * (128 << 10)
    assert lmcache.host_bytes - floor.host_bytes == 1.25 * ours.pool_bytes


@pytest.mark.parametrize("target", TARGETS, ids=lambda one: f"{one.case}, {one.figure}")
def test_the_summary_runs_all_that_a_target_needs_and_judges_no_traced_engine(target):
    found = players(target.case)
    rivals = [FLOOR] if target.rivals == [LIMIT] else list(filter(target.is_rival, found))
    assert rivals
    assert TRACED not in (target.engine, *rivals)
    assert all(found[name][1].rounds >= MIN_ROUNDS for name in (target.engine, *rivals))


def test_only_the_traced_engine_records(tmp_path):
    (starts,) = planned(f"--connectors={','.join(KINDS)}")
    configs = {one.engine.name: one.engine.transfer_config(Pool(1, tmp_path, 0)) for one in starts}
    assert [name for name, config in configs.items() if "trace_bytes" in str(config)] == [TRACED]
