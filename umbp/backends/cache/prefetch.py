# SPDX-License-Identifier: Apache-2.0
"""Reads the prefixes of waiting requests from a lower tier, before they get any GPU block.

Requests are served in the order of vLLM's queue, as far as their prefixes fit into a share of host
memory. Loads go first. The next refresh of a request, at its admission or abort, stops its reads.

An engine that computes what a slow tier has would never notice that the tier is fast again. So the
tier also times a short read of objects that a lookup has found there, and that nothing has read.
"""

import contextlib
import itertools
import logging
import math
import operator
import threading
import time
from collections import Counter, defaultdict
from collections.abc import Iterator, Sequence
from typing import Final

import attrs

from umbp.backends.base import Prefix, PrefixUse
from umbp.backends.cache.base import Chain, Tier, found_below
from umbp.backends.cache.manager import LocalManager
from umbp.errors import BackendError
from umbp.keys import GROUP_AND_RANK, split_prefix
from umbp.utils.threads import Thread

logger = logging.getLogger(__name__)

_SHARE_OF_ALL: Final = 0.5
_SHARE_OF_FIRST: Final = 0.75
"""How much of host memory all waiting requests may take, or else the first one alone."""

_TURNOVER: Final = 1 / 8
"""The share of the pool's objects after whose eviction a prefix is refreshed again. LRU would lose
it."""

_PIECES_MIN: Final = 32
_PIECE_S: Final = 0.25
"""How long the read of one piece may take. A piece is at most 1/32 of the pool, and a load waits
for one piece at most."""

_LOOK_S: Final = 0.02
_RETRY_S: Final = 1.0
_LOAD_WAIT_S: Final = 0.25
"""How long a sample of the tier's rate waits after a lookup. A load in this time makes it
needless."""


@attrs.define(eq=False)
class _WaitingRequest:
    """A request in vLLM's queue whose prefix may be read ahead.

    Attributes:
        needed_bytes: The size of the prefix if it did not fit last time, or else 0.
        due_count: The pool's count of evictions after which to look at the prefix again.
    """

    prefix: Prefix
    needed_bytes: int = 0
    due_count: float = math.inf


class Prefetcher:
    """Reads the prefixes of waiting requests into host memory, on one thread. No method waits.

    The thread also makes the lower tier measure its read rate. Beyond ``requests_max`` waiting
    requests, the oldest are forgotten.
    """

    def __init__(self, host: LocalManager, tier: Tier, requests_max: int) -> None:
        self._requests_max = requests_max
        self._host = host
        self._tier = tier
        self._capacity_bytes = host.stats().capacity_bytes
        self._waiting: dict[str, _WaitingRequest] = {}
        self._loads: set[object] = set()
        self._has_news = threading.Event()
        self._is_closed = threading.Event()
        # What the served requests take. An object that several of them need counts once.
        self._served: dict[_WaitingRequest, list[Chain]] = {}
        self._users: Counter[bytes] = Counter()
        self._used_bytes = 0
        self._found: Sequence[bytes] = ()
        self._sample_s = math.inf
        self._has_loaded = False
        self.thread = Thread(self._run, "umbp-prefetch")
        self.thread.start()

    def knows(self, prefix: Prefix) -> bool:
        """Returns whether a refresh only renews a known waiting prefix, whose reads then go on."""
        request = self._waiting.get(prefix.prefix_id) if prefix.is_renewal else None
        return request is not None and request.prefix.keys[-1:] == prefix.keys[-1:]

    def needs_tier(self, prefix: Prefix) -> bool:
        """Returns whether the tier has objects of a prefix that host memory lacks."""
        return bool(found_below(prefix.keys, self._host.lookup(prefix.keys), self._tier.has))

    def note(self, prefix: Prefix) -> None:
        """Adds a request for read-ahead if ``prefix.use`` is ``WAITING``, and else removes it.

        Call this with each refresh that ``knows`` denies, before host memory gets the refresh.
        """
        if prefix.use is PrefixUse.WAITING:
            self._waiting[prefix.prefix_id] = _WaitingRequest(prefix)
            for prefix_id in list(self._waiting)[: -self._requests_max]:
                self._waiting.pop(prefix_id, None)  # Its last refresh was probably lost.
        elif self._waiting.pop(prefix.prefix_id, None):
            self._has_news.set()

    def plan(self, prefix: Prefix, *, needs_tier: bool) -> None:
        """Schedules a prefix's read-ahead: at once if it ``needs_tier``, else after more evictions.

        Call this once host memory has got the request's refresh.
        """
        if (request := self._waiting.get(prefix.prefix_id)) is not None:
            request.due_count = -math.inf if needs_tier else self._next_turnover()
            self._has_news.set()

    def note_found(self, keys: Sequence[bytes]) -> None:
        """Schedules a measurement of the lower tier's read rate with these objects.

        They have one size, and only that tier has them. Of several calls, the most keys win.
        """
        if len(keys) > len(self._found):
            self._found = keys
            self._sample_s = min(self._sample_s, time.monotonic() + _LOAD_WAIT_S)
            self._has_news.set()

    @contextlib.contextmanager
    def paused(self) -> Iterator[None]:
        self._loads.add(load := object())
        try:
            yield
        finally:
            self._has_loaded = bool(self._found)
            self._loads.remove(load)

    def close(self) -> None:
        self._is_closed.set()
        self._waiting.clear()
        self._has_news.set()

    def _run(self) -> None:
        while not self._is_closed.is_set():
            self._has_news.wait(_LOOK_S if self._waiting or self._found else None)
            self._has_news.clear()
            if time.monotonic() > self._sample_s:
                self._sample_s, found, self._found = math.inf, self._found, ()
                were_read, self._has_loaded = self._has_loaded, False
                if not self._tier.sample(found, were_read=were_read):
                    self._has_loaded = True
                    self.note_found(found)
            try:
                while not self._loads and (request := self._next()):
                    self._serve(request)
            except BackendError as error:
                logger.debug("a prefix was not prefetched: %s", error)
                self._is_closed.wait(_RETRY_S)

    def _waits(self, request: _WaitingRequest) -> bool:
        return self._waiting.get(request.prefix.prefix_id) is request

    def _fits(self, size_bytes: int) -> bool:
        limit_bytes = _SHARE_OF_ALL * self._capacity_bytes
        return not (size_bytes and self._used_bytes) or self._used_bytes + size_bytes <= limit_bytes

    def _next(self) -> _WaitingRequest | None:
        for request in list(itertools.filterfalse(self._waits, self._served)):
            self._release(request)
        evicted_count = self._host.stats().evicted_count or 0
        # A request that needs no reads is only served to keep its room from those behind it.
        first = None
        for request in list(self._waiting.values()):
            is_due = request.due_count < evicted_count
            if first is None and (is_due or request not in self._served):
                first = request
            if is_due and first is not None:
                return first if self._fits(first.needed_bytes) else None
        return None

    def _serve(self, request: _WaitingRequest) -> None:
        chains, was_served = self._chains(request.prefix), request in self._served
        self._release(request)
        size_bytes = sum(
            len(set(one.keys).difference(self._users)) * one.object_bytes for one in chains
        )
        request.needed_bytes = 0 if was_served or self._fits(size_bytes) else size_bytes
        if request.needed_bytes:
            return
        keys = [key for chain in chains for key in chain.keys]
        self._served[request] = chains
        self._users.update(keys)
        self._used_bytes += size_bytes
        with self._host.keeping(keys):
            is_read = self._read(request, chains)
            self._hold(request)
        if is_read:
            request.due_count = self._next_turnover()

    def _next_turnover(self) -> float:
        stats = self._host.stats()
        return (stats.evicted_count or 0) + _TURNOVER * (stats.object_count or 0)

    def _release(self, request: _WaitingRequest) -> None:
        for chain in self._served.pop(request, ()):
            for key in chain.keys:
                if count := self._users.pop(key) - 1:
                    self._users[key] = count
                else:
                    self._used_bytes -= chain.object_bytes

    def _chains(self, prefix: Prefix) -> list[Chain]:
        """Returns the stored objects that a load would need, or as many as may be read ahead."""
        exist = map(operator.or_, self._host.lookup(prefix.keys), self._tier.has(prefix.keys))
        rows = defaultdict(list)
        for key in itertools.compress(prefix.keys, exist):
            rows[key[GROUP_AND_RANK]].append(key)
        chains = []
        for keys in rows.values():
            count = prefix.tail_counts.get(split_prefix(keys[0])[1], 0) if prefix.tail_counts else 0
            (facts,) = self._host.describe(keys[:1])
            if size_bytes := facts[0] if facts else self._tier.object_bytes(keys[0]):
                chains.append(Chain(keys[-count:], size_bytes))
        total_bytes = sum(len(one.keys) * one.object_bytes for one in chains)
        share = _SHARE_OF_FIRST * self._capacity_bytes / max(1, total_bytes)
        return [one.cut(slice(int(share * len(one.keys)))) for one in chains]

    def _read(self, request: _WaitingRequest, chains: list[Chain]) -> bool:
        """Reads the objects that host memory lacks. Returns False if it has stopped early.

        It stops when a load begins, or when the request no longer waits.
        """
        piece_bytes = min(self._tier.piece_bytes_max, self._capacity_bytes // _PIECES_MIN)
        piece_bytes = min(piece_bytes, self._tier.bytes_within(_PIECE_S))
        for chain in chains:
            absent = [at for at, is_here in enumerate(self._host.lookup(chain.keys)) if not is_here]
            step = max(1, piece_bytes // chain.object_bytes)
            for first in range(0, len(absent), step):
                if self._loads or not self._waits(request):
                    return False
                piece = chain.select(absent[first : first + step])
                self._tier.promote(piece, time.monotonic() + 10 * _RETRY_S)
        return True

    def _hold(self, request: _WaitingRequest) -> None:
        """Repeats a waiting request's refresh, so that the objects just read are evicted last."""
        if self._waits(request):
            self._host.refresh(request.prefix, is_all=not self.needs_tier(request.prefix))
            if request.prefix.prefix_id not in self._waiting:  # It has just left the queue.
                self._host.refresh(Prefix((), PrefixUse.RUNNING, request.prefix.prefix_id))
