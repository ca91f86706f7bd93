# SPDX-License-Identifier: Apache-2.0
"""Holds the clock's times against the samples that benchmarks/serve has taken on an H200.

python -m benchmarks.hits.clock.samples [SAMPLES]

The samples have the mean time of each kind of step, but not its requests. So the clock gets the
mean batch and the mean context of all rounds.
"""

import argparse
import json
from collections.abc import Iterator, Mapping, Sequence
from pathlib import Path
from statistics import fmean, median
from typing import Any, Final, NamedTuple, TypeAlias

from benchmarks.hits.clock.cases import STEP_TOKENS
from benchmarks.hits.clock.times import GEMMA_4B, TIMES, Times

Case: TypeAlias = Mapping[str, Any]

SAMPLES: Final = Path(__file__).parents[2] / "results" / "steps_h200.json"
_MODELS: Final = {
    "Llama-3.1-8B": TIMES["llama"],
    "Qwen3.5-9B": TIMES["qwen3.5"],
    "Gemma-3-4B": GEMMA_4B,
}
_ROW: Final = "{:<14}{:<21}{:<18}{:<18}{:>10}{:>10}{:>7}"


class Comparison(NamedTuple):
    """One time, on the GPU and on the clock."""

    what: str
    connector: str
    measured_s: float
    modelled_s: float

    @property
    def ratio(self) -> float:
        """Above 1, the clock is slower than the GPU."""
        return self.modelled_s / self.measured_s


def _one_prompt(case: Case, times: Times) -> Iterator[Comparison]:
    """A hit on the GPU has all costs of a first token but the prefill, or the copy."""
    for name, rounds in case["samples"].items():
        cold_s, hit_s, restored_s, tokens, restored = (
            median(one[field] for one in rounds)
            for field in ("cold_s", "hit_s", "restored_s", "hit_cached", "restored_cached")
        )
        yield Comparison("prefill", name, cold_s - hit_s, times.prefill_s(0, tokens))
        if restored:
            yield Comparison("load", name, restored_s - hit_s, times.copy_s(restored))


def _first_turns(case: Case, times: Times) -> Iterator[Comparison]:
    """All first prompts come at once, so the last waits for the prefill of all."""
    load, rounds = case["load"], [one for some in case["samples"].values() for one in some]
    yield Comparison("lone step", "all", median(one["step_s"] for one in rounds), times.step_s)
    count, system, tokens = (
        load["conversations"],
        load["system_tokens"],
        fmean(load["first_tokens"]),
    )
    if load["opens_apart"]:
        prefill_s = times.prefill_s(0, system) + count * times.prefill_s(system, system + tokens)
        steps = (system + count * tokens) / STEP_TOKENS
        measured_s = median(max(one["first_s"][0]) for one in rounds)
        yield Comparison("first turns", "all", measured_s, prefill_s + steps * times.step_s)


def _steps(case: Case, times: Times) -> Iterator[Comparison]:
    for name, timeline in case.get("timelines", {}).items():
        rounds, kinds = case["samples"][name], timeline["steps"]
        prompt, cached, answer = (
            fmean(one[f"{field}_tokens"] for one in rounds)
            for field in ("prompt", "cached", "answer")
        )
        turns = sum(map(len, rounds[0]["first_s"][case["load"]["opens_apart"] :]))
        batch = (answer - turns) / sum(one["count"] for one in kinds.values())
        decode_s = times.decode_s(batch, batch * (prompt + answer / 2) / turns)
        prefill_s = turns * times.prefill_s(cached / turns, prompt / turns)
        for kind in ("decode", "prefill"):
            steps = [one for label, one in kinds.items() if label.startswith(kind)]
            if count := sum(one["count"] for one in steps):
                measured_s = sum(one["count"] * one["GPU"] for one in steps) / count / 1000
                step_s = (
                    times.mixed_s(decode_s, prefill_s / count) if kind == "prefill" else decode_s
                )
                yield Comparison(f"{kind} steps", name, measured_s, step_s)


def compare(path: Path) -> Iterator[tuple[str, str, Comparison]]:
    """Yields each comparison with its model and its case."""
    for name, case in json.loads(path.read_text(encoding="utf-8"))["cases"].items():
        if (times := _MODELS.get(case["model"])) is None or not case["samples"]:
            continue
        fields = next(iter(case["samples"].values()))[0]
        if "cold_s" in fields:
            yield from ((case["model"], name, one) for one in _one_prompt(case, times))
        elif "first_s" in fields:
            found = (*_first_turns(case, times), *_steps(case, times))
            yield from ((case["model"], name, one) for one in found)


def main(arguments: Sequence[str] | None = None) -> None:
    """Prints a row for each comparison."""
    parser = argparse.ArgumentParser(description=__doc__.split("\n")[0])
    parser.add_argument("samples", nargs="?", type=Path, default=SAMPLES, help="from serve --json")
    path = parser.parse_args(arguments).samples
    try:
        rows = list(compare(path))
    except (OSError, ValueError, LookupError, TypeError, AttributeError) as error:
        parser.exit(2, f"cannot use {path} ({error!r}); name samples of benchmarks/serve\n")
    print(_ROW.format("model", "case", "time", "connector", "H200 ms", "clock ms", "ratio"))
    for model, case, one in rows:
        numbers = (f"{1000 * seconds:.1f}" for seconds in (one.measured_s, one.modelled_s))
        print(_ROW.format(model, case, one.what, one.connector, *numbers, f"{one.ratio:.2f}"))


if __name__ == "__main__":
    main()
