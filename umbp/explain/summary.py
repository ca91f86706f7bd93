# SPDX-License-Identifier: Apache-2.0
"""Sums up a lookup log in tokens: where they came from, and why the others were prefilled."""

from collections import Counter
from collections.abc import Iterator
from typing import Final

from umbp.connector.reporting.miss_cause import MissCause
from umbp.explain.causes import MORE_CHECKPOINTS
from umbp.explain.lookups import MEANINGS_BY_CAUSE, LookupRow

_PLACES_SHOWN: Final = 3


class Summary:
    """Counts the rows of a log. The tokens of a prompt count once, however many lookups it had."""

    def __init__(self) -> None:
        self.has_hit = False
        self._prompts = self._on_gpu = self._restored = 0
        self._lookups: Counter[str] = Counter()
        self._prefilled: Counter[str] = Counter()
        # By the token at which prompts part from earlier ones.
        self._parted: Counter[int] = Counter()
        self._repeated: Counter[int] = Counter()
        self._has_windows = False

    def add(self, row: LookupRow) -> None:
        self.has_hit |= row.is_hit
        self._has_windows |= row.has_windows
        self._lookups[row.cause] += 1
        if not row.is_counted:
            return
        on_gpu = min(row.local_tokens, row.prompt_tokens)
        hit = max(on_gpu, min(row.hit_end_tokens or 0, row.prompt_tokens))
        self._prompts += 1
        self._on_gpu += on_gpu
        self._restored += hit - on_gpu
        self._prefilled[row.cause] += row.prompt_tokens - hit
        if row.parts_at_token is not None:
            self._parted[row.parts_at_token] += 1
            self._repeated[row.parts_at_token] += row.repeated_tokens

    def lines(self) -> Iterator[str]:
        """Yields the shares of tokens, where prompts part, and each cause, the costliest first."""
        prefilled = self._prefilled.total()
        total = self._on_gpu + self._restored + prefilled

        def share(tokens: int) -> str:
            return f"{tokens:,} ({100 * tokens / max(1, total):.0f} %)"

        yield (
            f"{_count(self._prompts, 'prompt')} had {total:,} tokens: the GPU had "
            f"{share(self._on_gpu)}, umbp restored {share(self._restored)}, and vLLM prefilled "
            f"{share(prefilled)}"
        )
        yield from self._places()
        for cause in sorted(self._lookups, key=lambda cause: -self._prefilled[cause]):
            if meaning := MEANINGS_BY_CAUSE.get(cause):
                tokens, lookups = self._prefilled[cause], _count(self._lookups[cause], "lookup")
                yield f"{cause} ({lookups}, {tokens:,} tokens prefilled): {meaning.what}"
                yield f"  -> {meaning.advice}"
                if cause == MissCause.NO_CHECKPOINT and self._has_windows:
                    yield f"  -> {MORE_CHECKPOINTS}"

    def _places(self) -> Iterator[str]:
        shown = self._repeated.most_common(_PLACES_SHOWN)
        for place, tokens in shown:
            where = f"in the block after token {place:,}" if place else "in their first block"
            yield (
                f"{self._parted[place]:,} of {self._prompts:,} prompts part from an earlier one "
                f"{where}, and then repeat about {tokens:,} of its tokens; look for a time or an "
                "id there, or for a client that trims old messages"
            )
        if others := self._parted.total() - sum(self._parted[place] for place, _ in shown):
            tokens = self._repeated.total() - sum(tokens for _, tokens in shown)
            yield f"{others:,} more part at other places, and repeat about {tokens:,} tokens"


def _count(count: int, noun: str) -> str:
    return f"{count:,} {noun}{'s' * (count != 1)}"
