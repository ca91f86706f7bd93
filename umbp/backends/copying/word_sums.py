# SPDX-License-Identifier: Apache-2.0
"""Sums bytes on the device that holds them: mixes each 64-bit word with its position, and adds up.

The mixing is a bijection, so a change within one word always changes the sum. A sum of integers
does not depend on the order in which a GPU adds them. The sums are not cryptographic.

Fingerprints of weights, which disks keep, are made of these sums. So their values must not change.
"""

import logging
from collections.abc import Callable
from typing import Final, TypeAlias

import numpy as np
import torch

logger = logging.getLogger(__name__)

PIECE_BYTES: Final = 16 << 20
"""How much ``word_sums`` mixes at a time. It needs three times this much scratch memory."""

# The constants of SplitMix64 (Steele, Lea and Flood, 2014), as signed numbers.
STEP: Final = 0x9E3779B97F4A7C15 - (1 << 64)
FIRST_FACTOR: Final = 0xBF58476D1CE4E5B9 - (1 << 64)
SECOND_FACTOR: Final = 0x94D049BB133111EB - (1 << 64)

Summer: TypeAlias = Callable[[torch.Tensor], torch.Tensor]


def word_sums(rows: torch.Tensor) -> torch.Tensor:
    """Returns int64[rows] for uint8[rows, bytes]. Only queues work on the current stream."""
    count, size = rows.shape
    sums = torch.zeros(count, dtype=torch.int64, device=rows.device)
    width = max(1, PIECE_BYTES // 8 // count)
    for first in range(0, -(-size // 8), width):
        sums.add_(_sums_of_piece(rows[:, 8 * first : 8 * (first + width)], first))
    return sums


def _sums_of_piece(piece: torch.Tensor, first_word: int) -> torch.Tensor:
    count, size = piece.shape
    words = torch.zeros((count, -(-size // 8)), dtype=torch.int64, device=piece.device)
    words.view(torch.uint8)[:, :size].copy_(piece)
    positions = torch.arange(words.shape[1], device=piece.device).add_(first_word + 1)
    words.add_(positions.mul_(STEP))
    scratch = torch.empty_like(words)
    _fold(words, 30, scratch).mul_(FIRST_FACTOR)
    _fold(words, 27, scratch).mul_(SECOND_FACTOR)
    return _fold(words, 31, scratch).sum(1)


def _fold(words: torch.Tensor, bits: int, scratch: torch.Tensor) -> torch.Tensor:
    """Computes ``words ^= words >> bits`` as if the words had no sign."""
    torch.bitwise_right_shift(words, bits, out=scratch)
    return words.bitwise_xor_(scratch.bitwise_and_((1 << (64 - bits)) - 1))


def fastest_summer(row_bytes: int, device: torch.device) -> Summer:
    """Returns a function like ``word_sums``, for adjacent rows of this length on a GPU.

    That is a Triton kernel, which reads each byte once, if it works here. This call compiles it.
    """
    if row_bytes % 8:
        return word_sums
    noise = torch.from_numpy(np.random.default_rng(0).integers(0, 256, (2, row_bytes), np.uint8))
    try:
        from umbp.backends.copying.triton_rows import unmonitored
        from umbp.backends.copying.triton_sums import kernel_sums

        with unmonitored(), torch.cuda.device(device):
            found = kernel_sums(noise.to(device)).cpu()
        if not torch.equal(found, word_sums(noise)):
            raise ValueError("its sums differ from torch's")
    except Exception as error:  # A compiler for a device may raise anything.
        logger.log(
            logging.INFO if isinstance(error, ImportError) else logging.WARNING,
            "the Triton kernel for checksums does not work here (%s: %s); umbp uses torch, which "
            "is slower",
            type(error).__name__,
            error,
        )
        return word_sums
    return kernel_sums
