# SPDX-License-Identifier: Apache-2.0
"""Replays a trace through real connectors, and counts the prompt tokens that vLLM computes.

python -m benchmarks.hits    (without a trace: the table of families, see table.py)
python -m benchmarks.hits TRACE [--agents 32] [--pools 0.5 1 2 4 8] [--answers-back 1 0.5 0]
python -m benchmarks.hits TRACE --engines 8 [--sticky offloading umbp]
python -m benchmarks.hits TRACE --family qwen3.5 [--pools 1 2]
python -m benchmarks.hits TRACE --clock [--agents 24 32]    (turns a minute, see clock/main.py)
"""

import argparse
import importlib.metadata
import itertools
import json
import logging
import os
import sys
from collections.abc import Sequence
from pathlib import Path
from typing import Any, Final

import attrs

from benchmarks.hits import family_replay, table
from benchmarks.hits.balancers import BALANCERS, BLIND, STICKY
from benchmarks.hits.clock import main as clock
from benchmarks.hits.trace import Traffic, read_streams
from umbp.errors import ConfigError

_BASELINE: Final = "offloading"
_DEFAULTS: Final = (_BASELINE, "umbp", "simple", "simple-lazy")
_FLEET_DEFAULTS: Final = ("umbp-shared", "umbp")
_NAMES: Final = (*_DEFAULTS, "umbp-lru", "umbp-lazy", "umbp-shared")
_AGENT_REQUESTS: Final = 3000
_PROMPT_TOKENS_MAX: Final = 256_000
_ROW: Final = "{:>7}{:>6}  {:<20}{:>9}{:>14}{:>11}{:>11}"


def _parser() -> argparse.ArgumentParser:
    parser = argparse.ArgumentParser(
        prog="benchmarks.hits",
        description=__doc__.split("\n")[0],
        epilog="For a family of models with its real blocks: benchmarks.hits TRACE --help --family."
        " For turns a minute and TTFT: benchmarks.hits TRACE --clock --help",
    )
    add = parser.add_argument
    add("trace", type=Path, help="a CSV file, see benchmarks/README.md")
    add("--engines", type=int, default=1, help="each has --gpu-tokens, and its share of --pools")
    add("--connectors", nargs="+", choices=_NAMES, help="behind a balancer that ignores KV")
    add(
        "--sticky",
        nargs="*",
        choices=_NAMES,
        help=f"behind a perfect router (default with several engines: {_BASELINE})",
    )
    add("--pools", nargs="+", type=float, default=(0.5, 1, 2, 4, 8), help="times the GPU's KV")
    add(
        "--answers-back",
        nargs="+",
        type=float,
        default=(1,),
        help="share of the conversations whose next prompt contains the output (default: 1)",
    )
    add("--thinking-tokens", type=int, default=2048, help="added to the outputs of the others")
    add("--system-tokens", type=int, default=0, help="a system prompt in front of all prompts")
    add("--samples", type=int, default=1, help="outputs for each request, as with n")
    add(
        "--agents",
        type=int,
        default=32,
        help="conversations at a time in all, with several streams",
    )
    add("--requests", type=int, help=f"default: all of one stream, {_AGENT_REQUESTS} of several")
    add("--gpu-tokens", type=int, default=1_000_000, help="size of the GPU's KV cache")
    add("--block-tokens", type=int, default=512, help="larger blocks run faster")
    add("--step-tokens", type=int, default=16_384, help="vLLM's max_num_batched_tokens")
    add("--delay-steps", type=int, default=0, help="further steps that each transfer takes")
    add("--token-bytes", type=int, default=131_072, help="KV of a token (default: Llama-3.1-8B)")
    add("--seed", type=int, default=1, help="chooses the agents' conversations")
    add("--json", type=Path, help="write the results to this file")
    return parser


def _traffic(given: argparse.Namespace) -> Traffic:
    block = given.block_tokens
    if block <= 0 or block % 16:
        raise ConfigError(f"--block-tokens is {block}; give a multiple of 16")
    least = {"agents": 1, "requests": 1, "step_tokens": block, "gpu_tokens": 8 * block}
    least |= {"thinking_tokens": 0, "system_tokens": 0, "samples": 1, "engines": 1}
    for name, minimum in least.items():
        if (value := getattr(given, name)) is not None and value < minimum:
            raise ConfigError(f"--{name.replace('_', '-')} is {value}; give at least {minimum}")
    if min(given.pools) <= 0:
        raise ConfigError(f"--pools has {min(given.pools):g}; give sizes above 0")
    for share in given.answers_back:
        if not 0 <= share <= 1:
            raise ConfigError(f"--answers-back has {share:g}; give shares from 0 to 1")
    if given.json and not given.json.parent.is_dir():
        raise ConfigError(f"--json is {given.json}; name a file in a folder that exists")
    tokens_max = min(_PROMPT_TOKENS_MAX, given.gpu_tokens // 2)
    traffic = Traffic(read_streams(given.trace), block, tokens_max, given.agents, given.seed)
    traffic = attrs.evolve(traffic, system_tokens=given.system_tokens, samples=given.samples)
    if not traffic.usable_count:
        raise ConfigError(f"all prompts have over {tokens_max} tokens; raise --gpu-tokens")
    return traffic


def _contenders(given: argparse.Namespace) -> list[tuple[str, str]]:
    """Returns each connector with its balancer. The baseline comes first."""
    is_one = given.engines == 1
    blind = given.connectors or (_DEFAULTS if is_one else _FLEET_DEFAULTS)
    sticky = [_BASELINE] * (not is_one) if given.sticky is None else given.sticky
    pairs = [(name, STICKY) for name in sticky] + [(name, BLIND) for name in blind]
    return sorted(dict.fromkeys(pairs), key=lambda pair: pair[0] != _BASELINE)


def _measure(given: argparse.Namespace, traffic: Traffic) -> dict[str, Any]:
    from benchmarks.control_plane.cases import settled_heap
    from benchmarks.hits.connectors import open_connectors
    from benchmarks.hits.replay import Replay, Setup

    requests = given.requests or _AGENT_REQUESTS
    if len(traffic.streams) == 1:
        requests = min(given.requests or traffic.usable_count, traffic.usable_count)
    setup = Setup(given.gpu_tokens, given.step_tokens, requests, given.delay_steps)
    heads = ("answers", "pool", "connector", "computed", f"/ {_BASELINE}", "GB stored", "GB loaded")
    print(_ROW.format(*heads))
    runs = []
    for back, pool in itertools.product(given.answers_back, given.pools):
        played = attrs.evolve(traffic, answers_back=back, thinking_tokens=given.thinking_tokens)
        shares: dict[str, float] = {}
        case = {"answers_back": back, "pool": pool}
        blocks = int(pool * given.gpu_tokens / given.block_tokens)
        for name, balancer in _contenders(given):
            with settled_heap(), open_connectors(name, blocks, given.engines) as connectors:
                result = Replay(connectors, played, setup, BALANCERS[balancer]()).run()
            runs.append({**case, "connector": name, "balancer": balancer, **attrs.asdict(result)})
            share = result.computed / max(1, result.prompt)
            shares.setdefault(name, share)
            ratio = f"{share / shares[_BASELINE]:.3f}" if shares.get(_BASELINE) else ""
            sizes = (f"{n * given.token_bytes / 1e9:,.0f}" for n in (result.stored, result.loaded))
            label = f"{name}, {balancer}" if given.engines > 1 else name
            cells = (f"{back:.0%}", f"{pool:g}x", label, f"{share:.2%}", ratio, *sizes)
            print(_ROW.format(*cells), flush=True)
    return {
        "trace": given.trace.name,
        "vllm": importlib.metadata.version("vllm"),
        **{name: getattr(given, name) for name in ("engines", "agents", "seed", "block_tokens")},
        **{name: getattr(given, name) for name in ("thinking_tokens", "system_tokens", "samples")},
        **attrs.asdict(setup),
        "runs": runs,
    }


def _names_trace(arguments: Sequence[str]) -> bool:
    """A trace comes first, or else it is a file that no flag of the table names."""
    if arguments and not arguments[0].startswith("-"):
        return True
    pairs = itertools.pairwise(arguments)
    return any(os.path.isfile(one) and flag not in ("--json", "--reuse") for flag, one in pairs)


def main(arguments: Sequence[str] | None = None) -> int:
    """Prints a row for each size of the pool and each connector."""
    arguments = sys.argv[1:] if arguments is None else arguments
    parser = _parser()
    if not _names_trace(arguments):
        return table.main(arguments)
    if "--clock" in arguments:
        return clock.main(arguments)
    if any(one.partition("=")[0] == "--family" for one in arguments):
        return family_replay.main(arguments)
    given = parser.parse_args(arguments)
    try:
        results = _measure(given, _traffic(given))
    except ConfigError as error:
        parser.exit(2, f"{error}\n")
    if given.json:
        given.json.write_text(json.dumps(results) + "\n", encoding="utf-8")
    return 0


if __name__ == "__main__":
    logging.getLogger("vllm").addHandler(logging.NullHandler())
    raise SystemExit(main())
