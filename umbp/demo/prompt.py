# SPDX-License-Identifier: Apache-2.0
"""The demo's prompt: a lighthouse log, and a question about one fact in it, as a chat."""

from bisect import bisect_right
from collections.abc import Callable, Sequence

from umbp.check.text import ENTRY_TOKENS_MIN, QUESTION, write_log

Encode = Callable[[Sequence[dict[str, str]]], list[int]]
"""Turns a chat into token ids."""


def fit_prompt(token_max: int, encode: Encode) -> list[int]:
    """Returns the token ids of the longest prompt that has at most ``token_max`` tokens."""

    def prompt(entry_count: int) -> list[int]:
        text = f"{write_log(entry_count)}\n\nQuestion: {QUESTION}"
        return encode([{"role": "user", "content": text}])

    lengths = range(1, token_max // ENTRY_TOKENS_MIN + 2)
    entry_count = bisect_right(lengths, token_max, key=lambda count: len(prompt(count)))
    if not entry_count:
        raise ValueError(f"the shortest prompt has {len(prompt(1))} tokens")
    return prompt(entry_count)
