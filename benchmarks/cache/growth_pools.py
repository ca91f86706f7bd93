# SPDX-License-Identifier: Apache-2.0
"""Calls the bookkeeping of backend ``memory`` as the backend does, in any version of umbp.

This module imports umbp late, so that ``growth.py`` can choose the version first.
"""

import importlib
import importlib.util
import itertools
from collections.abc import Sequence
from typing import NamedTuple, Protocol


class Part(NamedTuple):
    """The objects of one cache group in a transfer."""

    keys: list[bytes]
    object_bytes: int
    parent: bytes | None


class Pool(Protocol):
    """A pool without memory."""

    def store(self, parts: Sequence[Part]) -> None: ...
    def load(self, parts: Sequence[Part]) -> None: ...
    def refresh(self, parts: Sequence[Part]) -> None: ...
    def used_bytes(self) -> int: ...
    def object_count(self) -> int: ...


class _Managed:
    """The cache manager with its default policy."""

    def __init__(self, capacity_bytes: int, sizes: Sequence[int]) -> None:
        from umbp.backends import base
        from umbp.backends.cache.base import Chain
        from umbp.backends.cache.manager import LocalManager
        from umbp.backends.cache.policies.priority import PriorityPolicy
        from umbp.backends.host.limits import PIECE_BYTES

        self._manager = LocalManager(capacity_bytes, PriorityPolicy, piece_bytes=PIECE_BYTES)
        self._manager.register(sizes)
        self._chain, self._prefix, self._idle = Chain, base.Prefix, base.PrefixUse.IDLE
        self._clock = itertools.count()

    def store(self, parts: Sequence[Part]) -> None:
        placement = self._manager.prepare_store([self._chain(*part) for part in parts])
        self._manager.complete_store(placement.ticket)
        self._manager.take_evictions()

    def load(self, parts: Sequence[Part]) -> None:
        placement = self._manager.prepare_load([self._chain(*part) for part in parts])
        self._manager.complete_load(placement.ticket)

    def refresh(self, parts: Sequence[Part]) -> None:
        keys, now = [key for part in parts for key in part.keys], next(self._clock)
        self._manager.refresh(self._prefix(keys, self._idle, str(now), now))

    def used_bytes(self) -> int:
        return self._manager.stats().used_bytes or 0

    def object_count(self) -> int:
        return self._manager.stats().object_count or 0


class _Indexed:
    """The ``ObjectIndex`` of versions without a cache manager."""

    def __init__(self, capacity_bytes: int) -> None:
        module = importlib.import_module("umbp.backends.pool.object_index")
        self._index = module.ObjectIndex(module.Arena(capacity_bytes))

    def store(self, parts: Sequence[Part]) -> None:
        for part in parts:
            self._index.publish(self._index.reserve(part.keys, part.object_bytes))
        self._index.take_evictions()

    def load(self, parts: Sequence[Part]) -> None:
        keys = [key for part in parts for key in part.keys]
        sizes = [part.object_bytes for part in parts for _ in part.keys]
        self._index.unpin(self._index.pin(keys, sizes))

    def refresh(self, parts: Sequence[Part]) -> None:
        """Does nothing: these versions have no refresh."""

    def used_bytes(self) -> int:
        return int(self._index.stats().used_bytes)

    def object_count(self) -> int:
        return int(self._index.stats().object_count)


def open_pool(capacity_bytes: int, sizes: Sequence[int]) -> Pool:
    """Returns a pool of the umbp that is first on ``sys.path``."""
    if importlib.util.find_spec("umbp.backends.cache") is None:
        return _Indexed(capacity_bytes)
    return _Managed(capacity_bytes, sizes)
