# SPDX-License-Identifier: Apache-2.0
"""Measures how fast a store reads, on packs that it has."""

import contextlib
import itertools
import math
import time
from collections.abc import Callable, Sequence
from typing import Final

import xxhash

from umbp.backends.cache.store.objects import Objects
from umbp.backends.cache.store.packs import SUM_BYTES, Pack
from umbp.utils.threads import DaemonExecutor

_RANGE_BYTES: Final = 8 << 20
_GAIN: Final = 1.5
_TELLING_S: Final = 0.1
_LONG_S: Final = 1.0


def sample_rate(
    objects: Objects, packs: Sequence[Pack], clock: Callable[[], float] = time.monotonic
) -> int:
    """Returns the bytes per second of the best of a few rounds. Raises ``OSError``.

    Each round has four times the reads of the last, until that no longer helps. So a slow store
    gets few reads, and one with a long latency gets many. The result is 0 if all packs that it
    has tried are missing or too short.
    """
    turns, best = itertools.cycle(packs), 0.0
    with DaemonExecutor(objects.readers, "umbp-store-sample") as threads:
        for count in (2, objects.readers // 4, objects.readers):
            begun_s = clock()
            some = itertools.islice(turns, count)
            size_bytes = sum(threads.map(_read, itertools.repeat(objects, count), some))
            seconds = max(clock() - begun_s, 1e-6)
            has_helped, best = size_bytes / seconds > _GAIN * best, max(best, size_bytes / seconds)
            if seconds > (_LONG_S if has_helped else _TELLING_S):
                break
    return math.ceil(best)


def _read(objects: Objects, pack: Pack) -> int:
    step = pack.block_bytes + SUM_BYTES
    span = range(step * min(pack.block_count, max(1, _RANGE_BYTES // pack.block_bytes)))
    size_bytes = 0
    with contextlib.suppress(FileNotFoundError):
        for piece in objects.read(pack.path, span, step, is_sample=True):
            xxhash.xxh3_128().update(piece)  # As a load does.
            size_bytes += len(piece)
    return size_bytes
