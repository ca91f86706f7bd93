# SPDX-License-Identifier: Apache-2.0
"""Calls the bookkeeping of backend ``memory`` as the backend does.

This module imports umbp late, so that ``growth.py`` can choose the version first.
"""

import itertools
from collections.abc import Sequence
from typing import NamedTuple

from benchmarks.cache.stores import PIECE_BYTES


class Part(NamedTuple):
    """The objects of one cache group in a transfer."""

    keys: list[bytes]
    object_bytes: int
    parent: bytes | None


class Pool:
    """The cache manager with its default policy, of the umbp that is first on ``sys.path``."""

    def __init__(self, capacity_bytes: int, sizes: Sequence[int]) -> None:
        from umbp.backends import base
        from umbp.backends.cache.base import Chain
        from umbp.backends.cache.manager import LocalManager
        from umbp.backends.cache.policies.priority import PriorityPolicy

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
