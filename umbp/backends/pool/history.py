# SPDX-License-Identifier: Apache-2.0
"""Learns from past evictions how many reused objects a pool should protect.

If an evicted object is stored again, evicting it was a mistake. If the pool had loaded that object
before, it protects more objects from now on. Otherwise, it protects fewer. This idea comes from the
Adaptive Replacement Cache (ARC). docs/speed.md compares it with other policies.
"""

from collections.abc import Mapping
from typing import Final

import attrs

_GENERATIONS: Final = 4
"""The history remembers about this many times as many objects as the pool holds."""


@attrs.define(eq=False)
class EvictionHistory:
    """Remembers evicted objects. ``target`` is how many objects the pool should protect."""

    target: float = attrs.field(default=0.0, init=False)
    # Whether each object was loaded, by the hash of its key. A collision only affects what is
    # evicted. One large dictionary would hold the GIL for longer when it grows.
    _generations: list[dict[int, bool]] = attrs.field(factory=lambda: [{}], init=False)
    _counts: list[int] = attrs.field(factory=lambda: [0, 0], init=False)  # Not loaded, and loaded.

    def add(self, was_loaded: Mapping[bytes, bool], pool_objects: int) -> None:
        """Remembers evicted objects. ``pool_objects`` is how many objects the full pool held."""
        if was_loaded and len(self._generations[-1]) >= pool_objects:
            self._generations.append({})
        if len(self._generations) > _GENERATIONS:
            forgotten = list(self._generations.pop(0).values())
            self._counts = [self._counts[kind] - forgotten.count(kind) for kind in (False, True)]
        for key, loaded in was_loaded.items():
            self._generations[-1][hash(key)] = loaded
            self._counts[loaded] += 1

    def recall(self, key: bytes) -> bool:
        """Returns whether the pool has evicted this object before. If so, adjusts ``target``."""
        for generation in self._generations:
            if (was_loaded := generation.pop(hash(key), None)) is not None:
                # A mistake weighs more if the pool has evicted few objects of this kind.
                step = max(1.0, self._counts[not was_loaded] / self._counts[was_loaded])
                self._counts[was_loaded] -= 1
                self.target = max(0.0, self.target + (step if was_loaded else -step))
                return True
        return False
