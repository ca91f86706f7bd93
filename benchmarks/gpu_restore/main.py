# SPDX-License-Identifier: Apache-2.0
"""Times the restore of long prompts on a GPU, compared with vLLM's own connectors in the same run.

python benchmarks/gpu_restore [--connectors ...] [--rounds 9] [--json FILE] [--check]

Every engine has the same model, with the shape of Llama-3.1-8B and dummy weights. Each engine
answers a prompt three times: without cached KV, with vLLM's prefix cache, and with restored KV.
A second part measures how much long prompts delay other requests that decode at the same time.
"""

import argparse
import sys
from contextlib import ExitStack
from functools import partial
from pathlib import Path
from typing import Any

from benchmarks.common.engines import (
    EngineShape,
    chosen_connectors,
    connectors,
    model_folder,
    set_environment,
)
from benchmarks.common.measure import origin
from benchmarks.common.processes import Child, Run, run_alone
from benchmarks.common.results import note, report_missed, save
from benchmarks.gpu_restore.report import failures, print_report, round_line

POOL_BYTES = 8 << 30
WARM_UP_ROUNDS = 2
"""Rounds that are not counted, because the first use compiles and allocates."""
GAP_WARM_UPS = 1
RUNNING = 16
"""Number of requests that decode while long prompts arrive."""
ARRIVALS = 4
KV_TOKENS = 40960
"""Enough for the arriving prompts and the running requests."""


def measure(arguments: argparse.Namespace, record: dict[str, Any], child: Child) -> None:
    """Adds an engine's rounds to ``record``, and saves it after each.

    Times between tokens are in ``record["gaps"][engine][kind][round]``.
    """
    record["vllm"] = child.call("release")
    for index in range(-WARM_UP_ROUNDS, arguments.rounds):
        sample = child.call("round", 100 + index)
        if index >= 0:
            record["samples"].setdefault(child.name, []).append(sample)
            save(arguments.json, record)
            print(f"{child.name}: {round_line(sample)}", flush=True)
    for index in range(-GAP_WARM_UPS, arguments.gap_rounds) if arguments.gap_rounds else ():
        kinds = gaps_of_a_round(child, arguments.output_tokens)
        if index >= 0:
            for kind, gaps in kinds.items():
                record["gaps"].setdefault(child.name, {}).setdefault(kind, []).append(gaps)
            save(arguments.json, record)
            note(f"gaps {index + 1} of {arguments.gap_rounds}")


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
    parser.add_argument("--json", type=Path, help="file for all samples, written after each round")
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
        record: dict[str, Any] = {
            "benchmark": "gpu_restore",
            "origin": origin(["torch", "numpy"], sys.argv[1:]),
            "prompt_tokens": arguments.tokens,
            "tensor_parallel": arguments.tensor_parallel,
            "samples": {},
            "gaps": {},
        }
        set_environment(arguments.device)
        factory = "benchmarks.gpu_restore.engine:MeasuredEngine"
        take = partial(measure, arguments, record)
        failed = run_alone(
            [Run(one.name, factory, (shape, arguments.tokens, one), take) for one in chosen]
        )
    if not record["samples"]:
        print("no engine was measured")
        return 1
    print_report(record)
    missed = failures(record) + [f"{name} failed" for name in failed if name.startswith("umbp")]
    return report_missed(missed, check=arguments.check)


if __name__ == "__main__":
    sys.exit(main())
