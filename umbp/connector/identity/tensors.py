# SPDX-License-Identifier: Apache-2.0
"""Fingerprints every byte of tensors, on the device that holds them.

Fingerprints tell checkpoints apart. They are not cryptographic, and differ between CPU and GPU.
"""

from collections.abc import Iterator, Mapping
from typing import Final

import torch
import xxhash

from umbp.backends.copying.word_sums import word_sums

PIECE_BYTES: Final = 16 << 20
"""How much of a tensor is read at a time. A GPU needs up to five times this much scratch memory."""

_INTEGERS: Final = {1: torch.uint8, 2: torch.int16, 4: torch.int32, 8: torch.int64}


@torch.inference_mode()
def fingerprints(tensors: Mapping[str, torch.Tensor], *, host: str = "cpu") -> dict[str, str]:
    """Returns a fingerprint of each tensor's type, shape and values.

    XXH3 reads tensors on the device type ``host``. All others stay on their device.
    """
    found = {}
    for name, tensor in tensors.items():
        # Read in the order of memory, so that a transposed weight needs no copy.
        order = sorted(range(tensor.dim()), key=tensor.stride, reverse=True)
        digest = xxhash.xxh3_128(f"{tensor.dtype}{tuple(tensor.shape)}{order}".encode())
        pieces = _pieces(_as_integers(tensor.permute(order)))
        if tensor.device.type == host:
            for piece in pieces:
                digest.update(piece.numpy().data)
        else:
            sums = torch.cat([word_sums(piece[None]) for piece in pieces])
            digest.update(sums.cpu().numpy().data)
        found[name] = digest.hexdigest()
    return found


def _as_integers(tensor: torch.Tensor) -> torch.Tensor:
    """Returns a view that PyTorch can copy. It has no kernels for some narrow number formats."""
    real = torch.view_as_real(tensor) if tensor.is_complex() else tensor
    return real.view(_INTEGERS[real.element_size()])


def _pieces(tensor: torch.Tensor) -> Iterator[torch.Tensor]:
    """Yields the bytes of a tensor's elements, without gaps, at most ``PIECE_BYTES`` at a time."""
    if tensor.is_contiguous() or tensor.nbytes <= PIECE_BYTES:
        flat = tensor.contiguous().as_strided((tensor.numel(),), (1,))
        yield from flat.view(torch.uint8).split(PIECE_BYTES)  # type: ignore[no-untyped-call]
    elif len(tensor) == 1:
        yield from _pieces(tensor[0])
    else:
        for half in tensor.chunk(2):
            yield from _pieces(half)
