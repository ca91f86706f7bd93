# SPDX-License-Identifier: Apache-2.0
"""Keeps a pool's listing of its store up to date, and deletes the packs that must go."""

import contextlib
import itertools
import math
import threading
import time
from collections.abc import Callable, Iterable, Iterator
from typing import Final

from umbp.backends.cache.store import packs
from umbp.backends.cache.store.epochs import DEAD_S, LATE_S, Tokens
from umbp.backends.cache.store.labels import remove_dead
from umbp.backends.cache.store.listing import Listing
from umbp.backends.cache.store.objects import Objects
from umbp.backends.cache.store.pace import Pace
from umbp.backends.cache.store.packs import Pack

_NEW_MS: Final = 4_000
_RECENT_S, _RECENT_MS = 8.0, 120_000
"""How often and how far back to look for slow uploads. NFS may cache a listing for a minute."""

_WHOLE_S: Final = 600.0
_WHOLE_SHARE: Final = 0.05
"""The share of its time that a pool may spend on whole listings while packs are missing."""

_BATCH: Final = 16_384
_STRETCH, _PAUSE_S = 512, 0.0002
"""After this many paths, a listing lets vLLM's thread have the GIL."""

_FULL_S, _FULL_SHARE = 10.0, 0.9
"""How long the store stays this far below the size at which its storage was full."""


class Keeper:
    """Lists a store in two kinds of steps, each for a thread of its own. Both raise ``OSError``.

    Attributes:
        namespaces: Those that the pool serves.
        scopes: Their present scopes.
        heard_s, swept_s: When the last ``poll`` and ``sweep`` that succeeded began.
        is_listed: Whether the listing has had all packs.
        has_work: Set if ``sweep`` should run now.
    """

    def __init__(
        self, objects: Objects, listing: Listing, pace: Pace, clock: Callable[[], float]
    ) -> None:
        self.namespaces: frozenset[bytes] = frozenset()
        self.scopes: frozenset[bytes] = frozenset()
        self.heard_s = self.swept_s = -math.inf
        self.is_listed = False
        self.has_work = threading.Event()
        self._objects, self._listing, self._pace, self._clock = objects, listing, pace, clock
        self._capacity_bytes = listing.capacity_bytes
        # The newest stamp before the last listing of each kind.
        self._polled_ms = self._swept_ms = listing.now_ms()
        self._recent_s = self._whole_s = self._again_s = self._full_s = -math.inf
        self._full_bytes = 0
        self._has_ended = False
        self._unfinished: list[str] = []  # The files that killed writers have left.

    def serve(self, namespace: bytes) -> None:
        self.namespaces |= {namespace}

    def serves(self, key: bytes) -> bool:
        """Returns whether a key's epoch was the store's a moment ago."""
        return key[: packs.SCOPE_BYTES] in self.scopes and not self.is_late

    @property
    def is_late(self) -> bool:
        return self._clock() > self.heard_s + LATE_S

    def note_missing(self) -> None:
        """Schedules a whole listing, because one missing pack is seldom alone."""
        self._whole_s = min(self._whole_s, self._again_s)
        self.has_work.set()

    def note_full(self) -> None:
        """Shrinks the store for a while. A quota does not show in the volume's free space."""
        self._full_s, self._full_bytes = self._clock(), int(_FULL_SHARE * self._listing.used_bytes)
        self.has_work.set()

    def poll(self) -> None:
        """Reads the epochs, and lists the newest packs."""
        begun_s, scopes = self._clock(), self._read_scopes()
        if self.scopes - scopes:
            self._has_ended = True
        self.scopes, newest_ms = scopes, self._newest_ms()
        self._list(packs.path_at(self._polled_ms - _NEW_MS))
        self._polled_ms, self.heard_s = newest_ms, begun_s

    def sweep(self) -> None:
        """Lists older packs if that is due, measures the rates, and deletes packs."""
        listing, now_s = self._listing, self._clock()
        if now_s >= self._recent_s:
            newest_ms = self._newest_ms()
            self._list(packs.path_at(self._swept_ms - _RECENT_MS))
            self._swept_ms, self._recent_s = newest_ms, now_s + _RECENT_S
        if is_whole := now_s >= self._whole_s:
            # The newest packs need not wait for a long listing.
            with contextlib.suppress(OSError):
                self._pace.tend(self.namespaces)
            self._whole_s = now_s + _RECENT_S
            self._list_whole()
        if is_whole or self._has_ended:
            self._doom_ended()
        listing.capacity_bytes = self._room_bytes()
        with contextlib.ExitStack() as stack:
            stack.callback(self._pace.tend, self.namespaces)  # Also if this host may not delete.
            if due := listing.due():
                self._objects.delete(due)
                listing.forget(due)
        self.swept_s = now_s
        if is_whole:
            self._objects.delete(self._unfinished)
            remove_dead(self._objects, {path.split("-")[3][:8] for path in _paced(listing.paths())})

    def _read_scopes(self) -> frozenset[bytes]:
        found = {one: Tokens.read(self._objects, one) for one in self.namespaces}
        return frozenset(
            one + tokens.epoch.to_bytes(8, "big") for one, tokens in found.items() if all(tokens)
        )

    def _newest_ms(self) -> int:
        listing = self._listing
        return listing.newest_ms if self.is_listed else listing.now_ms()

    def _list(self, after: str, missing: set[str] | None = None) -> list[str]:
        """Adds the packs behind a path to the listing, and takes them out of ``missing``.

        Returns the other paths.
        """
        listing, others = self._listing, []
        new: list[tuple[str, Pack]] = []
        for path in _paced(self._objects.paths(packs.FOLDER, after)):
            if missing:
                missing.discard(path)
            if listing.knows(path):
                continue
            if (pack := Pack.parse(path)) is None:
                others.append(path)
                continue
            new.append((path, pack))
            if len(new) == _BATCH:
                listing.add(new)
                new = []
        listing.add(new)
        if new and (listing.is_crowded or not self._pace.reads.bytes_per_s):
            self.has_work.set()
        return others

    def _list_whole(self) -> None:
        begun_s, missing = self._clock(), set(self._listing.paths())
        others = self._list("", missing)
        self._listing.forget(missing)
        self.is_listed, now_s = True, self._clock()
        self._whole_s = now_s + _WHOLE_S
        self._again_s = now_s + (now_s - begun_s) / _WHOLE_SHARE
        old = packs.path_at(self._listing.now_ms() - int(1000 * DEAD_S))
        self._unfinished = [path for path in others if path < old and packs.is_unfinished(path)]

    def _doom_ended(self) -> None:
        """Dooms the packs that resets of this pool's namespaces have ended."""
        # In this order, no pack can be of a later epoch than the present one.
        self._has_ended, paths = False, self._listing.paths()
        present = {one[:8]: one for one in map(packs.short_scope, self._read_scopes())}
        scopes = ((path, path.split("-", 4)[3]) for path in _paced(paths))
        self._listing.doom([path for path, one in scopes if present.get(one[:8], one) != one])

    def _room_bytes(self) -> int:
        is_full = self._clock() < self._full_s + _FULL_S
        room = self._objects.room_bytes(self._listing.used_bytes)
        return int(min(self._capacity_bytes, room, self._full_bytes if is_full else math.inf))


def _paced(paths: Iterable[str]) -> Iterator[str]:
    rest = iter(paths)
    while some := list(itertools.islice(rest, _STRETCH)):
        yield from some
        if len(some) == _STRETCH:
            time.sleep(_PAUSE_S)
