# SPDX-License-Identifier: Apache-2.0
"""Asks SmolLM2 about long logs, to compare answers from restored KV with those from vLLM's cache.

python benchmarks/needle [--lengths N ...] [--depths D ...] [--cases N] [--json FILE]

The exit status is 0 if all answers match, 2 for wrong arguments, and 1 for any other failure.
"""

import argparse
import json
import sys
import time
from pathlib import Path
from typing import Any

from benchmarks.needle.outcome import Outcome
from benchmarks.needle.prompts import make_cases
from benchmarks.needle.run import answer_all
from umbp.cli import engine
from umbp.cli.chat_model import MODEL, fetch_model
from umbp.cli.console import RunFailed, print_rows, run_with_log, step
from umbp.connector.start.config import read_options
from umbp.errors import ConfigError, UmbpError

LENGTHS_TOKENS = (500, 1500, 3000, 5000, 7500)
DEPTHS = (0.0, 0.25, 0.5, 0.75, 1.0)


def main() -> int:
    """Runs the benchmark and returns the exit status."""
    parsed = _parse()
    try:
        _check(parsed)
        outcome = run_with_log("needle", lambda console: _measure(parsed, console))
    except (UmbpError, RunFailed) as error:
        print(f"needle: {' '.join(str(error).split())}", file=sys.stderr)
        return 2 if isinstance(error, ConfigError) else 1
    faults = outcome.faults()
    for fault in faults:
        print(f"needle: {fault}", file=sys.stderr)
    return 1 if faults else 0


def _parse() -> argparse.Namespace:
    parser = argparse.ArgumentParser(
        prog="needle", description=__doc__.partition("\n")[0], allow_abbrev=False
    )
    parser.add_argument(
        "--lengths", type=int, nargs="+", default=LENGTHS_TOKENS, metavar="N", help="tokens"
    )
    parser.add_argument(
        "--depths", type=float, nargs="+", default=DEPTHS, metavar="D", help="from 0 to 1"
    )
    parser.add_argument("--cases", type=int, default=2, metavar="N", help="prompts in each cell")
    parser.add_argument("--max-tokens", type=int, default=32, metavar="N", help="longest answer")
    parser.add_argument("--backend", default="memory", metavar="NAME")
    parser.add_argument("--model", default=MODEL, help="name or folder")
    parser.add_argument("--json", type=Path, metavar="FILE", help="write every answer as JSON")
    return parser.parse_args()


def _check(parsed: argparse.Namespace) -> None:
    """Refuses arguments that would otherwise fail only after a long time."""
    engine.check_installed()
    longest = engine.MODEL_TOKENS_MAX - parsed.max_tokens
    for name, values, least, most in (
        ("--lengths", parsed.lengths, 1, longest),
        ("--depths", parsed.depths, 0, 1),
        ("--cases", [parsed.cases], 1, 1000),
        ("--max-tokens", [parsed.max_tokens], 1, 1000),
    ):
        for value in values:
            if not least <= value <= most:
                raise ConfigError(f"{name} is {value}, expected from {least} to {most}")
    if parsed.json is not None and not parsed.json.absolute().parent.is_dir():
        raise ConfigError(f"--json {parsed.json}: its folder does not exist, create it")
    _, backend, _ = read_options(engine.connector_options(parsed.backend, {}))
    backend.check_available()


def _measure(parsed: argparse.Namespace, console: Any) -> Outcome:
    begun_s = time.monotonic()
    directory = fetch_model(parsed.model, console)
    with step(console, f"starting vLLM with umbp, backend {parsed.backend}"):
        started = engine.DemoEngine(directory, engine.connector_options(parsed.backend, {}))
    try:
        cases = list(make_cases(parsed.lengths, parsed.depths, parsed.cases))
        outcome = answer_all(cases, started, max_tokens=parsed.max_tokens, console=console)
    finally:
        started.close()
    console.print("\nretrieved after a local hit | after a restore, of the prompts in each cell\n")
    print_rows(console, *outcome.table())
    summary = f"\n{outcome.summary()}; {time.monotonic() - begun_s:.0f} s"
    console.print(summary, markup=False, soft_wrap=True)
    if parsed.json is not None:
        parsed.json.write_text(json.dumps(outcome.as_json(), indent=2) + "\n", encoding="utf-8")
    return outcome


if __name__ == "__main__":
    sys.exit(main())
