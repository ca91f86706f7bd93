# SPDX-License-Identifier: Apache-2.0
"""Times engines under load, with umbp and with vLLM's own connectors.

python benchmarks/conversations [--connectors ...] [--cases ...] [--rounds 3] [--json FILE]
python benchmarks/conversations --summary

In a conversation, a simulated user asks, waits for the whole answer, pauses, and asks again. Each
prompt contains the conversation so far. All engines have a model with the shape of Llama-3.1-8B and
dummy weights. All get the same conversations, and each has the GPU to itself.
"""

import argparse
import json
import sys
from collections.abc import Iterator, Mapping, Sequence
from contextlib import ExitStack
from functools import partial
from pathlib import Path
from typing import Any, Final

import attrs

from benchmarks.common import engines
from benchmarks.common.measure import origin
from benchmarks.common.processes import PATIENCE_S, Child, Run, run_alone
from benchmarks.common.results import report_missed, save
from benchmarks.conversations.cases import (
    LOADS,
    POOL_SHARE,
    RESTORE,
    SMALL_LOADS,
    SUMMARY,
    Memory,
    plan,
)
from benchmarks.conversations.load import Load
from benchmarks.conversations.report import failures, print_report, round_line

STEP_TOKENS: Final = 8192
"""The default of ``vllm serve`` on large GPUs."""
ENGINE: Final = "benchmarks.conversations.engine:ChatEngine"


def make_parser() -> argparse.ArgumentParser:
    """Returns the parser of the command line."""
    parser = argparse.ArgumentParser(description=__doc__.split("\n")[0])
    add = parser.add_argument
    add("--summary", action="store_true", help="the README's engines and cases, in one round")
    add("--connectors", help="names, with commas between; NAME:OPTION=JSON adds an option")
    add("--cases", help=f"some of {','.join(LOADS)}; the default is chat")
    add("--option", action="append", default=[], metavar="NAME=JSON", help="for each umbp engine")
    add("--also", type=Path, action="append", default=[], help="another checkout of umbp")
    add("--device", default="cuda", choices=("cuda", "cpu"))
    add("--rounds", type=int, help="of each case, for each engine; the default is 3")
    add("--restores", type=int, default=7, help="rounds of the case restore")
    add("--pause", type=float, help="mean seconds between two turns")
    add("--conversations", type=int, help="how many there are in a round")
    add(
        "--pool-share",
        type=float,
        default=POOL_SHARE,
        help="how much of all conversations fits into host memory, in chat and agent",
    )
    add("--small", action="store_true", help="a tiny model, to try the program")
    add("--patience", type=float, default=PATIENCE_S, help="most seconds for a start or a round")
    add("--logs", type=Path, help="folder for the engines' logs")
    add("--json", type=Path, help="file for all samples, written after each round")
    add("--show", type=Path, help="print the tables of a file from --json, and measure nothing")
    add("--check", action="store_true", help="fail when a ratio is missed")
    return parser


def chosen_cases(arguments: argparse.Namespace) -> dict[str, Sequence[str]]:
    """Returns the cases of each engine."""
    usual = SUMMARY if arguments.summary else [*engines.connectors(0), engines.FLOOR]
    names = arguments.connectors.split(",") if arguments.connectors else list(usual)
    names += [path.resolve().name for path in arguments.also]
    cases = arguments.cases.split(",") if arguments.cases else []
    if unknown := sorted(set(cases) - set(LOADS)):
        raise ValueError(f"--cases has {unknown}, expected some of {list(LOADS)}")
    if not arguments.summary:
        return dict.fromkeys(names, cases or ["chat"])
    return {
        name: [
            case
            for case in SUMMARY.get(name.partition(":")[0], SUMMARY["umbp memory"])
            if not cases or case in cases
        ]
        for name in names
    }


def chosen_load(arguments: argparse.Namespace, case: str) -> Load:
    """Returns the load of a case, with the user's changes."""
    load = (SMALL_LOADS if arguments.small else LOADS)[case]
    if arguments.pause is not None:
        load = attrs.evolve(load, pause_s=arguments.pause)
    if arguments.conversations and case != RESTORE:
        load = attrs.evolve(load, conversations=arguments.conversations)
    return load


def make_runs(
    stack: ExitStack, arguments: argparse.Namespace, record: dict[str, Any]
) -> Iterator[Run]:
    """Yields each start of an engine. Raises ``ValueError`` for wrong arguments."""
    chosen = chosen_cases(arguments)
    loads = {case: chosen_load(arguments, case) for cases in chosen.values() for case in cases}
    model = stack.enter_context(engines.model_folder(small=arguments.small))
    checkouts = {path.resolve().name: path for path in arguments.also}
    for name, all_cases in chosen.items():
        for memory, cases in plan(name, all_cases, loads, arguments.pool_share).items():
            own = {case: loads[case] for case in cases}
            max_tokens = max(load.max_tokens for load in own.values())
            shape = engines.EngineShape(
                model, arguments.device, max_tokens, memory.kv_tokens, step_tokens=STEP_TOKENS
            )
            capacity_bytes = memory.pool_tokens * shape.token_bytes
            if name in checkouts:
                connector = engines.checkout(checkouts[name], capacity_bytes)
            else:
                (connector,) = engines.chosen_connectors(stack, name, capacity_bytes)
                if name.startswith("umbp"):
                    connector = connector.with_options([*arguments.option, *name.split(":")[1:]])
            take = partial(measure, arguments, record, own, memory)
            yield Run(name, ENGINE, (shape, connector), take, connector.source)


def measure(
    arguments: argparse.Namespace,
    record: dict[str, Any],
    loads: Mapping[str, Load],
    memory: Memory,
    child: Child,
) -> None:
    """Runs some cases on one engine. Prints and saves the results of each round."""
    record["vllm"] = child.call("release")
    for case, load in loads.items():
        method, rounds = "round", arguments.rounds or (1 if arguments.summary else 3)
        if case == RESTORE:
            method, rounds = "restore", arguments.restores
            child.call(method, load, "first of this length")
        for index in range(rounds):
            sample = child.call(method, load, f"{case} {index}")
            empty = {"load": attrs.asdict(load), "memory": {}, "samples": {}}
            of_case = record["cases"].setdefault(case, empty)
            of_case["memory"][child.name] = attrs.asdict(memory)
            of_case["samples"].setdefault(child.name, []).append(sample)
            if not arguments.cases and not arguments.summary:
                # Programs that know no cases read these entries.
                record |= {"kv_tokens": record.get("kv_tokens", memory.kv_tokens), **of_case}
            save(arguments.json, record)
            print(f"  {case}: {round_line(case, sample)}", flush=True)


def main() -> int:
    """Runs the benchmark, prints the results, and returns the exit status."""
    parser = make_parser()
    arguments = parser.parse_args()
    record: dict[str, Any] = {
        "benchmark": "conversations",
        "origin": origin(["torch", "numpy"], sys.argv[1:]),
        "cases": {},
    }
    failed = []
    with ExitStack() as stack:
        try:
            if arguments.show:
                record = json.loads(arguments.show.read_text(encoding="utf-8"))
            runs = [] if arguments.show else list(make_runs(stack, arguments, record))
            if arguments.json:
                arguments.json.touch()
        except (OSError, ValueError) as error:
            parser.error(str(error))
        if runs:
            engines.set_environment(arguments.device)
            failed = run_alone(runs, logs=arguments.logs, patience_s=arguments.patience)
    cases = record.get("cases", {"chat": record})
    if not cases:
        print("no engine was measured")
        return 1
    print_report(cases)
    missed = failures(cases) + [f"{name} failed" for name in failed if name.startswith("umbp")]
    return report_missed(missed, check=arguments.check)


if __name__ == "__main__":
    sys.exit(main())
