# SPDX-License-Identifier: Apache-2.0
"""Writes and checks the checksums of objects in a bounce buffer, with the CPU or on a GPU.

Both classes take the objects as uint8[objects, bytes], and their checksums as uint8[objects, 16].
"""

from collections.abc import Iterable, Sequence

import numpy as np
import torch

from umbp.backends.base import Int64Array
from umbp.backends.copying.streams import CopyStream
from umbp.backends.copying.word_sums import fastest_summer
from umbp.backends.mori.checksums import checksum


class HostSums:
    """The CPU hashes the name and the KV of each object. The device must have left the buffer."""

    def write(self, names: Sequence[str], objects: torch.Tensor, sums: torch.Tensor) -> None:
        sums.numpy().view(np.int64)[:] = _words(map(checksum, names, objects.numpy()))

    def match(self, names: Sequence[str], objects: torch.Tensor, sums: torch.Tensor) -> list[bool]:
        """Returns, for each object, whether it has the right checksum."""
        return _equal(sums.numpy().view(np.int64), _words(map(checksum, names, objects.numpy())))


class DeviceSums:
    """The GPU sums the KV of each object, and adds that to both words of the hash of its name.

    So MORI can still copy directly between its pool and the GPU. The methods queue their work on
    the current stream.
    """

    def __init__(self, object_sizes: Iterable[int], device: torch.device) -> None:
        self._device = device
        self._summers = {size: fastest_summer(size, device) for size in set(object_sizes)}

    def write(self, names: Sequence[str], objects: torch.Tensor, sums: torch.Tensor) -> None:
        of_names = torch.from_numpy(_words(map(checksum, names)))
        words = sums.view(torch.int64).copy_(of_names.to(self._device, non_blocking=True))
        words.add_(self._of_kv(objects))

    def match(
        self, names: Sequence[str], objects: torch.Tensor, sums: torch.Tensor, stream: CopyStream
    ) -> list[bool]:
        """Returns, for each object, whether it has the right checksum. Waits for ``stream``."""
        of_names = (sums.view(torch.int64) - self._of_kv(objects)).to("cpu", non_blocking=True)
        stream.synchronize()
        return _equal(of_names.numpy(), _words(map(checksum, names)))

    def _of_kv(self, objects: torch.Tensor) -> torch.Tensor:
        return self._summers[objects.shape[1]](objects)[:, None]


def _words(checksums: Iterable[bytes]) -> Int64Array:
    return np.frombuffer(bytearray().join(checksums), np.int64).reshape(-1, 2)


def _equal(found: Int64Array, right: Int64Array) -> list[bool]:
    return list(map(bool, (found == right).all(axis=1)))
