# SPDX-License-Identifier: Apache-2.0
"""Simulates agents that wait for their answers, and reports turns a minute and TTFT.

python benchmarks/hits TRACE --clock [--agents 24 32] [--engines 4] [--json FILE]
"""

import argparse
import contextlib
import importlib.metadata
import importlib.util
import itertools
import math
import os
import tempfile
from collections.abc import Iterator, Sequence
from pathlib import Path
from typing import TYPE_CHECKING, Final

import attrs

from benchmarks.common.lmcache_shim import require_lmcache
from benchmarks.hits import table
from benchmarks.hits.clock import results
from benchmarks.hits.clock.cases import LMCACHE, ON_MORI, STORE, Contender, Load
from benchmarks.hits.clock.jobs import Figures
from benchmarks.hits.clock.results import Key, Result
from benchmarks.hits.clock.times import TIMES
from benchmarks.hits.trace import Row, Traffic, read_streams
from lab.releases import vllm_is_before
from umbp.errors import ConfigError

if TYPE_CHECKING:
    from benchmarks.hits.clock.models import Model

_DENSE: Final = "llama"
_CONTEXT_TOKENS: Final = 256_000
_TUNED: Final = "simple-lazy+window+seqs=4+step=16384"
_ONE_ENGINE: Final = (
    *("umbp", "umbp-shared", "umbp-plain", "simple", "offloading"),
    *("simple+window", "simple-lazy+window+step=16384", _TUNED, "offloading-arc+window"),
)
_SEVERAL_ENGINES: Final = (
    *("umbp+sticky", "umbp-shared", "umbp-plain+sticky", "simple+sticky", "offloading+sticky"),
    *("simple+window+sticky", f"{_TUNED}+sticky", "simple+window"),
)
_BLOCK_TOKENS: Final = {"llama": 2048, "qwen3.5": 16, "kimi-linear": 16, "gemma3": 1024}


def _parser() -> argparse.ArgumentParser:
    parser = argparse.ArgumentParser(prog="benchmarks.hits", description=__doc__.split("\n")[0])
    add = parser.add_argument
    add("trace", type=Path, help="a CSV file with several streams, see benchmarks/README.md")
    add("--clock", action="store_true", required=True)
    add("--family", choices=TIMES, default=_DENSE)
    add("--engines", type=int, default=1)
    add("--agents", nargs="+", type=int, default=(16, 24, 32, 48, 96), help="for each engine")
    add("--seeds", nargs="+", type=int, default=(1, 2, 3), help="each chooses the conversations")
    add(
        "--connectors",
        nargs="+",
        metavar="NAME[+window][+seqs=N][+step=N][+sticky][+disk=SIZE:WRITE:READ]",
        help=f"default: {' '.join(_ONE_ENGINE)}; several engines: {' '.join(_SEVERAL_ENGINES)}",
    )
    add("--pools", nargs="+", type=float, default=(2,), help="times the GPU's KV cache")
    add("--gpu-tokens", type=int, default=1_000_000, help="size of the GPU's KV cache")
    add("--block-tokens", type=int, help="larger blocks run faster, and stand for small ones")
    add("--warm-up", type=int, default=900, help="simulated seconds that do not count")
    add("--seconds", type=int, help="that count (default: 2400, and 1500 with several engines)")
    add("--json", type=Path, help="add each run to this file, and skip the runs that it has")
    add("--again", action="store_true", help="repeat these runs even if the file has them")
    return parser


def _check(given: argparse.Namespace) -> None:
    block = given.block_tokens
    if block <= 0 or block % 16:
        raise ConfigError(f"--block-tokens is {block}; give a multiple of 16")
    least = {"engines": 1, "gpu_tokens": 8 * block, "warm_up": 0, "seconds": 1}
    for name, minimum in least.items():
        if (value := getattr(given, name)) < minimum:
            raise ConfigError(f"--{name.replace('_', '-')} is {value}; give at least {minimum}")
    if min(given.agents) < 1:
        raise ConfigError(f"--agents has {min(given.agents)}; give at least 1")
    for pool in given.pools:
        if not 0.25 <= pool < math.inf:
            raise ConfigError(f"--pools has {pool:g}; give sizes of at least 0.25")
    if given.json and not given.json.parent.is_dir():
        raise ConfigError(f"--json is {given.json}; name a file in a folder that exists")


def _keys(given: argparse.Namespace) -> list[Key]:
    is_one = given.engines == 1
    given.seconds = (2400 if is_one else 1500) if given.seconds is None else given.seconds
    if given.block_tokens is None:
        given.block_tokens = _BLOCK_TOKENS[given.family]
    _check(given)
    texts = given.connectors or (_ONE_ENGINE if is_one else _SEVERAL_ENGINES)
    contenders = list(map(Contender.parse, texts))
    if is_one:
        contenders = [attrs.evolve(one, sticky=False) for one in contenders]
    sizes = given.engines, given.gpu_tokens, given.block_tokens, given.warm_up, given.seconds
    keys = (
        Key(Load(given.trace.name, given.family, *sizes, float(pool), agents), contender, seed)
        for seed, pool, agents, contender in itertools.product(
            given.seeds, given.pools, given.agents, contenders
        )
    )
    return list(dict.fromkeys(keys))


def _context_tokens(load: Load) -> int:
    return min(_CONTEXT_TOKENS, load.gpu_tokens // 2)


def _streams(path: Path, longest: int) -> list[list[Row]]:
    streams = read_streams(path)
    if len(streams) == 1:
        raise ConfigError(f"{path} has one stream; name a trace with one for each conversation")
    if any(row.tokens < 1 for rows in streams for row in rows):
        raise ConfigError(f"{path} has an empty prompt; give each row an input of at least 1")
    if all(row.tokens > longest for rows in streams for row in rows):
        raise ConfigError(f"all prompts have over {longest} tokens; raise --gpu-tokens")
    return streams


def _require_packages(keys: Sequence[Key]) -> None:
    version = importlib.metadata.version("vllm")
    for load, one, _ in keys:
        if one.connector in LMCACHE:
            if load.family != _DENSE:
                raise ConfigError(f"{one} cannot run {load.family} in the clock; omit --family")
            require_lmcache()
        if one.connector in ON_MORI and not importlib.util.find_spec("mori"):
            raise ConfigError(f"{one} needs MORI; use tools/run.py --profile mori --newest-vllm")
        if one.connector in STORE and vllm_is_before(0, 36):
            raise ConfigError(f"{one} needs vLLM 0.36, not {version}; name other --connectors")
        if one.window and vllm_is_before(0, 34):
            raise ConfigError(f"{one} needs vLLM 0.34, not {version}; name other --connectors")
        if load.family != _DENSE and vllm_is_before(0, 36):
            raise ConfigError(f"{load.family} needs vLLM 0.36, not {version}; omit --family")


@contextlib.contextmanager
def _model(load: Load) -> Iterator["Model"]:
    sizes = load.gpu_tokens, load.block_tokens, _context_tokens(load)
    if load.family == _DENSE:
        from benchmarks.hits.clock.models import Dense

        yield Dense(*sizes)
        return
    table._pretend_gpu()
    from benchmarks.hits.clock.models import Planned

    with tempfile.TemporaryDirectory(prefix="umbp-hits-") as folder:
        os.environ["VLLM_CACHE_ROOT"] = folder
        yield Planned(load.family, Path(folder), *sizes)


def _measure(key: Key, model: "Model", streams: Sequence[Sequence[Row]]) -> Result:
    from benchmarks.control_plane.cases import settled_heap
    from benchmarks.hits.clock.run import AgentRun

    (load, contender, seed), blocks = key, model.blocks
    begun_s, end_s = sum(os.times()[:4]), load.warm_up_s + load.seconds
    agents = load.agents * load.engines
    traffic = Traffic(streams, blocks.hash_tokens, blocks.context_tokens, agents, seed)
    run = AgentRun(traffic.clients(), load.warm_up_s / 2, seed)
    with run.started(model, TIMES[load.family], contender, load.pool, load.engines), settled_heap():
        disks = [one.disk for one in run.engines if one.disk is not None]
        run.play(load.warm_up_s)
        written_bytes = -sum(one.written_bytes for one in disks)
        run.play(end_s)
        written_bytes += sum(one.written_bytes for one in disks)
    notes = {
        "vllm": importlib.metadata.version("vllm"),
        "cpu_s": round(sum(os.times()[:4]) - begun_s, 1),
        "failed_loads": sum(one.failed_loads for one in run.engines),
        "stored_blocks": round(sum(one.connector.stored for one in run.engines)),
    }
    if disks:
        notes["written_gb_per_s"] = round(written_bytes / 1e9 / load.seconds / load.engines, 4)
    return Result(key, Figures.of(run.jobs, load.warm_up_s, end_s, load.engines), notes)


def _measure_all(keys: Sequence[Key], trace: Path) -> Iterator[Result]:
    _require_packages(keys)
    streams = _streams(trace, _context_tokens(keys[0].load))
    with _model(keys[0].load) as model:
        for count, key in enumerate(keys, 1):
            result = _measure(key, model, streams)
            print(f"{count}/{len(keys)}  {result}", flush=True)
            yield result


def main(arguments: Sequence[str]) -> int:
    """Prints each new run, and then the table. Returns 1 if umbp loses to a peer's defaults."""
    parser = _parser()
    given = parser.parse_args(arguments)
    try:
        keys = _keys(given)
        known = results.read(given.json) if given.json else {}
        due = [one for one in keys if given.again or one not in known]
        for result in _measure_all(due, given.trace) if due else ():
            known[result.key] = result
            if given.json:
                results.add(given.json, result)
    except ConfigError as error:
        parser.exit(2, f"{error}\n")
    asked = [known[one] for one in keys]
    results.print_table(asked)
    return results.verdict(asked)
