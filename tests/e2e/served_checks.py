# SPDX-License-Identifier: Apache-2.0
"""What must hold for a ``Server``, on a CPU and on a GPU.

Rounding depends on the shape of a step. So a restore is compared with a hit in vLLM's own cache,
which leaves the same tokens to compute.
"""

import itertools
import json
import subprocess
import sys
from concurrent.futures import ThreadPoolExecutor

from engine import prompt
from served import multi, umbp
from waiting import until

DISK = {"disk_path": "$FOLDER/disk", "disk_capacity_bytes": "1GiB"}
LOSING = {
    "kv_connector": "LosingConnector",
    "kv_connector_module_path": "served_plugins",
    "kv_role": "kv_both",
    "kv_connector_extra_config": {"canonical_kv": True},  # Only its failure may stop a store.
}
TRAINER_FLAGS = {
    "kv-transfer-config": multi(umbp(), LOSING),
    "middleware": "served_plugins.streaming_input",
}
"""What ``TRAINER_CHECKS`` need."""

PREFILL_SECONDS = "vllm:request_prefill_time_seconds_sum"

_seeds = itertools.count()


def new_prompt(token_count=650):
    return prompt(token_count, next(_seeds))


def prefix_hit(server, tokens):
    for _ in range(2):  # A hybrid's hit may grow once.
        server.answer(tokens, 1)
    hit = server.answer(tokens)
    assert hit.cached > len(tokens) // 2
    assert len(set(hit.tokens)) > 5, "output does not vary, so it proves nothing"
    return hit


def restored(server, tokens):
    server.forget()
    return server.answer(tokens)


def restored_with_overlap(server, tokens):
    """Returns replies up to an overlapped one. The first load is not, nor one after a slow copy."""
    name, replies = "vllm:umbp_loads_overlapped_total", []
    server.forget()
    before = server.metric(name)

    def has_overlapped():
        replies.append(server.answer(tokens))
        server.forget()
        return server.metric(name) > before

    until(has_overlapped)
    return replies


def restores_a_chat(server):
    tokens = new_prompt()
    assert prefix_hit(server, tokens) == restored(server, tokens)
    tokens += server.answer(tokens, 70).tokens + new_prompt(7)
    assert prefix_hit(server, tokens) == restored(server, tokens)


def status(server):
    """Returns the JSON of ``umbp status``."""
    command = [sys.executable, "-m", "umbp", "status", f"127.0.0.1:{server._port}/v1", "--json"]
    done = subprocess.run([*command, "--timeout=60"], capture_output=True, text=True, check=False)
    assert done.returncode in (0, 1), done.stderr
    return json.loads(done.stdout)


def tells_its_status(server):
    """Must be the first check of its server."""
    tokens = new_prompt()
    server.answer(tokens)
    loaded, on_gpu = restored(server, tokens).cached, server.answer(tokens, 1).cached
    counts = {"gpu": on_gpu, "pool": loaded, "disk": 0, "other_connector": 0}
    counts["prefill"] = 3 * len(tokens) - on_gpu - loaded
    until(lambda: server.metric("vllm:umbp_recent_prompt_tokens") == 3 * len(tokens))
    found = status(server)
    assert found["since_start"]["prompt_tokens"] == counts
    assert found["last_hour"] == found["since_start"]
    assert 0 < found["last_hour"]["saved_seconds"] < server.metric(PREFILL_SECONDS)
    assert 0 < found["pool"]["used_bytes"] < found["pool"]["capacity_bytes"]
    assert (found["size"]["verdict"], found["faults"], found["notes"]) == ("large_enough", [], [])


def overlaps(server, token_count=650):
    tokens = new_prompt(token_count)
    hit = prefix_hit(server, tokens)
    for reply in restored_with_overlap(server, tokens):
        assert reply == hit


def waits_for_slow_copies(server):
    server.workers("slow_down_unnoticed")
    for token_count in (641, 644, 654):  # Few new tokens may run in a full graph.
        overlaps(server, token_count)
    tokens = new_prompt()
    hit = prefix_hit(server, tokens)
    server.workers("skip_waits", True)
    try:
        assert restored_with_overlap(server, tokens)[-1].tokens != hit.tokens
    finally:
        server.workers("skip_waits", False)


def restarts_with_less_memory(server):
    tokens = new_prompt()
    hit = prefix_hit(server, tokens)
    server.forget()
    server.close()
    server.start({"kv-cache-memory-bytes": server.row.flags["kv-cache-memory-bytes"] * 3 // 4})
    assert server.answer(tokens) == hit


def keeps_nothing_of_a_failed_step(server):
    tokens = new_prompt()
    right = prefix_hit(server, tokens)
    assert server.reset("reset_external")
    server.forget()
    server.answer(tokens, lost_tokens=128)  # On a GPU, vLLM's own answer is wrong.
    restored(server, tokens)  # umbp may have stored nothing so far.
    assert restored(server, tokens) == right


def stores_streaming_input(server):
    tokens = new_prompt(810)
    pieces = [tokens[begin : begin + 90] for begin in range(0, 810, 90)]
    server.post("/pieces", pieces=pieces)
    # Restore first, because a prefix hit could store what is missing.
    reply = restored(server, tokens)
    assert server.reset("reset_external")
    server.post("/pieces", pieces=pieces)
    assert reply == prefix_hit(server, tokens)


def follows_new_weights(server):
    tokens, replies = new_prompt(), []
    for _ in range(4):
        assert server.answer(tokens, 1).cached == 0
        replies.append(restored(server, tokens))
        server.workers("flip_weights")
        server.answer(new_prompt(), 1)  # Its last store may still be open.
        assert server.reset("reset_external")
    assert replies[0].cached == replies[1].cached > 0
    assert replies[0] == replies[2] != replies[1] == replies[3]


def resets_while_requests_run(server):
    with ThreadPoolExecutor(4) as clients:
        for reply in [clients.submit(server.answer, new_prompt(), 2) for _ in range(12)]:
            assert len(reply.result().tokens) == 2
            assert server.reset("reset_running_requests", "reset_external")
    restores_a_chat(server)


TRAINER_CHECKS = (
    restores_a_chat,
    stores_streaming_input,
    follows_new_weights,
    resets_while_requests_run,
    keeps_nothing_of_a_failed_step,
)
