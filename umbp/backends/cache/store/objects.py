# SPDX-License-Identifier: Apache-2.0
"""What umbp needs of a store's storage."""

import math
from collections.abc import Iterator, Sequence
from typing import Final, Protocol

FORMAT: Final = "v1"
"""The first part of every path. A later format gets another, so that releases can share a store."""


class Objects(Protocol):
    """Named objects below umbp's own prefix. A write is atomic. Thread-safe.

    Every method may hang, or raise ``OSError``. That is a ``FileNotFoundError`` if a read finds
    no object, and it never has a credential.

    Attributes:
        readers: How many reads at once reach the storage's rate.
        range_bytes: The most that one of them should read.
    """

    readers: int
    range_bytes: int

    def paths(self, folder: str, after: str = "") -> Iterator[str]:
        """Yields the paths at any depth below ``folder`` that sort behind ``after``."""

    def modified_s(self, folder: str) -> dict[str, float]:
        """Returns when each object in a small folder was written, by the storage's clock."""

    def get(self, path: str) -> bytes:
        """Returns a small object."""

    def read(
        self, path: str, span: range, step: int, *, is_sample: bool = False
    ) -> Iterator[memoryview]:
        """Yields the bytes in ``span``, in pieces that are multiples of ``step`` bytes.

        A piece is valid until the next. The pieces end early if the object is too short. A read
        that ``is_sample`` avoids this host's cache.
        """

    def put(self, path: str, data: bytes | memoryview, *, is_durable: bool = False) -> None:
        """Writes or replaces an object. If it ``is_durable``, no crash or retry can undo that."""

    def copy(self, source: str, target: str) -> None:
        """Copies an object inside the storage."""

    def delete(self, paths: Sequence[str]) -> None:
        """Deletes objects, and ignores those that are missing."""

    def room_bytes(self, own_bytes: int) -> float:
        """Returns how many bytes the store may take of its storage, where it has ``own_bytes``."""
        return math.inf
