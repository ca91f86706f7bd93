# SPDX-License-Identifier: Apache-2.0
"""Logs for ``umbp size``: three conversations in each format, and random traffic."""

import itertools
import json
import random

from umbp import sizing

ROWS = [
    {
        "timestamp": 4 * at,
        "session_id": name,
        "input_length": 1000 + 640 * (at // 3),
        "output_length": 100,
    }
    for at, name in enumerate(["zoé", "zoë", "kim"] * 3)
]
REPLAYED = [(1000, 0)] * 3 + [(1640, 1088)] * 3 + [(2280, 1728)] * 3
"""For each request, the prompt's tokens, and those that an earlier request has computed."""
REPLAYED_PROMPTS = [(1000, 0)] * 3 + [(1640, 960)] * 3 + [(2280, 1600)] * 3
"""The same for a log that does not show answers."""


def replayed(log):
    hits = sizing.gpu_hits(log, 1 << 40)
    pairs = zip(log.requests, hits, strict=True)
    return [(request.prompt_tokens, hit * log.block_tokens) for request, hit in pairs]


def json_lines(rows=ROWS):
    return "".join(json.dumps(row, ensure_ascii=False) + "\n" for row in rows)


def table(rows=ROWS, delimiter=","):
    lines = [rows[0], *(row.values() for row in rows)]
    return "".join(delimiter.join(map(str, line)) + "\n" for line in lines)


def hashed_rows():
    return [
        row | {"session_id": "", "hash_ids": [at % 3] * (row["input_length"] // 64)}
        for at, row in enumerate(ROWS)
    ]


def pairs(rows=ROWS):
    return "".join(" ".join(f"{key}={row[key]}" for key in row) + "\n" for row in rows)


def vllm_log():
    return "".join(
        f"(APIServer pid=7) DEBUG 03-09 09:15:0{at} [logger.py:56] Request cmpl-{at} details: "
        f"prompt: 'é', prompt_token_ids: {[at % 3] * row['input_length']}, "
        "prompt_embeds shape: None.\n"
        for at, row in enumerate(ROWS)
    )


def pieces(text, length):
    for line in text.splitlines(keepends=True):
        yield from (line[begin : begin + length] for begin in range(0, len(line), length))


def in_docker(text, length=1000):
    return json_lines(
        {"log": piece, "stream": "stdout", "time": "2026-03-09T09:15:00Z"}
        for piece in pieces(text, length)
    )


def in_containerd(text, length=40):
    return "".join(
        "2026-03-09T09:15:00.1Z stdout " + (f"F {piece}" if piece[-1] == "\n" else f"P {piece}\n")
        for piece in pieces(text, length)
    )


def conversations(seed, count, users=40):
    """Prompts as lists of block ids: a system prompt, then turns. Many users ask only once."""
    choose, ids = random.Random(seed), itertools.count(2)
    prompts, latest = [], {}
    for _ in range(count):
        user = choose.randrange(users)
        before = latest.get(user, [1])
        if choose.random() < (0.5 if len(before) < 8 else 0.1) or len(before) > 60:
            before = [1]
        latest[user] = [*before, *itertools.islice(ids, choose.randrange(2, 8))]
        prompts.append(latest[user])
    return prompts


def log_of(prompts, block_tokens=16):
    """Each prompt has these full blocks, and one more token."""
    requests = []
    for ids in prompts:
        tokens = len(ids) * block_tokens + 1
        requests.append(
            sizing.LoggedRequest(tokens, tokens, [one.to_bytes(8, "little") for one in ids])
        )
    return sizing.Log(block_tokens, requests)
