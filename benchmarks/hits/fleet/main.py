# SPDX-License-Identifier: Apache-2.0
"""Simulates a fleet with and without a store, and checks the store's targets.

python -m benchmarks.hits.fleet TRACE [--connectors umbp store=3 vllm-tier=3] [--json FILE]
"""

import argparse
import contextlib
import itertools
import json
import logging
from collections import defaultdict
from collections.abc import Sequence
from pathlib import Path
from typing import Final

import attrs

from benchmarks.hits.clock import main as clock
from benchmarks.hits.clock.cases import Load
from benchmarks.hits.clock.jobs import Figures
from benchmarks.hits.clock.times import TIMES
from benchmarks.hits.fleet.cases import PHASES, POOL, REPLICAS, Entry, Samples, mean, targets
from benchmarks.hits.trace import Traffic
from umbp.errors import ConfigError

_CONNECTORS: Final = (
    *("none", "umbp", "store=0.1", "store=0.3", "store=0.6", "store=1", "store=3", "store=10"),
    *("vllm-tier=1", "vllm-tier=3", "vllm-tier=10"),
)


def _parser() -> argparse.ArgumentParser:
    parser = argparse.ArgumentParser(prog=__package__, description=__doc__.split("\n")[0])
    add = parser.add_argument
    add("trace", type=Path, help="a CSV file with several streams, see benchmarks/README.md")
    add("--family", choices=TIMES, default="llama")
    add("--agents", type=int, default=64, help="of the whole fleet")
    add("--seeds", nargs="+", type=int, default=(1, 2, 3))
    add("--connectors", nargs="+", default=_CONNECTORS, help="a number is GB/s for each replica")
    add("--gpu-tokens", type=int, default=1_000_000, help="size of each GPU's KV cache")
    add("--json", type=Path, help="write all runs to this file")
    return parser


def _measure(given: argparse.Namespace, entries: Sequence[Entry]) -> Samples:
    block_tokens, times = clock._BLOCK_TOKENS[given.family], TIMES[given.family]
    load = Load("", given.family, REPLICAS, given.gpu_tokens, block_tokens, 0, 0, POOL, 0)
    streams = clock._streams(given.trace, clock._context_tokens(load))
    samples: dict[Entry, list[dict[str, Figures]]] = defaultdict(list)
    with clock._model(load) as model, contextlib.ExitStack() as stack:
        # The model decides how vLLM is imported.
        from benchmarks.hits.fleet.run import FleetRun

        logging.disable(logging.WARNING)  # Each replica warns of the same things.
        stack.callback(logging.disable, logging.NOTSET)
        sizes = model.blocks.hash_tokens, model.blocks.context_tokens
        for seed, entry in itertools.product(given.seeds, entries):
            run = FleetRun(Traffic(streams, *sizes, given.agents, seed).clients(), seed)
            samples[entry].append(figures := run.measure(entry, model, times))
            cells = (
                f"{one.turns_a_minute:.0f}, {one.ttft_p90_s:.1f} s" for one in figures.values()
            )
            failed = sum(one.failed_loads for one in run.engines)
            print(f"seed {seed}, {entry}: {'; '.join(cells)}; {failed} failed loads", flush=True)
    return samples


def report(samples: Samples) -> int:
    """Prints the means over the seeds, and each target. Returns how many targets are missed."""
    print(f"\nturns a minute, p90 of TTFT\n{'':14}" + "".join(f"{one:>18}" for one in PHASES))
    for entry in samples:
        cells = (
            f"{mean(samples, entry, one, 'turns_a_minute'):.1f}, "
            f"{mean(samples, entry, one, 'ttft_p90_s'):.1f} s"
            for one in PHASES
        )
        print(f"{entry!s:14}" + "".join(f"{one:>18}" for one in cells))
    missed = 0
    for entry, other, phase, figure, least, most in targets(list(samples)):
        ratio = mean(samples, entry, phase, figure) / mean(samples, other, phase, figure)
        missed += (is_missed := not least <= ratio <= most)
        limit = f"at least {least}" if least else f"at most {most}"
        print(f"{entry} to {other}, {phase}, {figure}: {ratio:.2f}, {limit}{' MISSED' * is_missed}")
    return missed


def main(arguments: Sequence[str]) -> int:
    """Prints each run, and then the table. Returns 1 if the store misses a target."""
    parser = _parser()
    given = parser.parse_args(arguments)
    try:
        if given.json and not given.json.parent.is_dir():
            raise ConfigError(f"--json is {given.json}; name a file in a folder that exists")
        samples = _measure(given, list(dict.fromkeys(map(Entry.parse, given.connectors))))
    except ConfigError as error:
        parser.exit(2, f"{error}\n")
    if given.json:
        runs = [
            {"connector": str(entry), "seed": seed, "phase": phase}
            | {name: round(value, 3) for name, value in attrs.asdict(figures).items()}
            for entry, seeds in samples.items()
            for seed, phases in zip(given.seeds, seeds, strict=True)
            for phase, figures in phases.items()
        ]
        load = {"trace": given.trace.name, "family": given.family, "agents": given.agents}
        given.json.write_text(json.dumps(load | {"runs": runs}) + "\n")
    return int(report(samples) > 0)
