# SPDX-License-Identifier: Apache-2.0
"""Ends each object of a shared pool with a checksum of its name and its KV.

MORI can report success with other bytes than were stored. Only time protects an object: after a
stall, MORI reads or writes pages that belong to another object by then. And a server may keep
objects on a faulty drive. So a load counts only if the bytes that have arrived match their
checksum. The check reads the worker's bounce buffers, and only checked bytes go on to the KV cache.

Bounce buffers also hold a block still while it is stored. A request may append tokens to that block
in the KV cache, and the checksum would then belong to other bytes than MORI copies.
"""

import logging
import threading
import time
from collections.abc import Callable, Iterable, Sequence
from typing import Any, Final

import xxhash

from umbp.utils.failure_log import FailureLog

logger = logging.getLogger(__name__)

CHECKSUM_BYTES: Final = 16
"""Size of a checksum, which is XXH3 with 128 bits, as on the disk."""

CHECKSUM_ROOM_BYTES: Final = 64
"""What each page gets for a checksum, so that no object needs another page. A whole cache line."""

NAME_PREFIX: Final = "x3:"
"""Begins the name of every object with a checksum. Earlier releases of umbp write none, so neither
side must find the other's objects."""


def checksum(name: str, kv: Any = b"") -> bytes:
    """Returns the checksum of an object's name and its KV, which may be any buffer."""
    found = xxhash.xxh3_128(name.encode())
    found.update(kv)  # This lets vLLM's thread run. Since xxhash 4, it does so only above 64 KiB.
    return found.digest()


class WrongObjects:
    """Remembers for ``keep_s`` which objects have failed their checksum. Thread-safe.

    Do not load or refresh these, because every read keeps MORI from evicting them.

    Attributes:
        count: How many objects have failed their checksum.
    """

    def __init__(self, keep_s: float, clock: Callable[[], float] = time.monotonic) -> None:
        self.count = 0
        self._keep_s = keep_s
        self._clock = clock
        self._lock = threading.RLock()
        self._until_s: dict[object, float] = {}
        self._log = FailureLog(logger, "MORI has returned wrong bytes", clock)

    def __contains__(self, name: object) -> bool:
        until_s = self._until_s.get(name)
        return until_s is not None and self._clock() < until_s

    def add(self, names: Sequence[str]) -> None:
        """Logs, counts and remembers objects with a wrong checksum."""
        self._log.note(
            f"{len(names)} objects do not match their checksums; vLLM recomputes this KV"
        )
        with self._lock:
            self.count += len(names)
            kept = {name: until_s for name, until_s in self._until_s.items() if name in self}
            self._until_s = kept | dict.fromkeys(names, self._clock() + self._keep_s)

    def forget(self, names: Iterable[str]) -> None:
        """Lets loads read these objects again. Call it when their wrong copies are gone."""
        with self._lock:
            for name in names:
                self._until_s.pop(name, None)

    def usable(self, names: Sequence[str], found: Sequence[bool]) -> list[bool]:
        """Returns which objects exist, as ``found`` says, and are not known to be wrong."""
        return [is_there and name not in self for name, is_there in zip(names, found, strict=True)]
