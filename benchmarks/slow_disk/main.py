# SPDX-License-Identifier: Apache-2.0
"""Times prompts that come back from a throttled disk, beside the same engine without a connector.

python benchmarks/slow_disk [--speeds 0.1,1,10] [--rounds 3] [--json FILE] [--check]
"""

import argparse
import contextlib
import itertools
import multiprocessing
import random
import statistics
import sys
import tempfile
from collections.abc import Iterator, Mapping
from concurrent.futures import ProcessPoolExecutor
from pathlib import Path
from typing import Any, Final

from benchmarks.common.results import note, report_missed, save
from benchmarks.slow_disk import engine
from umbp.demo.random_model import make_model

MODEL: Final = {
    "architectures": ["LlamaForCausalLM"],
    "model_type": "llama",
    "hidden_size": 512,
    "intermediate_size": 2048,
    "num_hidden_layers": 4,
    "num_attention_heads": 8,
    "num_key_value_heads": 2,
    "vocab_size": 512,
    "max_position_embeddings": 16384,
}
TOKEN_BYTES: Final = 4 * 2 * 2 * 64 * 4

NONE, ALWAYS, AUTO = "no connector", "always", "auto"
RETURNING: Final = 8
POOL_PROMPTS: Final = 4
"""Host memory holds this many prompts, so the returning ones are only on disk."""
ANSWER_TOKENS: Final = 16

Figures = dict[str, dict[str, list[float]]]
"""By engine, the samples of each figure."""


class Contest:
    """Gives the same prompts to each engine in turn, and compares their answers."""

    def __init__(self, engines: Mapping[str, ProcessPoolExecutor], tokens: int) -> None:
        self._engines, self._tokens = engines, tokens
        self._seeds = itertools.count()
        self._returning = self._new(RETURNING)
        self.different_answers = 0

    def _new(self, count: int) -> list[list[int]]:
        chances = map(random.Random, itertools.islice(self._seeds, count))
        return [one.choices(range(3, 500), k=self._tokens + 1) for one in chances]

    def _serve(self, prompts: list[list[int]], answer_tokens: int) -> dict[str, engine.Served]:
        served = {
            name: one.submit(engine.serve, prompts, answer_tokens).result()
            for name, one in self._engines.items()
        }
        self.different_answers += sum(
            one.answers != served[NONE].answers for one in served.values()
        )
        return served

    def fill(self) -> float:
        """Stores the returning prompts. Returns how fast an engine computes, in bytes a second."""
        times = [self._serve([one], 1)[NONE].total_s for one in self._returning]
        return self._tokens * TOKEN_BYTES / statistics.median(times)

    def _spill(self) -> None:
        others = self._new(POOL_PROMPTS)
        for name in (ALWAYS, AUTO):
            self._engines[name].submit(engine.serve, others, 1).result()

    def measure(self, bytes_per_s: float, rounds: int) -> Figures:
        for one in self._engines.values():
            one.submit(engine.set_rate, bytes_per_s).result()
        figures: Figures = {
            name: {"first": [], "cached": [], "queue": []} for name in self._engines
        }
        self._spill()
        for at, prompt in enumerate(self._returning):
            for name, served in self._serve([prompt], 1).items():
                if at >= 2:  # The engine has then measured the new rate.
                    figures[name]["first"].append(served.total_s)
                    figures[name]["cached"].append(served.cached_tokens / self._tokens)
        for _ in range(rounds):
            self._spill()
            prompts = self._returning + self._new(RETURNING // 2)
            random.Random(0).shuffle(prompts)
            for name, served in self._serve(prompts, ANSWER_TOKENS).items():
                figures[name]["queue"].append(served.total_s)
        return figures


@contextlib.contextmanager
def open_engines(folder: Path, tokens: int) -> Iterator[dict[str, ProcessPoolExecutor]]:
    model, prompt_bytes = str(make_model(folder / "model", MODEL)), tokens * TOKEN_BYTES
    with contextlib.ExitStack() as stack:
        engines = {}
        for name in (NONE, ALWAYS, AUTO):
            note(f"starting: {name}")
            options = {
                "total_capacity_bytes": POOL_PROMPTS * prompt_bytes,
                "disk_path": str(folder / name),
                "disk_capacity_bytes": 1000 * prompt_bytes,
                "disk_restore": name,
                "timeout_ms": 600_000,
            }
            process = ProcessPoolExecutor(1, multiprocessing.get_context("spawn"))
            engines[name] = stack.enter_context(process)
            process.submit(engine.start, model, tokens, None if name == NONE else options).result()
        yield engines


def missed_limits(speed: float, figures: Figures) -> Iterator[str]:
    first = {name: statistics.median(one["first"]) for name, one in figures.items()}
    if first[AUTO] > 1.2 * min(first[NONE], first[ALWAYS]) + 0.25:
        yield f"at speed {speed:g}, the first token takes {first[AUTO]:.2f} s"
    if min(figures[AUTO]["queue"]) > max(figures[ALWAYS]["queue"]):
        yield f"at speed {speed:g}, the queue ends later than if all is restored, in each round"


def show(speed: float, figures: Figures) -> None:
    for name, one in figures.items():
        queue = one["queue"]
        print(
            f"{speed:>5g}  {name:<12}  {statistics.median(one['first']):>11.2f}  "
            f"{statistics.mean(one['cached']):>8.0%}  {statistics.median(queue):>6.2f} "
            f"({min(queue):.2f} to {max(queue):.2f})",
            flush=True,
        )


def main() -> int:
    """Runs the benchmark, and returns the exit status."""
    parser = argparse.ArgumentParser(description=__doc__.splitlines()[0])
    parser.add_argument(
        "--speeds",
        type=lambda text: [float(one) for one in text.split(",")],
        default=[0.1, 1.0, 10.0],
        help="the disk's rates, as multiples of the rate at which the engine prefills KV",
    )
    parser.add_argument("--tokens", type=int, default=1024, help="of a prompt")
    parser.add_argument("--rounds", type=int, default=3, help="with a full queue")
    parser.add_argument("--folder", type=Path, help="on the disk; default: a temporary one")
    parser.add_argument("--json", type=Path, help="write all samples to this file")
    parser.add_argument("--check", action="store_true", help="fail if a limit is exceeded")
    arguments = parser.parse_args()
    if min(*arguments.speeds, arguments.rounds) <= 0 or arguments.tokens < engine.BLOCK_TOKENS:
        parser.error(
            f"give positive --speeds and --rounds, and {engine.BLOCK_TOKENS} or more --tokens"
        )
    missed: list[str] = []
    with (
        tempfile.TemporaryDirectory(dir=arguments.folder) as folder,
        open_engines(Path(folder), arguments.tokens) as engines,
    ):
        contest = Contest(engines, arguments.tokens)
        computed_per_s = contest.fill()
        record: dict[str, Any] = {"computed_bytes_per_s": computed_per_s, "speeds": {}}
        print(
            f"The engine prefills {computed_per_s / 1e6:.1f} MB of KV a second. Times are seconds."
        )
        print("speed  engine        first token  restored   queue")
        for speed in arguments.speeds:
            figures = contest.measure(speed * computed_per_s, arguments.rounds)
            record["speeds"][speed] = figures
            show(speed, figures)
            save(arguments.json, record)
            missed += missed_limits(speed, figures)
    if contest.different_answers:
        missed.append(f"{contest.different_answers} calls had other answers than without umbp")
    return report_missed(missed, check=arguments.check or bool(contest.different_answers))


if __name__ == "__main__":
    sys.exit(main())
