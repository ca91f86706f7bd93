# SPDX-License-Identifier: Apache-2.0
"""Finds where a prompt parts from an earlier one although their text goes on alike.

Block hashes cannot show that, because each depends on all tokens before it. So each prompt also
leaves a *sketch*: the smallest hashes of its *shingles*, which are short runs of tokens. Equal text
gives equal shingles at any position. No text is kept.
"""

import bisect
import math
import statistics
from collections.abc import Sequence
from typing import Final, NamedTuple

import attrs
import numpy as np
import numpy.typing as npt

_PROMPTS_KEPT: Final = 2048
_SKETCH_SIZE: Final = 64
_COMPARED_MIN: Final = 8
_SORTED_SHINGLES: Final = 2048
"""About how many of a long prompt's smallest shingle hashes are sorted. They stand for the rest."""
_SHINGLE_TOKENS: Final = 24
_REPEATED_SHARE: Final = 0.25
"""The least share of a miss that must be old text. A template's closing words are less."""
_TEMPLATE_TOKENS: Final = 16
"""How many of a prompt's last tokens a chat template may drop in the next turn."""
_ODD: Final = np.uint64(0x9E3779B97F4A7C15)


class Parting(NamedTuple):
    """A prompt differs from an earlier one in the block that begins at ``at_tokens``.

    About ``repeated_tokens`` of its later tokens were in that prompt, too.
    """

    at_tokens: int
    repeated_tokens: int


@attrs.define(eq=False)
class SeenPrompt:
    """What is kept of a prompt, and how it relates to earlier ones.

    Attributes:
        tags: Two bytes of each block hash.
        end_hash: The last block hash that the next turn will surely have, too.
        continued_tokens: Where the longest earlier prompt ends that this one begins with, or 0.
    """

    tags: npt.NDArray[np.bytes_]
    sketch: list[int]
    end_hash: bytes
    continued_tokens: int
    parting: Parting | None = None

    @property
    def reach(self) -> float:
        """The sketch has all of the prompt's shingle hashes up to this one."""
        return self.sketch[-1] if len(self.sketch) == _SKETCH_SIZE else math.inf

    @property
    def keys(self) -> list[int | bytes]:
        return [*self.sketch, self.end_hash]


class RecentPrompts:
    """Compares each prompt with the last ``_PROMPTS_KEPT`` prompts of this engine."""

    def __init__(self, hash_tokens: int) -> None:
        self._hash_tokens = hash_tokens
        self._prompts: dict[str, SeenPrompt] = {}
        # The last prompt with each hash of a sketch, and with each ``end_hash``.
        self._owners: dict[int | bytes, SeenPrompt] = {}

    def note(
        self, request_id: str, tokens: Sequence[int], hashes: Sequence[bytes], hit_tokens: int
    ) -> SeenPrompt:
        """Compares and keeps a prompt. A request's later lookups get the result of its first.

        It reads only the tokens after the hit, so it costs a small part of their prefill.
        """
        unit = self._hash_tokens
        hashes = hashes[: len(tokens) // unit]
        tags = np.array(hashes, "S2")
        if (known := self._prompts.get(request_id)) and np.array_equal(known.tags, tags):
            return known
        every = _shingle_hashes(tokens[hit_tokens:])
        thinning = max(1, len(every) // _SORTED_SHINGLES)
        (low,) = (every <= np.uint64(((1 << 64) - 1) // thinning)).nonzero()
        shingles, firsts = np.unique(every[low], return_index=True)
        kept = hashes[: max(0, len(tokens) - _TEMPLATE_TOKENS) // unit]
        ends = (at + 1 for at in reversed(range(len(hashes))) if hashes[at] in self._owners)
        seen = SeenPrompt(
            tags, shingles[:_SKETCH_SIZE].tolist(), kept[-1] if kept else b"", next(ends, 0) * unit
        )
        positions = (low[firsts[:_SKETCH_SIZE]] + hit_tokens).tolist()
        if found := self._find_repeats(seen, positions, hit_tokens):
            place, share = found
            repeated = int(share * min(len(every), len(shingles) * thinning))
            if repeated >= max(unit, _REPEATED_SHARE * (len(tokens) - hit_tokens)):
                seen.parting = Parting(place, repeated)
        self._keep(request_id, seen)
        return seen

    def _find_repeats(
        self, seen: SeenPrompt, positions: list[int], hit_tokens: int
    ) -> tuple[int, float] | None:
        """Returns where most earlier prompts with its shingles part, and which share they had.

        A prompt counts only if it has this one's whole hit, and goes on otherwise before the
        shingle. So a file that an agent reads again, or that another agent has read, is new text.
        """
        owners = list(map(self._owners.get, seen.sketch))
        places = {one: self._first_difference(one, seen) for one in set(owners) if one}
        repeats = [
            (place, owner)
            for owner, position in zip(owners, positions, strict=True)
            if owner and (place := places[owner]) is not None and hit_tokens <= place <= position
        ]
        if not repeats:
            return None
        # The sketch of a longer text ends at a smaller hash, and says nothing of the others.
        reach = max(owner.reach for _, owner in repeats)
        compared = max(_COMPARED_MIN, bisect.bisect_right(seen.sketch, reach))
        return statistics.mode(place for place, _ in repeats), len(repeats) / compared

    def _first_difference(self, first: SeenPrompt, second: SeenPrompt) -> int | None:
        """Returns where the first unequal block begins, or None if one prompt extends the other."""
        count = min(len(first.tags), len(second.tags))
        (unequal,) = (first.tags[:count] != second.tags[:count]).nonzero()
        return unequal.item(0) * self._hash_tokens if unequal.size else None

    def _keep(self, request_id: str, seen: SeenPrompt) -> None:
        if request_id in self._prompts:
            self._forget(request_id)
        elif len(self._prompts) == _PROMPTS_KEPT:
            self._forget(next(iter(self._prompts)))
        self._prompts[request_id] = seen
        self._owners.update(dict.fromkeys(seen.keys, seen))

    def _forget(self, request_id: str) -> None:
        old = self._prompts.pop(request_id)
        for key in old.keys:
            if self._owners.get(key) is old:
                del self._owners[key]


def _shingle_hashes(tokens: Sequence[int]) -> npt.NDArray[np.uint64]:
    """Returns a hash of the shingle that begins at each position: a sum over pairs of tokens."""
    ids = np.array(tokens, np.int64).view(np.uint64)
    pairs = (ids[:-1] * _ODD + ids[1:]) * _ODD
    sums = np.cumsum((pairs ^ (pairs >> np.uint64(32))) * _ODD)
    return sums[_SHINGLE_TOKENS:] - sums[:-_SHINGLE_TOKENS]
