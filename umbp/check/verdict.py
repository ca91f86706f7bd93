# SPDX-License-Identifier: Apache-2.0
"""Decides whether an engine restores right."""

import enum
import statistics
from collections.abc import Sequence
from typing import Final

import attrs

from umbp.check.compare import Limits, Trial, limits_of, unrelated_distance
from umbp.check.prompts import CheckPrompt
from umbp.check.server import Counts

ENOUGH: Final = 0.5
"""A group counts as checked if this share of it was restored."""

LOOKS: Final = 4
"""How often a group is restored at most, while its answers stand out."""

_SEVERAL: Final = 4
_RETURNS: Final = 3
"""If 3 in 100 answers jump, one of a dozen prompts jumps twice in every hundredth check."""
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
        suspects: The groups whose answers stand out. More answers may change the verdict.
        lacks_restores: Whether no answer stands out, but too little was restored.
    """

    result: Result
    cause: str
    step: str = ""
    suspects: Sequence["PromptGroup"] = ()
    lacks_restores: bool = False


@attrs.define
class PromptGroup:
    """Prompts that are restored at once: all conversations, all chats, or one needle.

    Attributes:
        hit_tokens: How many of their tokens came from the GPU's cache in a hit.
        restores: vLLM's counts, for each time that they were asked after an eviction.
    """

    trials: list[Trial]
    hit_tokens: int
    restores: list[Counts] = attrs.field(factory=list)

    @property
    def prompts(self) -> list[CheckPrompt]:
        return [trial.prompt for trial in self.trials]

    @property
    def restored_tokens(self) -> int:
        """How many tokens were restored at least, the best time, whatever other clients got."""
        return max(0, *(counts.restored - counts.of_others for counts in self.restores))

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
            self.own_share(counts.restored - counts.of_others + min(counts.hit, shared))
            for counts in self.restores
        )


def judge(
    conversations: PromptGroup, needles: Sequence[PromptGroup], chats: PromptGroup | None = None
) -> Verdict:
    """Returns the verdict. Wrong needs a difference that returns, and right needs a proof."""
    trials = conversations.trials
    # Long prompts and chats may be noisier. That must not raise the limit for a conversation.
    limits = limits_of(trials)
    long_limits = limits_of(trials + [trial for needle in needles for trial in needle.trials])
    tallies = [_Tally.of(conversations, limits), *(_Tally.of(one, long_limits) for one in needles)]
    # A restored chat has other KV than its yardstick, so it repeats its rounding in each restore.
    has_returned = any(far >= _RETURNS for tally in tallies for far in tally.far)
    if chats:
        tallies.append(_Tally.of(chats, limits_of(chats.trials).at_least(limits)))
    far_prompts = sum(map(bool, (far for tally in tallies for far in tally.far)))
    looks = max(len(tally.group.restores) for tally in tallies)
    suspects = [tally.group for tally in tallies if tally.stands_out]

    # Each further look gives noise another chance, so it takes one more prompt.
    if has_returned or far_prompts >= _SEVERAL + looks - 1 or any(t.is_moved for t in tallies):
        if not any(tally.group.restored_tokens for tally in tallies):
            return Verdict(
                Result.UNDECIDED,
                "answers changed after the eviction, but vLLM's counters prove no restore",
                "check the server while it is idle, and without its connector",
            )
        return attrs.evolve(_wrong(tallies, conversations, chats), suspects=suspects)
    if conversations.restored_share < ENOUGH and not far_prompts:
        return attrs.evolve(_too_few(conversations), lacks_restores=True)
    unrelated = unrelated_distance(trials)
    if unrelated < 2 * limits.many:
        cause = (
            f"wrong KV would not show: answers to different prompts differ by {unrelated:.2g}, and"
            f" noise explains {limits.many:.2g}"
        )
        return Verdict(Result.UNDECIDED, cause, _QUIETER)
    # If partly wrong KV would stay within the limit, only the noise itself clears an answer.
    if not suspects and max(map(max, tallies[0].restores)) > max(limits.worst, unrelated / 3):
        suspects = [conversations]
    if suspects:
        cause = (
            "some answers after a restore differ from the hits, too seldom or too little to tell"
            " a fault from noise"
        )
        step = f"run the check again, with more --conversations; or {_QUIETER}"
        return Verdict(Result.UNDECIDED, cause, step, suspects)
    return Verdict(Result.RIGHT, "answers from restored KV agree with hits on the GPU")


@attrs.frozen
class _Tally:
    """The gaps of a group's answers in each restore, and the limits for them."""

    group: PromptGroup
    limits: Limits
    restores: list[tuple[float, ...]]

    @classmethod
    def of(cls, group: PromptGroup, limits: Limits) -> "_Tally":
        return cls(group, limits, list(zip(*(one.gaps for one in group.trials), strict=True)))

    @property
    def far(self) -> list[int]:
        """For each prompt, in how many restores its answer was beyond all noise."""
        return [_beyond(gaps, self.limits.single) for gaps in zip(*self.restores, strict=True)]

    @property
    def is_moved(self) -> bool:
        """Whether many answers of one restore differ. Restores do not add up: they may repeat."""
        return any(
            _beyond(gaps, self.limits.many) >= max(_SEVERAL, len(gaps) / 4)
            or _beyond(gaps, 2 * self.limits.median) > max(_SEVERAL, len(gaps) / 2)
            for gaps in self.restores
        )

    @property
    def stands_out(self) -> bool:
        gaps = [gap for restore in self.restores for gap in restore]
        leans = len(self.group.trials) >= _SEVERAL and (
            statistics.median(gaps) > self.limits.median
            or _beyond(gaps, self.limits.many) >= max(2, len(gaps) / 8)
        )
        return leans or self.is_moved or any(self.far)

    @property
    def differing(self) -> int:
        """How many answers differ by more than noise explains."""
        limits = self.limits
        limit = min(2 * limits.median, limits.many) if self.is_moved else limits.single
        return sum(_beyond(gaps, limit) for gaps in self.restores)


def _beyond(gaps: Sequence[float], limit: float) -> int:
    return sum(gap > limit for gap in gaps)


def _wrong(
    tallies: Sequence[_Tally], conversations: PromptGroup, chats: PromptGroup | None
) -> Verdict:
    names = {id(conversations): "conversations", id(chats): "second turns"}
    kinds = dict.fromkeys(names.get(id(one.group), "needles") for one in tallies if one.differing)
    total = sum(len(gaps) for tally in tallies for gaps in tally.restores)
    return Verdict(
        Result.WRONG,
        f"after a restore, {sum(tally.differing for tally in tallies)} of {total} answers differ"
        f" by more than this server's noise, in {', '.join(kinds)}",
        "stop using this connector here, and send the output of --json to its authors",
    )


def _too_few(conversations: PromptGroup) -> Verdict:
    counts, share = conversations.restores[-1], conversations.restored_share
    if conversations.own_share(counts.hit - counts.of_others) > 0.25:
        cause = "other prompts did not push the conversations out of the GPU's cache"
        step = "start vLLM with a smaller --kv-cache-memory-bytes"
        return Verdict(Result.UNDECIDED, cause, step)
    if conversations.own_share(counts.restored + counts.hit) >= ENOUGH and counts.of_others:
        cause = "vLLM's counters cannot tell the check's restores from those of other clients"
        return Verdict(Result.UNDECIDED, cause, "run the check while the server is idle")
    own = sum(len(prompt.tokens) - prompt.shared_tokens for prompt in conversations.prompts)
    return Verdict(
        Result.UNDECIDED,
        f"the connector restored {f'only {share:.0%}' if share else 'none'} of the conversations",
        f"give it more room than their {own:,} tokens, or lower --conversations or --max-length;"
        " if it has room, look for failed stores and loads in vLLM's log",
    )
