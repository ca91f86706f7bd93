# SPDX-License-Identifier: Apache-2.0
"""Limits the reads that a lower tier runs at once."""

import contextlib
import threading
from collections.abc import Callable, Iterator, Sequence


class ReadTurns:
    """``has_room`` gets the count and the bytes of the running reads. Thread-safe.

    Attributes:
        sizes: Of the running reads.
    """

    def __init__(self, has_room: Callable[[int, int], bool]) -> None:
        self.sizes: list[int] = []
        self._has_room = has_room
        self._being_read: set[bytes] = set()
        self._read_ended = threading.Condition()

    @contextlib.contextmanager
    def taking(self, keys: Sequence[bytes], object_bytes: int) -> Iterator[None]:
        """Waits until there is room for a read, and no other thread reads these objects.

        All ranks ask for the same objects at once. The ``with`` block counts as a running read.
        """
        sizes, size_bytes = self.sizes, len(keys) * object_bytes

        def may_begin() -> bool:
            has_room = self._has_room(len(sizes), sum(sizes))
            return has_room and self._being_read.isdisjoint(keys)

        with self._read_ended:
            self._read_ended.wait_for(may_begin)
            self._being_read.update(keys)
            sizes.append(size_bytes)
        try:
            yield
        finally:
            with self._read_ended:
                self._being_read.difference_update(keys)
                sizes.remove(size_bytes)
                self._read_ended.notify_all()
