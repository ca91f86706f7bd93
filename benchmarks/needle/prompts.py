# SPDX-License-Identifier: Apache-2.0
"""Makes prompts. Each is a log of a given length, with a four-digit code at a given depth.

Nothing is random, so every run has the same prompts on every machine.
"""

import itertools
from collections.abc import Callable, Iterator, Sequence

import attrs

from umbp.check.text import Case
from umbp.cli.demo_text import Encode, fit_prompt

Decode = Callable[[Sequence[int]], str]
"""Turns token ids into text."""


@attrs.frozen
class Prompt:
    """The tokens of one prompt.

    Attributes:
        case: The parameters of the prompt.
        token_ids: The whole prompt.
        needle_end_tokens: Number of tokens up to the end of the sentence with the four-digit code.
    """

    case: Case
    token_ids: tuple[int, ...]
    needle_end_tokens: int


def make_cases(
    lengths_tokens: Sequence[int], depths: Sequence[float], cases_per_cell: int
) -> Iterator[Case]:
    """Yields ``cases_per_cell`` cases for each length and depth."""
    numbers = itertools.count(1)
    for length_tokens in lengths_tokens:
        for depth in depths:
            for _ in range(cases_per_cell):
                yield Case(next(numbers), length_tokens, depth)


def make_prompt(case: Case, encode: Encode, decode: Decode) -> Prompt:
    """Returns the longest prompt that ``case.length_tokens`` allows.

    Args:
        case: The case.
        encode: The chat template and tokenizer of the model.
        decode: Turns token ids into text.

    Raises:
        ValueError: Even the shortest prompt is too long.
    """
    token_ids = fit_prompt(case.length_tokens, encode, case.log)
    return Prompt(case, tuple(token_ids), end_of_text(case.log.fact, token_ids, decode))


def end_of_text(text: str, token_ids: Sequence[int], decode: Decode) -> int:
    """Returns the number of tokens up to and including a text.

    Args:
        text: The text to find.
        token_ids: Tokens that contain it.
        decode: Turns tokens into text.

    Raises:
        ValueError: The tokens do not contain the text.
    """
    if text not in decode(token_ids):
        raise ValueError(f"{text!r} is not in the prompt")
    lacking, complete = 0, len(token_ids)
    while complete - lacking > 1:
        middle = (lacking + complete) // 2
        if text in decode(token_ids[:middle]):
            complete = middle
        else:
            lacking = middle
    return complete
