# SPDX-License-Identifier: Apache-2.0
"""Gathers a pool's new blocks into packs and writes them, and renews the old packs in use."""

import itertools
import math
import operator
import threading
from collections import Counter, defaultdict, deque
from collections.abc import Callable, Sequence
from concurrent.futures import Future
from functools import partial
from typing import Final, NamedTuple

import attrs

from umbp.backends.cache.base import Chain
from umbp.backends.cache.disk.folder import FULL
from umbp.backends.cache.disk.read_rate import ReadRate
from umbp.backends.cache.store.blocks import Blocks
from umbp.backends.cache.store.packs import SCOPE_BYTES, Pack, blocks_per_pack
from umbp.backends.cache.store.parts import Parts
from umbp.keys import PREFIX_BYTES
from umbp.utils.threads import DaemonExecutor

WRITERS: Final = 8

_GATHER_S: Final = 2.0
"""How long blocks wait for others to fill a pack, unless a request ends."""

_ENDING_S: Final = 0.5
"""How long after a request's end its last blocks may come."""

_BEHIND_S: Final = 10.0
_RETRY_S: Final = 1.0
_NOTES_MAX: Final = 4096

_PACKS_MIN: Final = 64
"""A pack takes at most the capacity divided by this number, so a small store evicts evenly."""


@attrs.define(eq=False)
class _Row:
    """Keys of one scope, group and rank that wait for a pack."""

    block_bytes: int
    since_s: float
    keys: list[bytes] = attrs.Factory(list)


class _Call(NamedTuple):
    """A running write of a ``chain``, or a renewal of the pack at ``path``."""

    size_bytes: int
    chain: Chain = Chain((), 0)
    path: str = ""


class Writer:
    """Writes what host memory has and the store lacks. One thread calls ``plan``, which is quick.

    Only keys wait here. A block that host memory evicts meanwhile is not written.

    Attributes:
        stored: The chains that host memory has got. Any thread may append to it.
        ended: The keys of prompts whose requests have ended. Any thread may append to it.
        has_news: Set if ``plan`` should run now.
        hurries_until_s: Until then, blocks do not wait for others to fill a pack.
        is_behind: Whether some pack has waited long for its write.
    """

    def __init__(self, parts: Parts, blocks: Blocks, clock: Callable[[], float]) -> None:
        self.stored: deque[Chain] = deque(maxlen=_NOTES_MAX)
        self.ended: deque[Sequence[bytes]] = deque(maxlen=_NOTES_MAX)
        self.has_news = threading.Event()
        self.counts = Counter(bytes_written_to_disk=0, objects_not_written=0)
        self.hurries_until_s = -math.inf
        self.is_behind = False
        self._parts, self._blocks, self._clock = parts, blocks, clock
        self._threads = DaemonExecutor(WRITERS, "umbp-store-write")
        self._rows: dict[bytes, _Row] = {}
        self._packs: deque[tuple[float, Chain]] = deque()
        self._queued: set[bytes] = set()
        self._old_paths: dict[str, None] = {}
        self._running: dict[Future[int], _Call] = {}
        self._calls = ReadRate(clock)

    @property
    def has_work(self) -> bool:
        return bool(self.stored or self.ended or self._queued or self._old_paths or self._running)

    @property
    def is_late(self) -> bool:
        return self._clock() > self._calls.waiting_since_s + _BEHIND_S

    def plan(self, *, is_on: bool) -> None:
        """Starts the writes that are due. Without ``is_on``, drops all that wait."""
        self._finish()
        if not is_on:
            self._drop()
        # Each note stays until its keys are queued, so that ``has_work`` has no gap.
        while is_on and self.stored:
            self._gather(self.stored[0])
            self.stored.popleft()
        last_old = self._parts.listing.last_old_path() if self.ended else ""
        while is_on and self.ended:
            self._complete(self.ended[0], last_old)
            self.ended.popleft()
        self._cut()
        self._start()
        self._shed()

    def close(self) -> None:
        self._threads.shutdown(wait=False, cancel_futures=True)

    def _gather(self, chain: Chain) -> None:
        for key in self._absent(chain.keys):
            if key not in self._queued:
                if (row := self._rows.get(prefix := key[:PREFIX_BYTES])) is None:
                    row = self._rows[prefix] = _Row(chain.object_bytes, self._clock())
                row.keys.append(key)
                self._queued.add(key)

    def _complete(self, keys: Sequence[bytes], last_old: str) -> None:
        """Writes what the store lacks of a prompt, and renews its packs up to ``last_old``."""
        self.hurries_until_s = max(self.hurries_until_s, self._clock() + _ENDING_S)
        paths = [path for path, _ in self._parts.listing.index.locate(keys)]
        renewed = {one.path for one in self._running.values()}
        old = (one for one in dict.fromkeys(paths) if "" < one <= last_old and one not in renewed)
        self._old_paths |= dict.fromkeys(old)
        absent = list(itertools.compress(keys, map(operator.not_, paths)))
        by_size = defaultdict(list)
        for key, facts in zip(absent, self._parts.host.describe(absent), strict=True):
            if facts:
                by_size[facts[0]].append(key)
        for size, some in by_size.items():
            self._gather(Chain(some, size))

    def _cut(self) -> None:
        now_s, parts = self._clock(), self._parts
        for prefix, row in list(self._rows.items()):
            is_due = now_s > row.since_s + _GATHER_S
            # After a reset, the engine may know the new epoch before the pool does.
            if not (is_due or parts.keeper.serves(prefix)):
                continue
            fitting = parts.listing.capacity_bytes // _PACKS_MIN // row.block_bytes
            count = max(1, min(blocks_per_pack(row.block_bytes), fitting))
            end = len(row.keys)
            if not (is_due or now_s < self.hurries_until_s):
                end -= end % count
            for at in range(0, end, count):
                self._packs.append((now_s, Chain(row.keys[at : at + count], row.block_bytes)))
            if end:
                row.keys, row.since_s = row.keys[end:], now_s
            if not row.keys:
                del self._rows[prefix]

    def _start(self) -> None:
        parts = self._parts
        if parts.keeper.is_late or parts.errors.has("write", _RETRY_S):
            return
        while len(self._running) < WRITERS and (self._old_paths or self._packs):
            capacity_bytes = parts.listing.capacity_bytes
            coming_bytes = sum(one.size_bytes for one in self._running.values())
            next_bytes = capacity_bytes / _PACKS_MIN
            if parts.listing.used_bytes + coming_bytes + next_bytes >= capacity_bytes:
                parts.keeper.has_work.set()
                return
            if self._old_paths:
                path = next(iter(self._old_paths))
                if pack := Pack.parse(path):
                    self._submit(partial(self._renew, pack), _Call(pack.size_bytes, path=path))
                del self._old_paths[path]
            else:
                _, chain = self._packs.popleft()
                size_bytes = len(chain.keys) * chain.object_bytes
                self._submit(partial(self._write, chain), _Call(size_bytes, chain))

    def _shed(self) -> None:
        """Keeps a queue that is behind within the pool's size. A prompt's first blocks stay."""
        packs, capacity_bytes = self._packs, self._parts.host.stats().capacity_bytes
        self.is_behind = bool(packs) and self._clock() > packs[0][0] + _BEHIND_S
        while self.is_behind and packs:
            if len(self._queued) * packs[-1][1].object_bytes <= capacity_bytes:
                break
            self._skip(packs.pop()[1].keys)

    def _submit(self, work: Callable[[], int], call: _Call) -> None:
        future = self._threads.submit(work)
        self._running[future] = call
        future.add_done_callback(lambda _: self.has_news.set())

    def _finish(self) -> None:
        for future in [one for one in self._running if one.done()]:
            chain, error = self._running[future].chain, future.exception()
            if error is None:
                self.counts["bytes_written_to_disk"] += future.result()
            elif isinstance(error, Exception):
                self._parts.errors.note("write", error)
                if isinstance(error, OSError) and error.errno in FULL:
                    self._parts.keeper.note_full()
            self._skip(self._absent(chain.keys))
            self._queued.difference_update(chain.keys)
            del self._running[future]

    def _drop(self) -> None:
        for row in self._rows.values():
            self._skip(row.keys)
        for _, chain in self._packs:
            self._skip(chain.keys)
        for waiting in (self.stored, self.ended, self._rows, self._packs, self._old_paths):
            waiting.clear()

    def _skip(self, keys: Sequence[bytes]) -> None:
        self._queued.difference_update(keys)
        self.counts["objects_not_written"] += len(keys)

    def _absent(self, keys: Sequence[bytes]) -> list[bytes]:
        return list(
            itertools.compress(keys, map(operator.not_, self._parts.listing.index.has(keys)))
        )

    def _write(self, chain: Chain) -> int:
        """Writes one pack, and returns the bytes of its blocks."""
        parts, size = self._parts, chain.object_bytes
        if chain.keys[0][:SCOPE_BYTES] not in parts.keeper.scopes:
            return 0
        # Another host may have written them meanwhile.
        keys, data = self._blocks.collect(Chain(self._absent(chain.keys), size))
        if keys:
            pack = Pack.of(keys, size, parts.listing.rank, parts.listing.now_ms())
            with self._calls.reading(len(data)):
                parts.objects.put(pack.path, data)
            parts.errors.clear("write")
            self._add(pack)
        return len(keys) * size

    def _renew(self, old: Pack) -> int:
        parts = self._parts
        pack = old._replace(stamp_ms=parts.listing.now_ms())
        try:
            parts.objects.copy(old.path, pack.path)
        except OSError:  # Not every storage can. The next request then writes the blocks again.
            parts.listing.hide([old.path])
        else:
            self._add(pack)
        return 0

    def _add(self, pack: Pack) -> None:
        parts = self._parts
        parts.listing.add([(pack.path, pack)])
        if parts.listing.is_crowded or not parts.pace.reads.bytes_per_s:
            parts.keeper.has_work.set()
