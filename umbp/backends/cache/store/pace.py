# SPDX-License-Identifier: Apache-2.0
"""Compares how fast a store reads with how fast the engines prefill."""

import contextlib
import math
import random
from collections.abc import Callable
from typing import Final

import msgspec

from umbp.backends.cache.disk.read_rate import ReadRate
from umbp.backends.cache.store.listing import Listing
from umbp.backends.cache.store.objects import Objects
from umbp.backends.cache.store.packs import Pack
from umbp.backends.cache.store.sampling import sample_rate
from umbp.backends.records import PrefillRate

FOLDER: Final = "rates"

TOO_SLOW: Final = 3.0
"""A store is of no use if reading takes this many times as long as prefill."""

_RECOVERED: Final = 2.5

_STALE_S: Final = 30.0
"""The age at which a rate is measured again, if that may change a decision."""

_DOUBT_S: Final = 2.0
_NEWS_SHARE: Final = 0.25
_SAVE_S: Final = 10.0
_SAMPLED_PACKS: Final = 64


class Pace:
    """Knows a store's read rate and the speed of prefill. One thread calls ``tend``.

    Attributes:
        reads: Times the reads of loads that are large enough to show the rate.
        prefill: As an engine of this pool has measured it, or else as the store has it.
        wants_sample: Whether a lookup has found blocks that no load has read.
    """

    def __init__(self, objects: Objects, listing: Listing, clock: Callable[[], float]) -> None:
        self.reads = ReadRate(clock)
        self.prefill: PrefillRate | None = None
        self.wants_sample = self.is_too_slow = False
        self._objects, self._listing, self._clock = objects, listing, clock
        self._own: tuple[bytes, PrefillRate] | None = None
        self._saved: PrefillRate | None = None
        self._sampled_s = self._saved_s = -math.inf

    def note_prefill(self, namespace: bytes, prefill: PrefillRate) -> None:
        self._own, self.prefill = (namespace, prefill), prefill
        self._judge()

    def load(self, namespace: bytes) -> None:
        """Takes the speed of prefill from the store, unless an engine has told its own."""
        if self._own is None:
            with contextlib.suppress(FileNotFoundError, msgspec.MsgspecError):
                saved = self._objects.get(f"{FOLDER}/{namespace.hex()}")
                self.prefill = self.prefill if self._own else _DECODER.decode(saved)
            self._judge()

    def save(self) -> None:
        """Leaves the speed of prefill in the store, if it is news."""
        if self._own is None or self._listing.rank or self._clock() < self._saved_s + _SAVE_S:
            return
        namespace, prefill = self._own
        before = self._saved.tokens_per_s if self._saved else 0
        if abs(prefill.tokens_per_s - before) > _NEWS_SHARE * prefill.tokens_per_s > 0:
            self._saved_s = self._clock()
            self._objects.put(f"{FOLDER}/{namespace.hex()}", msgspec.json.encode(prefill))
            self._saved = prefill

    def sample(self) -> None:
        """Measures the read rate if that is unknown, in doubt, or old and keeps loads away."""
        reads, age_s = self.reads, self._clock() - self._sampled_s
        is_doubted = reads.is_unconfirmed and age_s > _DOUBT_S
        is_old = age_s > _STALE_S and reads.is_stale and (self.wants_sample or self.is_too_slow)
        if reads.begun_s or (reads.bytes_per_s and not (is_doubted or is_old)):
            self._judge()
            return
        paths = self._listing.index.paths()
        some = random.Random(len(paths)).sample(paths, min(len(paths), 4 * _SAMPLED_PACKS))
        # A small pack shows only the latency.
        packs = sorted(filter(None, map(Pack.parse, some)), key=lambda one: -one.size_bytes)
        largest = [one for one in packs if 2 * one.size_bytes >= packs[0].size_bytes]
        reads.take(sample_rate(self._objects, largest, self._clock) if largest else 0)
        self._sampled_s, self.wants_sample = self._clock(), False
        self._judge()

    def _judge(self) -> None:
        if not self.reads.is_unconfirmed:
            factor = _RECOVERED if self.is_too_slow else TOO_SLOW
            needed = self.prefill.bytes_per_s if self.prefill else 0
            self.is_too_slow = 0 < factor * self.reads.bytes_per_s < needed


_DECODER: Final = msgspec.json.Decoder(PrefillRate)
