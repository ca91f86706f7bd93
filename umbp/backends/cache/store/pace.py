# SPDX-License-Identifier: Apache-2.0
"""Compares how fast a store reads with how fast the engines prefill."""

import contextlib
import math
import random
from collections.abc import Callable, Iterable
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
_SAMPLED_PACKS: Final = 256
_DECODER: Final = msgspec.json.Decoder(PrefillRate)


class Pace:
    """Knows a store's read rate and the speed of prefill. One thread calls ``tend``.

    Attributes:
        reads: Times the reads of loads that are long enough to show the rate.
        expected: The speed of prefill that earlier engines have left in the store.
        wants_sample: Whether a lookup has found blocks that no load has read.
    """

    def __init__(self, objects: Objects, listing: Listing, clock: Callable[[], float]) -> None:
        self.reads = ReadRate(clock)
        self.expected: PrefillRate | None = None
        self.wants_sample = self.is_too_slow = False
        self._objects, self._listing, self._clock = objects, listing, clock
        self._own: PrefillRate | None = None
        self._saved_tokens_per_s = 0
        # The better of two counts, because one sample may meet a stall.
        self._samples: tuple[int, ...] = ()
        self._sampled_s = self._saved_s = self._loaded_s = -math.inf

    @property
    def prefill(self) -> PrefillRate | None:
        """As an engine of this pool has measured it, or else as expected."""
        return self._own or self.expected

    def note_prefill(self, prefill: PrefillRate) -> None:
        self._own = prefill
        self.is_too_slow = self._is_too_slow(max(self._samples, default=0))

    def tend(self, namespaces: Iterable[bytes]) -> None:
        """Exchanges the speed of prefill with the store, and samples its rate if that is due."""
        if self._own is not None:
            with contextlib.suppress(OSError):  # The next pack reports the fault.
                self._save(namespaces, self._own)
        elif self._listing.index.block_count:
            self._load(namespaces)
        if self._needs_sample():
            self._sample()
        self.is_too_slow = self._is_too_slow(max(self._samples, default=0))

    def _is_too_slow(self, bytes_per_s: int) -> bool:
        factor = _RECOVERED if self.is_too_slow else TOO_SLOW
        return self.prefill is not None and 0 < factor * bytes_per_s < self.prefill.bytes_per_s

    def _load(self, namespaces: Iterable[bytes]) -> None:
        if self.expected is None or self._clock() > self._loaded_s + _STALE_S:
            self._loaded_s = self._clock()
            for namespace in namespaces:
                with contextlib.suppress(FileNotFoundError, msgspec.MsgspecError, ValueError):
                    found = _DECODER.decode(self._objects.get(f"{FOLDER}/{namespace.hex()}"))
                    if 0 < found.tokens_per_s < 1 << 50 and 0 <= found.bytes_per_s < 1 << 50:
                        self.expected = found

    def _save(self, namespaces: Iterable[bytes], prefill: PrefillRate) -> None:
        change = abs(prefill.tokens_per_s - self._saved_tokens_per_s)
        is_news = change > _NEWS_SHARE * prefill.tokens_per_s > 0
        if is_news and not self._listing.rank and self._clock() > self._saved_s + _SAVE_S:
            self._saved_s = self._clock()
            for namespace in namespaces:
                self._objects.put(f"{FOLDER}/{namespace.hex()}", msgspec.json.encode(prefill))
            self._saved_tokens_per_s = prefill.tokens_per_s

    def _needs_sample(self) -> bool:
        reads, age_s = self.reads, self._clock() - self._sampled_s
        if not reads.bytes_per_s:
            return True
        # Only a sample decides on the state, because a load may have too few reads at once.
        is_hasty = self.is_too_slow and len(self._samples) < 2
        if is_hasty or self._is_too_slow(reads.bytes_per_s) != self.is_too_slow:
            return age_s > _DOUBT_S
        if reads.is_unconfirmed:
            return age_s > _DOUBT_S and not reads.begun_s
        return age_s > _STALE_S and reads.is_stale and (self.wants_sample or self.is_too_slow)

    def _sample(self) -> None:
        paths = self._listing.index.paths()
        some = random.Random(len(paths)).sample(paths, min(len(paths), _SAMPLED_PACKS))
        # A small pack shows only the latency.
        packs = sorted(filter(None, map(Pack.parse, some)), key=lambda one: -one.size_bytes)
        largest = [one for one in packs if 2 * one.size_bytes >= packs[0].size_bytes]
        rate = sample_rate(self._objects, largest, self._clock) if largest else 0
        if not rate:  # No load would find out, because lookups wait for a rate.
            self._listing.hide(one.path for one in largest)
        self.reads.take(rate)
        self._samples = (*self._samples[-1:], rate) if rate else ()
        self._sampled_s, self.wants_sample = self._clock(), False
