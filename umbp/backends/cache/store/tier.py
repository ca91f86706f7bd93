# SPDX-License-Identifier: Apache-2.0
"""A store as a tier of the cache. Only its own threads use the storage, so any call may hang."""

import logging
import threading
import time
from collections.abc import Callable, Sequence
from functools import partial
from typing import Final

import attrs

from umbp.backends.cache.base import Chain, Tier
from umbp.backends.cache.manager import LocalManager
from umbp.backends.cache.store.blocks import Blocks
from umbp.backends.cache.store.epochs import LATE_S, POLL_S
from umbp.backends.cache.store.health import Health
from umbp.backends.cache.store.keeper import Keeper
from umbp.backends.cache.store.listing import Listing
from umbp.backends.cache.store.objects import Objects
from umbp.backends.cache.store.pace import Pace
from umbp.backends.cache.store.packs import Pack
from umbp.backends.cache.store.parts import Errors, Parts
from umbp.backends.cache.store.reader import Reader
from umbp.backends.cache.store.writer import Writer
from umbp.backends.records import PrefillRate
from umbp.errors import BackendError
from umbp.utils.threads import Thread

logger = logging.getLogger(__name__)

_START_S: Final = 6.0
"""How long an engine that starts waits for the listing of a store that answers."""

_SHUTDOWN_S: Final = 2.5
"""How long an engine's last stores wait for their writes. See the disk's tier."""

_PLAN_S: Final = 0.1
_LOOK_S: Final = 0.005


@attrs.frozen
class StoreShare:
    """A pool's use of a store.

    Attributes:
        name: The store's URL, for the log.
        capacity_bytes: Of the whole store.
        rank, share: The pool's first rank, and its part of an engine's KV.
    """

    name: str
    objects: Objects
    capacity_bytes: int
    rank: int = 0
    share: float = 1.0


class StoreTier(Tier):
    """Keeps the objects of ``host``, which lie in ``memory``, in a store. See ``serve``."""

    keeps_first_bytes = False
    piece_bytes_max = 1 << 30

    def __init__(self, share: StoreShare, host: LocalManager, memory: memoryview) -> None:
        clock, objects = self._clock, share.objects
        listing = Listing(share.rank, share.capacity_bytes, self._wall_clock)
        self._pace = pace = Pace(objects, listing, clock)
        self._keeper = keeper = Keeper(objects, listing, pace, clock)
        self._parts = parts = Parts(
            host, objects, listing, pace, keeper, Errors(clock), share.share
        )
        self._index = listing.index
        self._blocks = self._open_blocks(host, memory)
        self._reader = Reader(parts, self._blocks, clock)
        self._writer = Writer(parts, self._blocks, clock)
        self._health = Health(share.name, parts, self._reader, self._writer, clock)
        self.promoted = self._reader.promoted
        self._is_read_only = self._is_closed = False
        self._shuts_down_s: float | None = None
        self._must_poll = threading.Event()
        host.copies = self
        for name, work, wake, pause_s in (
            ("poll", keeper.poll, self._must_poll, POLL_S),
            ("sweep", keeper.sweep, keeper.has_work, POLL_S),
            ("plan", self._plan, self._writer.has_news, _PLAN_S),
        ):
            Thread(partial(self._repeat, name, work, wake, pause_s), f"umbp-store-{name}").start()

    @staticmethod
    def _clock() -> float:
        return time.monotonic()

    @staticmethod
    def _wall_clock() -> float:
        return time.time()

    _open_blocks: Callable[[LocalManager, memoryview], Blocks] = Blocks

    def serve(self, namespace: bytes) -> None:
        """Uses the store for this namespace, too.

        Waits until the store is listed and measured, but not long for one that does not answer.
        """
        keeper, begun_s = self._keeper, time.monotonic()
        if namespace in keeper.namespaces:
            return
        keeper.serve(namespace)
        while time.monotonic() < begun_s + (LATE_S if keeper.is_late else _START_S):
            if keeper.heard_s > begun_s and keeper.swept_s > begun_s:
                break
            if self._parts.errors.codes():
                break
            (self._must_poll if keeper.heard_s < begun_s else keeper.has_work).set()
            time.sleep(10 * _LOOK_S)
        self._writer.has_news.set()

    def contains(self, keys: Sequence[bytes]) -> list[bool]:
        # Without a rate, the scheduler would read everything.
        is_open = self._pace.reads.bytes_per_s and not self._reader.is_late
        if keys and is_open and self._keeper.serves(keys[0]):
            return self._index.has(keys)
        return [False] * len(keys)

    def has(self, keys: Sequence[bytes]) -> list[bool]:
        return [False] * len(keys) if self._pace.is_too_slow else self.contains(keys)

    def object_bytes(self, key: bytes) -> int:
        pack = Pack.parse(self._index.locate([key])[0][0])
        return pack.block_bytes if pack else 0

    def write_behind(self, chains: Sequence[Chain], *, is_reuse: bool = False) -> None:
        if is_reuse:
            self.promoted.difference_update(*(one.keys for one in chains))
        elif self._takes_kv:
            self._writer.stored += chains
            self._writer.has_news.set()
            if self._shuts_down_s is not None:
                self._await_writes(self._shuts_down_s)

    def refresh(self, keys: Sequence[bytes], priority: float | None = None) -> None:
        if keys and priority is not None and self._takes_kv:
            self._writer.ended.append(keys)
            self._writer.has_news.set()

    def note_prefill(self, prefill: PrefillRate) -> None:
        self._pace.note_prefill(prefill)
        self._keeper.has_work.set()

    def note_evicted(self, keys: Sequence[bytes], parents: Sequence[bytes | None]) -> None:
        self.promoted.difference_update(keys)

    def promote(self, chain: Chain, deadline_s: float) -> None:
        if not self._health.is_readable or self._clock() > deadline_s:
            raise BackendError("the store is late")
        if chain.keys and not self._keeper.serves(chain.keys[0]):
            raise BackendError("the store has been reset")
        self._reader.promote(chain, deadline_s)

    def bytes_within(self, seconds: float) -> int:
        return int(self._pace.reads.bytes_per_s * seconds)

    def sample(self, keys: Sequence[bytes], *, were_read: bool) -> bool:
        self._pace.wants_sample = True
        return True

    def drop_epoch(self, epoch: int) -> None:
        self.promoted.clear()
        self._must_poll.set()

    def take_evictions(self) -> list[bytes]:
        return []  # A listing has only tags.

    def counts(self) -> dict[str, int]:
        gauges = self._health.gauges(takes_kv=self._takes_kv)
        return {**self._reader.counts, **self._writer.counts, **gauges}

    def stop_writing(self) -> None:
        self._is_read_only = True

    def begin_shutdown(self) -> None:
        """Writes at once, and makes stores wait for that, for ``_SHUTDOWN_S``."""
        if self._shuts_down_s is None:
            self._shuts_down_s = time.monotonic() + _SHUTDOWN_S

    def close(self, timeout_s: float) -> bool:
        give_up_s = time.monotonic() + timeout_s
        self._await_writes(give_up_s)
        self._is_closed = True
        for part in (self._reader, self._writer, self._blocks):
            part.close()
        for wake in (self._must_poll, self._keeper.has_work, self._writer.has_news):
            wake.set()
        return True

    @property
    def _takes_kv(self) -> bool:
        return not (self._is_read_only or self._is_closed or self._pace.is_too_slow)

    def _await_writes(self, give_up_s: float) -> None:
        writer = self._writer
        writer.hurries_until_s = max(writer.hurries_until_s, give_up_s)
        writer.has_news.set()
        while writer.has_work and time.monotonic() < give_up_s and not self._is_closed:
            if self._keeper.is_late or self._parts.errors.codes():
                return
            time.sleep(_LOOK_S)

    def _plan(self) -> None:
        self._writer.plan(is_on=not self._pace.is_too_slow)
        self._health.look()

    def _repeat(
        self, name: str, work: Callable[[], None], wake: threading.Event, pause_s: float
    ) -> None:
        while not self._is_closed:
            wake.clear()
            try:
                work()
            except Exception as error:  # A library may raise anything, and the store may come back.
                if not self._is_closed:
                    self._parts.errors.note(name, error)
                time.sleep(pause_s)
            else:
                self._parts.errors.clear(name)
                wake.wait(pause_s)
