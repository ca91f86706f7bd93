# SPDX-License-Identifier: Apache-2.0
"""Finds what requests share from their messages, without a tokenizer.

Each piece of a message gets a hash. A prefix that was once a whole prompt has that prompt's length.
Between such points, tokens are spread evenly over the characters.
"""

import bisect
from collections.abc import Iterator, Sequence
from typing import Any, Final

import numpy as np

from umbp.sizing.log import LogEntry, Notes, chained, digest
from umbp.sizing.turns import later_turns

_PIECE_CHARS: Final = 512
_MEDIUM_CHARS: Final = 4000
"""An image takes about as many tokens as a text of this length."""
_MEDIA: Final = ("image", "video", "audio")
_NOT_IN_PROMPT: Final = ("cache_control", "type")


def is_medium(part: Any) -> bool:
    """Returns whether a part of a message is an image, a video or a sound."""
    if not isinstance(part, dict):
        return False
    # OpenAI's SDK writes "audio": null into each answer.
    named = str(part.get("type") or [name for name, value in part.items() if value])
    return any(kind in named for kind in _MEDIA)


def add_pieces(entry: LogEntry, messages: Sequence[Any], scope: object) -> None:
    """Fills in ``keys`` and ``chars``. Requests share nothing unless their scopes are equal."""
    texts = ["\0".join(_texts(message)) for message in messages]
    size = _PIECE_CHARS
    pieces = [text[at : at + size] for text in texts for at in range(0, len(text), size)]
    entry.keys = chained((one.encode(errors="surrogatepass") for one in pieces), digest(scope))
    entry.chars = np.cumsum(list(map(len, pieces)), dtype=np.uint32).tobytes()


def _texts(value: Any, depth: int = 16) -> Iterator[str]:
    """Yields the same for a text as for a list with one part, and in any order of the keys."""
    if is_medium(value):
        parts = {name: one for name, one in value.items() if one and name not in _NOT_IN_PROMPT}
        yield f"{digest(parts):016x}" * (_MEDIUM_CHARS // 16)
    elif isinstance(value, dict) and depth:
        for name in sorted(value.keys() - _NOT_IN_PROMPT, key=str):
            yield from _texts(value[name], depth - 1)
    elif isinstance(value, list) and depth:
        for one in value:
            yield from _texts(one, depth - 1)
    elif isinstance(value, str) and value:
        yield value


def drop_untrue_messages(entries: Sequence[LogEntry], notes: Notes) -> None:
    """Gateways may redact messages, or log only the last. The lengths of the prompts show that."""
    own = [entry for entry in entries if entry.chars]
    lengths: dict[bytes, int] = {}
    odd = sum(
        lengths.setdefault(one.keys[-8:], one.input_length) != one.input_length for one in own
    )
    odd += sum(
        turn.input_length > before.input_length and _chars(turn) < _chars(before)
        for before, turn in later_turns(own)
    )
    if odd * 10 > len(own):
        notes.warn(
            f"the messages of {odd:,} of {len(own):,} requests do not fit their lengths, as if the "
            "log had redacted or left out some, so umbp uses no messages"
        )
        for entry in own:
            entry.keys = entry.chars = b""
    elif sum(map(_chars, own)) < sum(entry.input_length for entry in own):
        notes.warn_of_misreading(
            "the messages have fewer characters than the prompts have tokens, as if the log had "
            "cut them; log whole messages and tools, or give --session-field to use ids instead"
        )


def _chars(entry: LogEntry) -> int:
    return int(np.frombuffer(entry.chars, np.uint32)[-1])


class Prefixes:
    """The prefixes of all prompts so far, each with its tokens and a request that has its KV."""

    def __init__(self) -> None:
        self._known: dict[int, tuple[int, LogEntry, bytes]] = {}

    def shared(self, entry: LogEntry) -> tuple[int, bytes]:
        """Returns how many tokens an earlier request has computed, and the keys of that one."""
        hashes, count = self._find(entry)
        if not count:
            return 0, b""
        tokens, before, keys = self._known[hashes[count - 1]]
        if tokens == before.input_length and count < len(hashes):
            tokens = before.shared_with(entry)
        return min(tokens, entry.input_length), keys

    def add(self, entry: LogEntry, keys: bytes) -> None:
        hashes, count = self._find(entry)
        if count < len(hashes):
            chars = np.r_[0, np.frombuffer(entry.chars, np.uint32)]
            known = min(self._known[hashes[count - 1]][0], entry.input_length) if count else 0
            ends = np.interp(chars[count + 1 :], chars[[count, -1]], [known, entry.input_length])
            for one, tokens in zip(hashes[count:], ends.tolist(), strict=True):
                self._known[one] = round(tokens), entry, keys
        # A client that asks again goes on with the later answer.
        self._known[hashes[-1]] = entry.input_length, entry, keys

    def _find(self, entry: LogEntry) -> tuple[list[int], int]:
        """Returns the hashes of a prompt's pieces, and how many at its start are known."""
        hashes = np.frombuffer(entry.keys, np.uint64).tolist()
        return hashes, bisect.bisect(hashes, False, key=lambda one: one not in self._known)
