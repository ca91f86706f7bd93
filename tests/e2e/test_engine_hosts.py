# SPDX-License-Identifier: Apache-2.0
"""KV crosses hosts, and outlives the engine that computed it.

Each engine has a host of its own, a network namespace. MORI's master and nodes are the real ones,
and a stand-in on TCP takes the place of RDMA.
"""

from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from typing import Final

import pytest
from cluster import OBJECTS, Cluster
from engine import BLOCK_TOKENS, Answer, full_blocks, prompt
from engine_process import EngineProcess
from hybrids import QWEN
from network import require_hosts

pytestmark = [pytest.mark.privileged, pytest.mark.xslow, pytest.mark.mori]

PROMPT_TOKENS: Final = 805
PROMPTS: Final = [prompt(PROMPT_TOKENS, seed=970 + index) for index in range(6)]
RESTORED_PERCENT: Final = 99


@pytest.fixture(scope="module")
def cluster(needs_mori: None, tmp_path_factory: pytest.TempPathFactory) -> Iterator[Cluster]:
    require_hosts()
    cluster = Cluster(tmp_path_factory.mktemp("cluster"), 3)
    yield cluster
    cluster.close()


def test_three_hosts_pass_kv_on(cluster: Cluster) -> None:
    first = cluster.start(cluster.hosts[0])
    with ThreadPoolExecutor(2) as threads:
        others = threads.map(cluster.start, cluster.hosts[1:])
        computed = [first.answer(tokens) for tokens in PROMPTS]
        second, third = others
    stored = len(PROMPTS) * full_blocks(PROMPT_TOKENS) // BLOCK_TOKENS
    cluster.wait_for(OBJECTS, stored)
    _check_restored(second, computed)
    # A node tells the master of its copies with the next heartbeat.
    cluster.wait_for(OBJECTS, 2 * stored)
    first.close()
    _check_restored(third, computed)
    cluster.wait_for(OBJECTS, 3 * stored)
    second.kill()
    fresh = cluster.start(cluster.hosts[0])
    cluster.wait_until_missed(second)
    _check_restored(fresh, computed)


def test_a_hybrid_model_s_state_crosses_hosts(cluster: Cluster) -> None:
    cluster.engines.end_started()
    settings = {"model": QWEN.name, "arguments": QWEN.arguments}
    tokens = prompt(769, seed=980)
    first = cluster.start(cluster.hosts[0], settings)
    with ThreadPoolExecutor(1) as threads:
        starting = threads.submit(cluster.start, cluster.hosts[1], settings)
        computed = first.answer(tokens)
        restored = starting.result().answer(tokens)
    assert (computed.external_tokens, restored.external_tokens) == (0, 768)
    assert restored.tokens == computed.tokens


def _check_restored(engine: EngineProcess, computed: list[Answer]) -> None:
    """Has an engine answer all prompts from KV that others computed."""
    answers = [engine.answer(tokens) for tokens in PROMPTS]
    assert [answer.tokens for answer in answers] == [answer.tokens for answer in computed]
    restorable = len(PROMPTS) * full_blocks(PROMPT_TOKENS)
    restored = sum(answer.external_tokens for answer in answers)
    assert restored * 100 >= restorable * RESTORED_PERCENT
    assert engine.counters()["loads_failed"] == 0
    assert engine.unrest() == []
