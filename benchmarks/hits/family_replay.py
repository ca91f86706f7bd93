# SPDX-License-Identifier: Apache-2.0
"""Replays a trace on a family's KV cache, with real blocks and a GPU of real size.

python benchmarks/hits TRACE --family qwen3.5 [--pools 1 2] [--requests 400]
"""

import argparse
import gc
import heapq
import importlib.metadata
import itertools
import json
import os
import random
import tempfile
from collections.abc import Iterator, Sequence
from pathlib import Path
from typing import Final

import numpy as np

from benchmarks.hits import table
from benchmarks.hits.families import FAMILIES, Family, Scale, plan
from benchmarks.hits.rows import CONNECTORS, Case, Run, print_heads, print_row, verdict
from benchmarks.hits.trace import HASH_TOKENS, PAUSE_S_MAX, Row, read_streams
from benchmarks.hits.traffic import Query, Tokens
from umbp.errors import ConfigError

_ANSWER_TOKENS_MAX: Final = 2000
_PROMPT_TOKENS_MIN: Final = 16
_SPARE_TOKENS: Final = _ANSWER_TOKENS_MAX + 100
_TEMPLATE_TOKENS: Final = 4
"""A next turn without the answer also lacks this many tokens of the prompt before it."""
_SETTINGS: Final = ("gpu_tokens", "longest", "requests", "agents", "answers_back", "seed")


def _parser() -> argparse.ArgumentParser:
    parser = argparse.ArgumentParser(prog="benchmarks.hits", description=__doc__.split("\n")[0])
    add = parser.add_argument
    add("trace", type=Path, help="a CSV file, see benchmarks/README.md")
    add("--family", choices=FAMILIES, required=True)
    add("--pools", nargs="+", type=float, default=(1, 2), help="times the GPU's KV cache")
    add("--connectors", nargs="+", choices=CONNECTORS, default=CONNECTORS)
    add("--gpu-tokens", type=int, default=500_000, help="in contexts of the trace's mean length")
    add(
        "--longest", type=int, default=131_072, help="vLLM's max_model_len; longer ones are skipped"
    )
    add("--requests", type=int, default=400)
    add("--agents", type=int, default=24, help="conversations at a time, with several streams")
    add("--answers-back", type=float, default=1.0, help="share of conversations that keep outputs")
    add("--seed", type=int, default=0)
    add("--json", type=Path, help="write the results to this file")
    return parser


class Arrivals:
    """The requests of a trace, with made-up tokens, in the order of their arrival."""

    def __init__(
        self, streams: Sequence[Sequence[Row]], longest: int, answers_back: float, seed: int
    ) -> None:
        self._streams, self._answers_back, self._seed = streams, answers_back, seed
        self._lengths = range(_PROMPT_TOKENS_MIN, longest - _SPARE_TOKENS + 1)
        self._numbers = np.random.default_rng(seed)
        if not any(row.tokens in self._lengths for rows in streams for row in rows):
            raise ConfigError(f"no prompt fits --longest {longest} with its answer; raise it")

    def first(self, count: int, agents: int) -> list[Query]:
        """Returns up to ``count`` requests. ``agents`` play several streams at once."""
        if len(self._streams) == 1:
            queries = (query for _, query in self._turns(self._streams[0], 0))
        else:
            queries = (query for *_, query in heapq.merge(*map(self._agent, range(agents))))
        return list(itertools.islice(queries, count))

    def _agent(self, number: int) -> Iterator[tuple[float, int, Query]]:
        """Joins one conversation in its first half, then plays whole conversations without end."""
        rng = random.Random(self._seed * 1000 + number)
        now_s, rows = rng.uniform(0, 30), rng.choice(self._streams)
        first = int(len(rows) * rng.uniform(0, 0.5))
        while True:
            for pause_s, query in self._turns(rows, first):
                now_s += min(pause_s, PAUSE_S_MAX)
                yield now_s, number, query
            rows, first = rng.choice(self._streams), 0

    def _turns(self, rows: Sequence[Row], first: int) -> Iterator[tuple[float, Query]]:
        made: dict[int, tuple[Query, bool]] = {}
        rng = random.Random(f"{self._seed} {rows[0]}")
        for at, row in enumerate(rows[first:], first):
            if row.tokens not in self._lengths:
                continue
            name, keeps, known = object(), rng.random() < self._answers_back, []
            if row.back and at - row.back in made:
                before, kept = made[at - row.back]
                known, length = before.prompt[: row.shared], len(before.prompt)
                # A trace has no hashes of answers. A next turn has the whole prompt before it.
                if row.shared > max(length - HASH_TOKENS, length // 2):
                    name, keeps = before.conversation, kept
                    known = before.prompt + before.answer
                    end = len(known) if keeps else length - _TEMPLATE_TOKENS
                    known = known[: min(end, row.tokens - 1)]
            prompt = known + self._text(row.tokens - len(known))
            answer = self._text(min(max(1, row.answer_tokens), _ANSWER_TOKENS_MAX))
            made[at] = Query(name, prompt, answer), keeps
            yield row.time_s + row.duration_s, made[at][0]

    def _text(self, count: int) -> Tokens:
        # Python shares the objects of numbers this small, so long prompts take less memory.
        tokens: Tokens = self._numbers.integers(3, 256, count).tolist()
        return tokens


def _load(given: argparse.Namespace) -> list[Query]:
    for name in ("requests", "agents", "gpu_tokens"):
        if (value := getattr(given, name)) < 1:
            raise ConfigError(f"--{name.replace('_', '-')} is {value}; give at least 1")
    if given.seed < 0:
        raise ConfigError(f"--seed is {given.seed}; give at least 0")
    if min(given.pools) < table.POOL_MIN:
        raise ConfigError(f"--pools has {min(given.pools):g}; give at least {table.POOL_MIN}")
    if not 0 <= given.answers_back <= 1:
        raise ConfigError(f"--answers-back is {given.answers_back:g}; give a share from 0 to 1")
    if given.json and not given.json.parent.is_dir():
        raise ConfigError(f"--json is {given.json}; name a file in a folder that exists")
    arrivals = Arrivals(read_streams(given.trace), given.longest, given.answers_back, given.seed)
    return arrivals.first(given.requests, given.agents)


def _measure(given: argparse.Namespace, load: Sequence[Query]) -> list[Run]:
    from benchmarks.hits.engine import Hashes

    typical = sum(len(one.prompt) for one in load) // len(load)
    scale = Scale(given.longest, typical, round(given.gpu_tokens / typical))
    # A GPU of real size has room for vLLM's default steps.
    family = Family({**FAMILIES[given.family].config, "max_position_embeddings": given.longest})
    runs = []
    with tempfile.TemporaryDirectory(prefix="umbp-hits-") as folder:
        os.environ["VLLM_CACHE_ROOT"] = folder
        made = plan(family, Path(folder), is_narrow=False, drafts=False, scale=scale)
        hashes = Hashes(made, load)
        gc.freeze()  # Or each collection would walk all these tokens.
        print(f"{len(load)} prompts of {typical:,} tokens; the GPU holds {made.contexts:.0f}")
        print_heads()
        for pool in given.pools:
            case = Case(given.family, "memory", given.trace.name.split(".")[0], float(pool))
            row = table.run_case(made, case, given.connectors, [load], hashes)
            print_row(case, row)
            runs += row
    return runs


def main(arguments: Sequence[str]) -> int:
    """Prints a row for each pool. Returns 1 if umbp loses one. vLLM must not be imported yet."""
    parser = _parser()
    given = parser.parse_args(arguments)
    try:
        load = _load(given)
    except ConfigError as error:
        parser.exit(2, f"{error}\n")
    table._pretend_gpu()
    runs = _measure(given, load)
    if given.json:
        settings = {name: getattr(given, name) for name in _SETTINGS}
        results = {"vllm": importlib.metadata.version("vllm"), **settings, "runs": runs}
        given.json.write_text(json.dumps(results) + "\n", encoding="utf-8")
    return verdict(runs)
