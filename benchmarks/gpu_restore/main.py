# SPDX-License-Identifier: Apache-2.0
"""Times the restore of long prompts on a GPU, compared with vLLM's own connectors in the same run.

python benchmarks/gpu_restore [--connectors ...] [--rounds 9] [--json FILE] [--check]

Every engine has the same model, with the shape of Llama-3.1-8B and dummy weights. Each engine
answers a prompt three times: without cached KV, with vLLM's prefix cache, and with restored KV.
A second part measures how much long prompts delay other requests that decode at the same time.
"""

import argparse
import sys
from collections.abc import Iterator
from contextlib import ExitStack
from functools import partial
from pathlib import Path
from typing import Any

import vllm

from benchmarks.common.engines import (
    Child,
    EngineShape,
    chosen_connectors,
    connectors,
    missing_umbp,
    model_folder,
    report_missed,
    save,
    started,
    take_turns,
)
from benchmarks.common.measure import origin
from benchmarks.gpu_restore.engine import MeasuredEngine
from benchmarks.gpu_restore.report import failures, print_report

POOL_BYTES = 8 << 30
WARM_UP_ROUNDS = 2
"""Rounds that are not counted, because the first use compiles and allocates."""
GAP_WARM_UPS = 1
RUNNING = 16
"""Number of requests that decode while long prompts arrive."""
ARRIVALS = 4
KV_TOKENS = 40960
"""Enough for the arriving prompts and the running requests. Six such engines fit on 141 GB."""


def take_rounds(children: list[Child], rounds: int) -> dict[str, list[Any]]:
    """Lets the engines answer prompts in turn, and returns the samples of each engine."""
    taken = []
    for index in range(WARM_UP_ROUNDS + rounds):
        taken.append(
            take_turns(children, lambda child, seed=100 + index: child.call("round", seed))
        )
        print(f"round {index + 1} of {WARM_UP_ROUNDS + rounds}", file=sys.stderr, flush=True)
    return {
        child.name: [samples[child.name] for samples in taken[WARM_UP_ROUNDS:]]
        for child in children
    }


def take_gaps(
    children: list[Child], rounds: int, output_tokens: int
) -> Iterator[dict[str, dict[str, list[list[float]]]]]:
    """Measures times between tokens. After each round, yields the results of all rounds so far.

    The result is ``gaps[engine][kind][round]``. The kind is ``quiet``, ``hits`` or ``restores``.
    """
    gaps: dict[str, dict[str, list[list[float]]]] = {child.name: {} for child in children}
    for index in range(GAP_WARM_UPS + rounds):
        taken = take_turns(children, lambda child: gaps_of_a_round(child, output_tokens))
        for name, kinds in taken.items() if index >= GAP_WARM_UPS else ():
            for kind, of_round in kinds.items():
                gaps[name].setdefault(kind, []).append(of_round)
        print(f"gaps {index + 1} of {GAP_WARM_UPS + rounds}", file=sys.stderr, flush=True)
        yield gaps


def gaps_of_a_round(child: Child, output_tokens: int) -> dict[str, list[float]]:
    """Measures times between tokens on a quiet engine, during cache hits, and during restores."""
    seeds = list(range(500, 500 + ARRIVALS))
    child.call("prepare", seeds)
    taken = {
        "quiet": child.call("gaps", [], RUNNING, output_tokens),
        "hits": child.call("gaps", seeds, RUNNING, output_tokens),
    }
    child.call("lose_prefix_cache")
    taken["restores"] = child.call("gaps", seeds, RUNNING, output_tokens)
    child.call("lose_prefix_cache")
    return taken


def main() -> int:
    """Runs the benchmark, prints the results, and returns the exit status."""
    parser = argparse.ArgumentParser(description=__doc__.split("\n")[0])
    names = ",".join(connectors(POOL_BYTES))
    parser.add_argument("--connectors", default=names, help="names, with commas between")
    parser.add_argument("--device", default="cuda", choices=("cuda", "cpu"))
    parser.add_argument("--rounds", type=int, default=9, help="prompts for each engine")
    parser.add_argument("--tokens", type=int, default=8192, help="tokens of a prompt")
    parser.add_argument("--gap-rounds", type=int, default=5, help="of requests beside others")
    parser.add_argument("--output-tokens", type=int, default=200, help="of each running request")
    parser.add_argument("--tensor-parallel", type=int, default=1, help="ranks of each engine")
    parser.add_argument("--small", action="store_true", help="a tiny model, to try the program")
    parser.add_argument("--json", type=Path, help="file for all samples")
    parser.add_argument("--check", action="store_true", help="fail when a ratio is missed")
    arguments = parser.parse_args()
    capacity = POOL_BYTES >> 4 if arguments.small else POOL_BYTES
    with ExitStack() as stack:
        try:
            chosen = chosen_connectors(stack, arguments.connectors, capacity)
        except ValueError as error:
            parser.error(str(error))
        shape = EngineShape(
            stack.enter_context(model_folder(small=arguments.small)),
            arguments.device,
            arguments.tokens + 1024,
            KV_TOKENS,
            arguments.tensor_parallel,
        )
        open_engine = partial(MeasuredEngine, shape, arguments.tokens)
        up = stack.enter_context(started(open_engine, chosen))
        if not up:
            print("no engine started")
            return 1
        record: dict[str, Any] = {
            "benchmark": "gpu_restore",
            "origin": origin(["torch", "numpy"], sys.argv[1:]),
            "vllm": vllm.__version__,
            "prompt_tokens": arguments.tokens,
            "tensor_parallel": arguments.tensor_parallel,
            "samples": take_rounds(up, arguments.rounds),
            "gaps": {},
        }
        save(arguments.json, record)
        print_report(record)
        if arguments.gap_rounds:
            for record["gaps"] in take_gaps(up, arguments.gap_rounds, arguments.output_tokens):
                save(arguments.json, record)
            print_report(record)
    missed = failures(record) + missing_umbp(chosen, up)
    return report_missed(missed, check=arguments.check)


if __name__ == "__main__":
    sys.exit(main())
