# SPDX-License-Identifier: Apache-2.0
"""Decides whether an engine restores right."""

import enum
import statistics
from collections.abc import Sequence
from typing import Final, NamedTuple

import attrs

from umbp.check.compare import Trial, limits_of, unrelated_distance
from umbp.check.server import Counts

ENOUGH: Final = 0.5
"""A group counts as checked if this share of it was restored."""

_SEVERAL: Final = 4
_GROSS_FACTOR: Final = 3.0
"""One answer that is this many times beyond its limit needs no second one."""
_QUIETER: Final = "check an idle server with trained weights, or set VLLM_BATCH_INVARIANT=1"


class Result(enum.Enum):
    """The verdicts, the gravest first. Their values are the exit statuses."""

    WRONG = 1
    UNDECIDED = 3
    RIGHT = 0


@attrs.frozen
class Verdict:
    """A verdict.

    Attributes:
        may_change: Whether answers differ so that another restore could decide.
        lacks_restores: Whether no answer stands out, but too little was restored.
    """

    result: Result
    cause: str
    step: str = ""
    may_change: bool = False
    lacks_restores: bool = False


@attrs.define
class PromptGroup:
    """Prompts that are restored at once: all conversations, or one needle.

    Attributes:
        hit_tokens: How many of their tokens came from the GPU's cache in a hit.
        restores: vLLM's counts, for each time that they were asked after an eviction.
    """

    trials: list[Trial]
    hit_tokens: int
    restores: list[Counts] = attrs.field(factory=list)

    @property
    def restored_tokens(self) -> int:
        """How many tokens were restored at least, the best time, whatever other clients got."""
        return max(0, *(counts.restored - counts.foreign for counts in self.restores))

    def start_over(self) -> None:
        """Forgets all restores."""
        self.restores.clear()
        for trial in self.trials:
            trial.restored.clear()

    def own_share(self, cached: int) -> float:
        """Returns the share of a hit that ``cached`` tokens are, without the system prompt."""
        shared = sum(trial.prompt.shared_tokens for trial in self.trials)
        return min(1, max(0, cached - shared) / max(1, self.hit_tokens - shared))

    @property
    def restored_share(self) -> float:
        """The share of the prompts' own tokens that was restored at least, the best time."""
        shared = sum(trial.prompt.shared_tokens for trial in self.trials)
        return max(
            self.own_share(counts.restored - counts.foreign + min(counts.hit, shared))
            for counts in self.restores
        )


def judge(conversations: PromptGroup, needles: Sequence[PromptGroup]) -> Verdict:
    """Returns the verdict. Wrong needs a clear difference, and right needs a proof."""
    trials = conversations.trials
    long_trials = [trial for needle in needles for trial in needle.trials]
    # Long prompts may be noisier. That must not raise the limit for a conversation.
    limits, long_limits = limits_of(trials), limits_of(trials + long_trials)
    gaps = [gap for trial in trials for gap in trial.gaps]
    shifted, median = sum(gap > limits.many for gap in gaps), statistics.median(gaps)
    outliers = _outliers(trials, limits.single) + _outliers(long_trials, long_limits.single)

    if (
        shifted >= max(_SEVERAL, len(gaps) / 4)
        or median > 2 * limits.median
        or len(outliers) >= _SEVERAL
        or len({outlier.restore for outlier in outliers}) > 1
        or any(outlier.times_limit > _GROSS_FACTOR for outlier in outliers)
    ):
        if not any(group.restored_tokens for group in (conversations, *needles)):
            return Verdict(
                Result.UNDECIDED,
                "answers changed after the eviction, but vLLM's counters prove no restore",
                "check the server while it is idle, and without its connector",
            )
        count = len(_outliers(trials, min(2 * limits.median, limits.many, limits.single)))
        count += len(_outliers(long_trials, long_limits.single))
        return Verdict(
            Result.WRONG,
            f"after a restore, {count} of {sum(len(one.restored) for one in trials + long_trials)}"
            " answers differ from the hits by more than this server's noise",
            "stop using this connector here, and send the output of --json to its authors",
        )
    if conversations.restored_share < ENOUGH and not outliers:
        return attrs.evolve(_too_few(conversations), lacks_restores=True)
    unrelated = unrelated_distance(trials)
    if unrelated < 2 * limits.many:
        cause = (
            f"wrong KV would not show: answers to different prompts differ by {unrelated:.2g}, and"
            f" noise explains {limits.many:.2g}"
        )
        return Verdict(Result.UNDECIDED, cause, _QUIETER)
    # Where another prompt's KV would stay within the limit, only the noise itself clears an answer.
    is_unclear = unrelated < limits.single and max(gaps) > max(limits.worst, unrelated / 2)
    if outliers or is_unclear or median > limits.median or shifted >= max(2, len(gaps) / 8):
        cause = "some answers after a restore differ from the hits, but noise could explain it"
        return Verdict(Result.UNDECIDED, cause, f"run the check again; or {_QUIETER}", True)
    return Verdict(Result.RIGHT, "answers from restored KV agree with hits on the GPU")


class _Outlier(NamedTuple):
    restore: int
    times_limit: float


def _outliers(trials: Sequence[Trial], limit: float) -> list[_Outlier]:
    gaps = (item for trial in trials for item in enumerate(trial.gaps))
    return [_Outlier(restore, gap / limit) for restore, gap in gaps if gap > limit]


def _too_few(conversations: PromptGroup) -> Verdict:
    counts, share = conversations.restores[-1], conversations.restored_share
    if conversations.own_share(counts.hit - counts.foreign) > 0.25:
        cause = "other prompts did not push the conversations out of the GPU's cache"
        step = "start vLLM with a smaller --kv-cache-memory-bytes"
        return Verdict(Result.UNDECIDED, cause, step)
    if conversations.own_share(counts.restored + counts.hit) >= ENOUGH and counts.foreign:
        cause = "vLLM's counters cannot tell the check's restores from those of other clients"
        return Verdict(Result.UNDECIDED, cause, "run the check while the server is idle")
    return Verdict(
        Result.UNDECIDED,
        f"the connector restored {f'only {share:.0%}' if share else 'none'} of the conversations",
        "give it more room, or send fewer --conversations; if it has room, look for failed stores"
        " and loads in vLLM's log",
    )
