# SPDX-License-Identifier: Apache-2.0
"""Maps keys to slots and back, without long pauses.

Python holds the GIL while it rebuilds a dictionary, which takes seconds for millions of keys. So
the index has many small dictionaries. The garbage collector does not visit their items.
"""

from collections.abc import Iterable, Sequence
from typing import Final

import numpy as np

from umbp.backends.cache.policies.base import ABSENT

_SHARD_SLOTS: Final = 1280
"""When CPython rebuilds a dictionary, it takes the power of two above three times its length. A
shard stays just below 4096 / 3 keys, where that wastes the least."""


class Index:
    """The published objects. Only ``contains``, ``find`` and ``len`` may run beside a change."""

    def __init__(self, slot_count: int) -> None:
        self._shards: list[dict[bytes, int]] = [{} for _ in range(1 + slot_count // _SHARD_SLOTS)]
        self._keys = np.empty(slot_count, dtype=object)
        self._count = 0

    def __len__(self) -> int:
        return self._count

    def contains(self, keys: Iterable[bytes]) -> list[bool]:
        shards, count = self._shards, len(self._shards)
        return [key in shards[hash(key) % count] for key in keys]

    def find(self, keys: Iterable[bytes]) -> list[int]:
        """Returns the slot of each key, or ``ABSENT``."""
        shards, count = self._shards, len(self._shards)
        return [shards[hash(key) % count].get(key, ABSENT) for key in keys]

    def items(self, slots: range) -> list[tuple[int, bytes]]:
        """Returns (slot, key) of the objects in a range of slots."""
        keys = self._keys[slots.start : slots.stop].tolist()
        return [(slot, key) for slot, key in enumerate(keys, slots.start) if key is not None]

    def vacant(self, slots: Iterable[int]) -> list[int]:
        """Returns those of the slots that have no key."""
        keys = self._keys
        return [slot for slot in slots if keys[slot] is None]

    def add(self, keys: Sequence[bytes], slots: Sequence[int]) -> None:
        """Gives each key its slot. A key that has a slot already keeps that one."""
        shards, count, key_of = self._shards, len(self._shards), self._keys
        for key, slot in zip(keys, slots, strict=True):
            if shards[hash(key) % count].setdefault(key, slot) == slot:
                key_of[slot] = key
                self._count += 1

    def remove(self, slots: Sequence[int]) -> list[bytes]:
        """Removes the objects in these slots, and returns their keys."""
        shards, count, key_of = self._shards, len(self._shards), self._keys
        keys = [key_of[slot] for slot in slots]
        for key, slot in zip(keys, slots, strict=True):
            del shards[hash(key) % count][key]
            key_of[slot] = None
        self._count -= len(keys)
        return keys
