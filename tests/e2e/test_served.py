# SPDX-License-Identifier: Apache-2.0
"""The engines that people run: ``vllm serve``, with each worker in a process of its own.

A start is expensive, so a row combines features. Drafters are in ``test_served_gpu.py``.
"""

import asyncio
import functools
from contextlib import suppress
from pathlib import Path
from tempfile import TemporaryDirectory

import pytest
import served
from engine import full_blocks
from served import Reply, multi, running, table, umbp
from served_checks import (
    DISK,
    LOSING,
    TRAINER_CHECKS,
    TRAINER_FLAGS,
    new_prompt,
    restarts_with_less_memory,
    restored,
    restores_a_chat,
    tells_its_status,
    waits_for_slow_copies,
)
from served_cpu import on_a_cpu
from served_models import DEEPSEEK, MINIMAX, checkpoint, quantized
from tiny_models import GEMMA, LLAMA
from waiting import until

from benchmarks.serve import rounds, split
from benchmarks.serve.cases import prompts
from benchmarks.serve.client import connected
from lab.releases import vllm_is_before

pytestmark = [
    pytest.mark.slow,
    pytest.mark.skipif(vllm_is_before(0, 35), reason="the newest vLLM is enough"),
]


def each_replica_restores_before_and_after_a_reset(server):
    for _ in range(2):
        for server.replica in (0, 1):
            restores_a_chat(server)
        assert server.reset("reset_external")


def answers_the_benchmark(server):
    async def measure(load):
        async with connected(server._port, LLAMA["vocab_size"]) as client:
            first = await rounds.restore(client, load, "seed")
            played = split.read(server.folder / "reports")
            (parts,) = split.of_round(played, "seed", first, client.sent_s)
            await client.forget()
            return first, parts, await rounds.converse(client, load, "seed")

    first, parts, again = asyncio.run(measure(prompts(1, 136, 3)))
    assert [first[f"{stage}_cached"] for stage in ("cold", "hit", "restored")] == [0, 128, 128]
    assert (again["restored_tokens"], again["cached_tokens"], len(again["gaps_s"])) == (128, 128, 2)
    assert parts["bytes"] == first["loaded_bytes"] == again["loaded_bytes"] > 0
    assert all(parts[part] > 0 for part in split.PARTS)
    assert sum(parts[part] for part in split.PARTS) == pytest.approx(first["restored_s"])


def nixl(role):
    return {"kv_connector": "NixlConnector", "kv_role": role, "kv_buffer_device": "cpu"}


@functools.cache
def nixl_starts():
    row = on_a_cpu(checkpoint(LLAMA), {"kv-transfer-config": multi(nixl("kv_producer"))})
    with suppress(AssertionError), TemporaryDirectory() as folder, running(row, Path(folder)):
        return True
    return False


def hands_over_to_a_decode_engine(prefill):
    row = on_a_cpu(prefill.row.model, {"kv-transfer-config": multi(nixl("kv_consumer"), umbp())})
    tokens = new_prompt()
    with running(row, prefill.folder) as decode:
        answers = []
        for cached in (0, full_blocks(len(tokens))):
            prefill.forget()
            decode.forget()
            first = prefill.answer(tokens, 1, do_remote_decode=True)
            assert first.cached == cached
            answers.append(decode.answer(tokens, 100, **first.handover).tokens)
        until(lambda: decode.metric("vllm:nixl_bytes_transferred_count") == 2)
        assert answers == [prefill.answer(tokens, 100).tokens] * 2

        # The decode engine has stored what it received, and its answer.
        chat = tokens + answers[0]
        follow_up = chat + new_prompt(40)
        right = prefill.answer(follow_up).tokens
        assert restored(decode, follow_up) == Reply(right, full_blocks(len(chat)))


TRACE = {"report_dir": "$FOLDER/reports", "trace_bytes": "1GiB"}
ROWS = {
    "minimax_two_ranks_disk": on_a_cpu(
        checkpoint(MINIMAX),
        {
            "tensor-parallel-size": 2,
            "dtype": "bfloat16",
            "kv-transfer-config": umbp(load_overlap=True, **DISK),
        },
        restores_a_chat,
        waits_for_slow_copies,
        restarts_with_less_memory,
    ),
    "deepseek_awq_auto_length_disk": on_a_cpu(
        quantized(DEEPSEEK, "awq", layers=()),  # Few CPUs have the kernel for four bits.
        {"max-model-len": "auto", "dtype": "bfloat16", "kv-transfer-config": umbp(**DISK)},
        restores_a_chat,
        restarts_with_less_memory,
    ),
    "gemma_data_parallel": on_a_cpu(
        checkpoint(GEMMA),  # On a CPU, vLLM cannot spread experts over replicas.
        {"data-parallel-size": 2, "api-server-count": 1, "kv-transfer-config": umbp()},
        each_replica_restores_before_and_after_a_reset,
    ),
    "prefill_with_three_connectors": on_a_cpu(
        checkpoint(LLAMA),
        TRAINER_FLAGS | {"kv-transfer-config": multi(umbp(**TRACE), nixl("kv_producer"), LOSING)},
        tells_its_status,
        *TRAINER_CHECKS,
        answers_the_benchmark,
        hands_over_to_a_decode_engine,
    ),
}

servers = served.servers


XSLOW = ROWS.keys() - {"prefill_with_three_connectors"}


@table(ROWS, xslow={*XSLOW, answers_the_benchmark, hands_over_to_a_decode_engine})
def test_engine(servers, row, check):
    try:
        server = servers.of(row)
    except AssertionError:
        if hands_over_to_a_decode_engine in row.checks and not nixl_starts():
            pytest.skip("vLLM with NIXL does not start on this machine, also without umbp")
        raise
    check(server)
