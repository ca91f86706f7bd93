# SPDX-License-Identifier: Apache-2.0
"""The verdicts of ``umbp check`` on ``vllm serve``, with faults that report success."""

import json

import pytest
import served
from hybrids import QWEN
from served_cpu import on_a_cpu
from served_models import checkpoint
from tiny_models import LLAMA, QWEN_NEXT

from lab.releases import vllm_is_before
from umbp.cli.main import main

pytestmark = [
    pytest.mark.xslow,
    pytest.mark.skipif(vllm_is_before(0, 35), reason="the newest vLLM is enough"),
]


def row(config, flags):
    usual = {
        "distributed-executor-backend": "uni",
        "max-num-seqs": 64,
        "max-num-batched-tokens": 2048,
        "shutdown-timeout": 1,
        "worker-extension-cls": "served_faults.FaultCalls",
    }
    return on_a_cpu(checkpoint(config), usual | flags)


ATTENTION = row(
    LLAMA,
    {
        "max-model-len": 768,
        "kv-cache-memory-bytes": 12 << 20,
        "kv-transfer-config": served.umbp(load_overlap=True),
    },
)
HYBRID = row(
    QWEN_NEXT,
    {"dtype": "bfloat16", "kv-cache-memory-bytes": 16 << 20, "kv-transfer-config": served.umbp()},
)
NO_CONNECTOR = row(LLAMA, {})

servers = served.servers


@pytest.fixture
def check(servers, capsys, monkeypatch):
    monkeypatch.setattr("umbp.check.server._WATCH_S", 0)
    # Most of the time goes into answers, and shorter ones only make a fault harder to find.
    monkeypatch.setattr("umbp.check.chats.ANSWER_TOKENS", 4)
    monkeypatch.setattr("umbp.check.yardstick.ANSWER_TOKENS", 4)
    monkeypatch.setattr("umbp.check.plan._CACHED_ANSWER_TOKENS", 32)

    def run(row, *fault, conversations=8):
        server = servers.of(row)
        server.workers(*fault or ["no_fault"])
        url = f"http://127.0.0.1:{server._port}"
        status = main(["check", url, "--json", f"--conversations={conversations}"])
        return status, json.loads(capsys.readouterr().out)

    return run


def test_64_conversations_are_right_in_a_cache_that_holds_few(check):
    status, found = check(ATTENTION, conversations=64)
    (engine,) = found["engines"]
    assert (status, found["verdict"]) == (0, "right")
    assert engine["conversations"]["equal_restored"] == 64
    groups = engine["conversations"], engine["chats"], *engine["needles"]
    assert [one["restored_share"] for one in groups] == [1, 1, 1]
    assert found["cause"].endswith("in restores of up to 736 tokens, and in second turns")


@pytest.mark.parametrize("fault", ["skipped_waits", "stale_layer"])
def test_a_fault_of_loads_is_wrong(check, fault):
    status, found = check(ATTENTION, fault)
    assert (status, found["verdict"]) == (1, "wrong")


@pytest.mark.parametrize(
    ("fault", "where"), [(["long_loads", "640"], "needles"), (["spoiled_answers"], "second turns")]
)
def test_a_fault_that_spares_the_conversations_is_wrong(check, fault, where):
    status, found = check(ATTENTION, *fault)
    assert (status, found["cause"].rpartition(", in ")[2]) == (1, where)


def test_a_hybrid_is_right_with_its_own_state_and_wrong_with_another(check):
    status, found = check(HYBRID)
    assert (status, found["cause"].rpartition(", ")[2]) == (0, "and in second turns")
    assert check(HYBRID, "swapped_states", *map(str, QWEN.states))[0] == 1


def test_a_server_without_a_connector_is_undecided(check):
    status, found = check(NO_CONNECTOR)
    assert (status, found["cause"]) == (3, "the server has no KV connector")
