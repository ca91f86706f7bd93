# SPDX-License-Identifier: Apache-2.0
"""Sums up what a check has found, as JSON and as a table."""

import statistics
import sys
from collections.abc import Iterator, Sequence
from typing import Final

import attrs

from umbp.check.client import ModelAnswer
from umbp.check.compare import distance, limits_of, unrelated_distance
from umbp.check.engine import Outcome
from umbp.check.run import Findings
from umbp.check.verdict import PromptGroup, Verdict
from umbp.utils.console import open_console, print_rows, say

COLUMNS: Final = (
    "",
    "tokens\nrestored",
    "share\nrestored",
    "equal\n2 hits",
    "equal\nrestored",
    "distance\n2 hits",
    "distance\nrestored",
    "ms\nprefill",
    "ms\nhit",
    "ms\nrestored",
)
_OF_HITS: Final = ("equal_hits", "codes_hit", "hit_distance", "hit_first_token_s")
"""Chats have no hits."""


@attrs.frozen
class ReportRow:
    """The figures of a group. Distances and times are medians.

    Attributes:
        restored_share: Of the tokens that a hit covers, without the system prompt.
        equal_hits: For how many prompts both hits have the same tokens.
        equal_restored: For how many prompts every restored answer has the tokens of a hit.
        codes_hit: How many answers after a hit have the code from their log.
    """

    prompts: int
    prompt_tokens: int
    restored_tokens: int
    restored_share: float
    equal_hits: int
    equal_restored: int
    codes_hit: int
    codes_restored: int
    hit_distance: float
    restored_distance: float
    restored_distance_max: float
    noise_max: float
    computed_first_token_s: float
    hit_first_token_s: float
    restored_first_token_s: float


def _row(group: PromptGroup) -> ReportRow:
    trials = group.trials
    gaps = [gap for trial in trials for gap in trial.gaps]

    def first_token_s(answers: Sequence[ModelAnswer]) -> float:
        return statistics.median(answer.times_s[0] for answer in answers)

    def codes(answers: Sequence[ModelAnswer]) -> int:
        pairs = zip(trials, answers, strict=True)
        return sum(trial.prompt.case.log.code in answer.text for trial, answer in pairs)

    hits, restored = [one.hits[0] for one in trials], [one.restored[-1] for one in trials]
    return ReportRow(
        prompts=len(trials),
        prompt_tokens=len(trials[0].prompt.tokens),
        restored_tokens=group.restored_tokens,
        restored_share=group.restored_share,
        equal_hits=sum(one.hits[0].tokens == one.hits[1].tokens for one in trials),
        equal_restored=sum(
            all(answer.tokens in [hit.tokens for hit in one.hits] for answer in one.restored)
            for one in trials
        ),
        codes_hit=codes(hits),
        codes_restored=codes(restored),
        hit_distance=statistics.median(distance(*trial.hits) for trial in trials),
        restored_distance=statistics.median(gaps),
        restored_distance_max=max(gaps),
        noise_max=limits_of(trials).worst,
        computed_first_token_s=first_token_s([trial.computed[0] for trial in trials]),
        hit_first_token_s=first_token_s(hits),
        restored_first_token_s=first_token_s(restored),
    )


def table(outcome: Outcome) -> list[list[str]]:
    """Returns the rows below ``COLUMNS``."""
    rows = []
    if outcome.conversations:
        rows.append(_cells("{prompts} at once", outcome.conversations))
    if outcome.chats:
        cells = zip(COLUMNS, _cells("{prompts} chats", outcome.chats), strict=True)
        rows.append(["-" if "hit" in column else cell for column, cell in cells])
    return rows + [_cells("needle {prompt_tokens:,}", one) for one in reversed(outcome.needles)]


def _cells(name: str, group: PromptGroup) -> list[str]:
    row = _row(group)
    return [
        name.format(**attrs.asdict(row)),
        f"{row.restored_tokens:,}",
        f"{row.restored_share:.0%}",
        f"{row.equal_hits}/{row.prompts}",
        f"{row.equal_restored}/{row.prompts}",
        f"{row.hit_distance:.4f}",
        f"{row.restored_distance:.4f}",
        f"{1000 * row.computed_first_token_s:,.0f}",
        f"{1000 * row.hit_first_token_s:,.0f}",
        f"{1000 * row.restored_first_token_s:,.0f}",
    ]


def notes(outcome: Outcome) -> Iterator[str]:
    """Yields what the table does not show, and what the verdict does not cover."""
    if outcome.conversations is None:
        return
    trials = outcome.conversations.trials
    limits, groups = limits_of(trials), [outcome.conversations, *outcome.needles]
    rows = [_row(group) for group in groups]
    yield "equal: same tokens; distance: change in log-probabilities; ms: TTFT (medians)"
    yield (
        f"A restore moved the answer to a conversation by {rows[0].restored_distance_max:.4f} at"
        f" most. Noise alone moved one by {limits.worst:.4f}."
    )
    unrelated = unrelated_distance(trials)
    yield (
        f"Another prompt's KV would move an answer by about {unrelated:.4f}. The check notices"
        f" {limits.many:.4f} in many answers, and {limits.single:.4f} in a single one."
    )
    if 2 * limits.many <= unrelated < limits.single:
        yield "So on this server it finds a fault of many loads, but may miss a fault of a few."
    if outcome.chats:
        rounding = statistics.median(trial.rounding for trial in outcome.chats.trials)
        yield f"Chats are compared with a full prefill. Rounding moves answers by {rounding:.4f}."
    yield (
        f"Of {sum(row.prompts for row in rows)} codes, the model found"
        f" {sum(row.codes_hit for row in rows)} after a hit, and"
        f" {sum(row.codes_restored for row in rows)} after a restore."
    )
    if outcome.unchecked:
        lengths = " and ".join(f"{length:,}" for length in outcome.unchecked)
        yield f"Needles of {lengths} tokens missed, so they are not checked."
    if any(counts.of_others for group in groups for counts in group.restores):
        yield "Other clients used the server. The restored tokens are a lower bound."


def as_json(findings: Findings) -> dict[str, object]:
    return {
        **_verdict(findings.verdict),
        "model": findings.server and findings.server.model,
        "engines": [_engine(outcome) for outcome in findings.outcomes],
    }


def _verdict(verdict: Verdict) -> dict[str, object]:
    name = verdict.result.name.lower()
    return {"verdict": name, "cause": verdict.cause, "next_step": verdict.step or None}


def _chats(group: PromptGroup) -> dict[str, object]:
    row = attrs.asdict(_row(group))
    rounding = statistics.median(trial.rounding for trial in group.trials)
    return {name: row[name] for name in row if name not in _OF_HITS} | {"rounding": rounding}


def _engine(outcome: Outcome) -> dict[str, object]:
    group = outcome.conversations
    return {
        "engine": outcome.engine,
        **_verdict(outcome.verdict),
        "conversations": group and attrs.asdict(_row(group)),
        "needles": [attrs.asdict(_row(needle)) for needle in reversed(outcome.needles)],
        "unchecked_needles": outcome.unchecked,
        "longest_restore": outcome.longest_restore,
        "chats": outcome.chats and _chats(outcome.chats),
        "limits": group and attrs.asdict(limits_of(group.trials)),
        "unrelated_distance": group and unrelated_distance(group.trials),
    }


def print_findings(findings: Findings) -> None:
    for outcome in findings.outcomes:
        if len(findings.outcomes) > 1:
            say("", f"engine {outcome.engine}: {outcome.verdict.result.name.lower()}")
        if outcome.conversations is not None:
            say()
            rows = table(outcome)
            console = open_console(sys.stdout)
            console.width = max(console.width, 120)  # A narrow table would cut numbers short.
            print_rows(console, COLUMNS, rows, numbers=True)
            say("", *notes(outcome))
    verdict = findings.verdict
    say("", f"{verdict.result.name.lower()}: {verdict.cause}")
    if verdict.step:
        say(f"next: {verdict.step}")
