# SPDX-License-Identifier: Apache-2.0
"""Drives a cache manager without any memory behind it."""

import itertools

from umbp.backends.cache.base import Chain
from umbp.backends.cache.manager import LocalManager
from umbp.keys import KeySpace

SIZE = 64
_NUMBERS = itertools.count()


def open_manager(object_count, sizes=(SIZE,), **others):
    manager = LocalManager(object_count * SIZE, **others)
    manager.register(sizes)
    return manager


def new_keys(count, epoch=0):
    hashes = [next(_NUMBERS).to_bytes(32, "big") for _ in range(count)]
    return KeySpace(bytes(16)).keys(hashes, epoch=epoch, group_index=0, rank=0)


def reserve(manager, *keys, size=SIZE, parent=None):
    return manager.prepare_store([Chain(keys, size, parent)])


def store(manager, *keys, **others):
    placement = reserve(manager, *keys, **others)
    manager.complete_store(placement.ticket)
    return placement


def pin(manager, *keys, size=SIZE):
    return manager.prepare_load([Chain(keys, size)])


def load(manager, *keys, size=SIZE):
    placement = pin(manager, *keys, size=size)
    manager.complete_load(placement.ticket)
    return placement


def found(manager, *keys):
    return list(itertools.compress(keys, manager.lookup(keys)))


def held_keys(manager):
    return [key for _, key in manager._index.items(range(manager._slabs.slot_count))]


def evict(manager, keys):
    """Evicts those of these objects that the manager has."""
    with manager._lock:
        manager._evict_slots(manager._index.find(found(manager, *keys)))
