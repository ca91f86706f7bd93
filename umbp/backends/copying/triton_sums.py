# SPDX-License-Identifier: Apache-2.0
"""Computes ``word_sums`` with one Triton kernel. torch passes over the bytes fourteen times.

Import this module only if Triton is installed.
"""

from typing import Final

import torch
import triton
import triton.language as tl

from umbp.backends.copying.word_sums import FIRST_FACTOR, SECOND_FACTOR, STEP

_TILE_WORDS: Final = 2048


# Compiled once for each length of rows. Triton does not specialize on any value.
@triton.jit(do_not_specialize_on_alignment=["words", "sums"])
def _sum_tiles(  # type: ignore[no-untyped-def] # noqa: PLR0913 - as Triton wants it
    words,
    sums,
    row_words: tl.constexpr,
    tile_words: tl.constexpr,
    step: tl.constexpr,
    first_factor: tl.constexpr,
    second_factor: tl.constexpr,
):
    """Sums one tile of one row. The masks make the shifts of signed words logical."""
    row, tile = tl.program_id(0), tl.program_id(1)
    at = tile.to(tl.int64) * tile_words + tl.arange(0, tile_words)
    inside = at < row_words
    mixed = tl.load(words + row.to(tl.int64) * row_words + at, mask=inside) + (at + 1) * step
    mixed = (mixed ^ ((mixed >> 30) & 0x3FFFFFFFF)) * first_factor
    mixed = (mixed ^ ((mixed >> 27) & 0x1FFFFFFFFF)) * second_factor
    mixed = mixed ^ ((mixed >> 31) & 0x1FFFFFFFF)
    tl.store(sums + row * tl.num_programs(1) + tile, tl.sum(tl.where(inside, mixed, 0)))


def kernel_sums(rows: torch.Tensor) -> torch.Tensor:
    """Does what ``word_sums`` does, for adjacent rows of whole, aligned words."""
    words = rows.view(torch.int64)
    count, row_words = words.shape
    tile_count = triton.cdiv(row_words, _TILE_WORDS)
    sums = torch.empty((count, tile_count), dtype=torch.int64, device=rows.device)
    _sum_tiles[count, tile_count](
        words,
        sums,
        row_words=row_words,
        tile_words=_TILE_WORDS,
        step=STEP,
        first_factor=FIRST_FACTOR,
        second_factor=SECOND_FACTOR,
    )
    return sums.sum(1)
