# SPDX-License-Identifier: Apache-2.0
"""Gives a draw of random traffic its tokens, and its sizes of GPU and pool, for a family."""

import random
from typing import Final

import numpy as np

from benchmarks.hits.families import TYPICAL_TOKENS, Family, Plan, Scale
from benchmarks.hits.random_traffic import Bounds, Draw, draw
from benchmarks.hits.traffic import Query, Tokens

BOUNDS: Final = Bounds(wave=300, half=(200, 500), spans=3, longest=320)
"""Draws are shorter than in the judge of answers, because vLLM's scheduler is far slower."""

_SPARE_BLOCKS: Final = 32
"""Each piece of a text can be up to a block longer in tokens."""
_TEMPLATE_TOKENS: Final = 3, 8
_POOL_DOUBLINGS: Final = 4
"""A pool has between 1 and 16 times the size of the GPU's KV cache."""


def draw_of(family: str, setup: str, seed: int) -> Draw:
    """Each engine has draws of its own, so that the table sees more traffic."""
    return draw(seed, BOUNDS, f"{family} {setup}")


def scale_of(family: Family) -> Scale:
    """Returns the scale of an engine that takes each request of a draw."""
    return Scale((BOUNDS.longest + _SPARE_BLOCKS) * family.drawn_tokens, TYPICAL_TOKENS, 1)


def queries(drawn: Draw, block_tokens: int) -> list[Query]:
    """Returns the requests with made-up tokens. Their texts end anywhere within a block."""
    numbers = np.random.default_rng(drawn.seed)
    count = drawn.blocks + 1
    edges = np.arange(count) * block_tokens + numbers.integers(0, block_tokens, count)
    # Python shares the objects of numbers this small, so long prompts take less memory.
    tokens = numbers.integers(3, 256, count * block_tokens, dtype=np.uint8)

    def spelled(*pieces: range) -> Tokens:
        return list(np.concatenate([tokens[edges[p.start] : edges[p.stop]] for p in pieces]).data)

    made: list[Query] = []
    prompts: dict[object, Tokens] = {}
    for one in drawn.requests:
        # Samples have the same list, so that they need not wait for each other.
        if (prompt := prompts.get(one.prompt)) is None:
            prompt = prompts[one.prompt] = spelled(*one.prompt)
            prompt += [256] * (one.has_template * int(numbers.integers(*_TEMPLATE_TOKENS)))
        is_sample = bool(made) and made[-1].prompt is prompt
        made.append(Query(one.conversation, prompt, spelled(one.answer), is_rushed=is_sample))
    return made


def sizes(drawn: Draw, made: Plan, block_tokens: int) -> tuple[int, int]:
    """Returns the blocks of the GPU's KV cache and of the pool.

    The draw's pool grows by the family's states and windows, so that it stays around the edge.
    """
    seen: set[int] = set()
    added = []
    for one in drawn.requests:
        pieces = (*one.prompt, one.answer)
        added.append(sum(len(piece) for piece in pieces if piece.start not in seen))
        seen.update(piece.start for piece in pieces)
    late = added[len(added) // 2 :]
    pool = drawn.pool * sum(made.room(one * block_tokens) for one in late) / sum(late)
    times = 2 ** random.Random(drawn.blocks).uniform(0, _POOL_DOUBLINGS)
    return max(made.least_blocks, round(pool / times)), round(pool)
