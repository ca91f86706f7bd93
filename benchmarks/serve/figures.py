# SPDX-License-Identifier: Apache-2.0
"""Turns the samples of a round into figures."""

import math
import statistics
from collections.abc import Callable, Mapping, Sequence
from typing import Any, Final

from benchmarks.common.measure import percentile
from benchmarks.serve.cases import GAPS, NO_HITS, RESTORE, SMALL_POOL, UNDER_LOAD

Rounds = Sequence[Mapping[str, Any]]
_Figures = dict[str, Callable[[Mapping[str, Any]], float]]

TURN: Final = "end-to-end latency"
THROUGHPUT: Final = "tokens/s"
TURNS: Final = "turns/min"
COMPUTED: Final = "prefill tokens"
QUARTILE_ROUNDS: Final = 5


def timed_turns(sample: Mapping[str, Any]) -> dict[tuple[int, int], float]:
    """Returns the times to the first token, by turn and user. First turns count only if alone."""
    turns = list(enumerate(sample.get("first_s") or [[sample["restored_s"]]]))
    return {(at, user): one for at, turn in turns[1:] or turns for user, one in enumerate(turn)}


def first_s(sample: Mapping[str, Any]) -> list[float]:
    """Returns the times to the first token. If there are follow-up questions, only theirs."""
    return list(timed_turns(sample).values())


def turn_s(sample: Mapping[str, Any]) -> float:
    """Returns the mean time from a question to its answer's last token, of all turns on the clock.

    An answer has one token more than gaps, and turns before the clock stand first in ``first_s``.
    """
    if "answer_tokens" not in sample:
        return float(sample.get("turn_s", math.nan))
    count: int = sample["answer_tokens"] - len(sample["gaps_s"])
    firsts = [one for turn in sample["first_s"] for one in turn][-count:]
    return math.fsum([*firsts, *sample["gaps_s"]]) / count


_TIMES: Final[_Figures] = {
    TURN: lambda sample: 1e3 * turn_s(sample),
    "TTFT mean": lambda sample: 1e3 * statistics.fmean(first_s(sample)),
    "TTFT p50": lambda sample: 1e3 * statistics.median(first_s(sample)),
    "TTFT p90": lambda sample: 1e3 * percentile(first_s(sample), 0.9),
    "ITL mean": lambda sample: 1e3 * (sample.get("gap_s") or statistics.fmean(sample["gaps_s"])),
    "ITL p50": lambda sample: 1e3 * statistics.median(sample["gaps_s"]),
    "ITL p99": lambda sample: 1e3 * percentile(sample["gaps_s"], 0.99),
}
"""Milliseconds to the last token, to the first token (TTFT) and between tokens (ITL)."""
_OF_CONVERSATIONS: Final[_Figures] = {
    **_TIMES,
    THROUGHPUT: lambda sample: sample.get("answer_tokens", math.nan) / sample["total_s"],
    "lone step": lambda sample: 1e3 * sample.get("step_s", math.nan),
    "total s": lambda sample: sample["total_s"],
    "GPU idle s": lambda sample: math.nan if sample["gpu_idle_s"] is None else sample["gpu_idle_s"],
    COMPUTED: lambda sample: sample["prompt_tokens"] - sample["cached_tokens"],
    "cached %": lambda sample: 100 * sample["cached_tokens"] / sample["prompt_tokens"],
    "restored %": lambda sample: 100 * sample["restored_tokens"] / sample["prompt_tokens"],
    "loaded GB": lambda sample: (sample.get("loaded_bytes") or math.nan) / 1e9,
    "preempted": lambda sample: sample["preemptions"],
}
_OF_A_RESTORE: Final[_Figures] = {
    "cold": lambda sample: 1e3 * sample["cold_s"],
    "GPU hit": lambda sample: 1e3 * sample["hit_s"],
    "restored": lambda sample: 1e3 * sample["restored_s"],
    "tokens restored": lambda sample: sample["restored_cached"],
    "loaded MB": lambda sample: (sample.get("loaded_bytes") or math.nan) / 1e6,
}
_OF_GAPS: Final[_Figures] = {
    "ITL p99, quiet": lambda sample: 1e3 * percentile(sample["quiet"], 0.99),
    "with hits": lambda sample: 1e3 * percentile(sample["hits"], 0.99),
    "with restores": lambda sample: 1e3 * percentile(sample["restores"], 0.99),
}
_UNDER_LOAD: Final[_Figures] = {
    TURNS: lambda sample: 60 * sample["ended_turns"] / sample["total_s"],
    **{name: _TIMES[name] for name in ("TTFT p50", "TTFT p90")},
    "TTFT longest": lambda sample: 1e3 * max(first_s(sample)),
    "computed %": lambda sample: 100 * (1 - sample["cached_tokens"] / sample["prompt_tokens"]),
    **{name: _OF_CONVERSATIONS[name] for name in (TURN, "ITL mean", "lone step", "preempted")},
}
FIGURES: Final = _OF_CONVERSATIONS | _OF_A_RESTORE | _OF_GAPS | _UNDER_LOAD
MAIN_FIGURES: Final = (
    TURNS,
    TURN,
    "TTFT p50",
    "ITL mean",
    THROUGHPUT,
    "cold",
    "GPU hit",
    "restored",
    *_OF_GAPS,
)


def figures_of(kind: str) -> list[str]:
    """Returns the names of the figures of a case."""
    if kind in UNDER_LOAD:
        return list(_UNDER_LOAD)
    return list({RESTORE: _OF_A_RESTORE, GAPS: _OF_GAPS}.get(kind, _OF_CONVERSATIONS))


def values(rounds: Rounds, figure: str) -> list[float]:
    """Returns a figure for each round."""
    return [FIGURES[figure](sample) for sample in rounds]


def median(rounds: Rounds, figure: str) -> float:
    """Returns the median of a figure over all rounds."""
    return statistics.median(values(rounds, figure))


def spread(of_rounds: Sequence[float]) -> tuple[float, float]:
    """Returns the lowest and the highest value, or the quartiles if there are enough rounds."""
    if len(of_rounds) < QUARTILE_ROUNDS:
        return min(of_rounds), max(of_rounds)
    first, _, third = statistics.quantiles(of_rounds, n=4, method="inclusive")
    return first, third


def has_restored(kind: str, rounds: Rounds) -> bool:
    """Says whether a connector did its work. One that did not is too easy to beat."""
    if kind == RESTORE:
        # A connector's unit may be larger than a block.
        return all(one["restored_cached"] >= 0.9 * one["hit_cached"] > 0 for one in rounds)
    if kind in (NO_HITS, *SMALL_POOL, *UNDER_LOAD):
        # A working pool may have no hit here. Files of earlier releases lack the warm-up.
        return any(one["restored_tokens"] or one.get("warm_up_restored", 1) for one in rounds)
    return all(one.get("restored_tokens", kind == GAPS) for one in rounds)


def round_line(kind: str, sample: Mapping[str, Any]) -> str:
    """Returns the main figures of one round."""
    shown = [one for one in figures_of(kind) if one in (*MAIN_FIGURES, "restored %", "computed %")]
    return ", ".join(f"{figure} {FIGURES[figure](sample):.1f}" for figure in shown)
