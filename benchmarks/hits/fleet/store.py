# SPDX-License-Identifier: Apache-2.0
"""Gives umbp's store its modelled time.

The real listing, writer, reader and prefetcher make all decisions, but the clock runs them in place
of their threads, and no bytes move. Each replica has a link with one rate in each direction.
"""

import bisect
import contextlib
import itertools
import math
from collections import deque
from collections.abc import Callable, Iterator, Sequence
from concurrent.futures import Executor, Future
from typing import Any, Final
from unittest import mock

from benchmarks.hits.clock.cases import Disk
from benchmarks.hits.clock.disk import NoThread, Reads, TimedDisk, nothing
from benchmarks.hits.connectors import Umbp
from umbp.backends import memory
from umbp.backends.cache import prefetch
from umbp.backends.cache.base import Chain
from umbp.backends.cache.disk.read_rate import ReadRate
from umbp.backends.cache.store import epochs, health, pace, packs, reader, sampling, tier, writer
from umbp.backends.cache.store.blocks import Blocks
from umbp.backends.cache.store.objects import Objects
from umbp.backends.cache.store.url import StoreUrl
from umbp.backends.own_epoch import OwnEpoch
from umbp.errors import BackendError

LATENCY_S: Final = 0.01
"""What each load and each write takes beside its bytes."""

_TOKEN: Final = "0" * 32
_NO_BYTES: Final = memoryview(bytes(1 << 26))
_LONG_AGO_S: Final = 1e7
"""Keeps the simulated time before every deadline, which is in real time."""


class Storage:
    """The objects that all replicas share. ``packs`` has, in order, each path and when it shows."""

    def __init__(self, clock: Callable[[], float]) -> None:
        self.clock = clock
        self.packs: list[tuple[str, float]] = []
        self.small: dict[str, bytes] = {}


class _Link(Objects):
    """One replica's way to the storage. A simulated byte stands for ``scale`` real ones."""

    readers = 64

    def __init__(self, storage: Storage, reads: Reads, bytes_per_s: float, scale: float) -> None:
        self.range_bytes = max(1, int((8 << 20) / scale))
        self.write_end_s = self.read_bytes = self.written_bytes = 0.0
        self._storage, self._reads = storage, reads
        self._bytes_per_s, self._scale = bytes_per_s, scale

    def paths(self, folder: str, after: str = "") -> Iterator[str]:
        found, now_s = self._storage.packs, self._storage.clock()
        return (path for path, at_s in found[bisect.bisect(found, (after,)) :] if at_s <= now_s)

    def modified_s(self, folder: str) -> dict[str, float]:
        return {}

    def get(self, path: str) -> bytes:
        if path.startswith(epochs.FOLDER):
            return _TOKEN.encode()
        if path not in self._storage.small:
            raise FileNotFoundError(path)
        return self._storage.small[path]

    def read(
        self, path: str, span: range, step: int, *, is_sample: bool = False
    ) -> Iterator[memoryview]:
        self._position(path)
        # A block here stands for many real ones, of which a sample reads only a few.
        piece = _NO_BYTES[: self.range_bytes if is_sample else len(span)]
        self._reads.read(None, [piece], 0)
        self.read_bytes += len(piece) * self._scale
        yield piece

    def put(self, path: str, data: bytes | memoryview, *, is_durable: bool = False) -> None:
        if isinstance(data, bytes):
            self._storage.small[path] = data
            return
        self.written_bytes += len(data) * self._scale
        self.write_end_s += len(data) * self._scale / self._bytes_per_s
        bisect.insort(self._storage.packs, (path, self.write_end_s + LATENCY_S))

    def copy(self, source: str, target: str) -> None:
        self._position(source)
        self.put(target, _NO_BYTES[:0])

    def delete(self, paths: Sequence[str]) -> None:
        for path in paths:
            with contextlib.suppress(FileNotFoundError):
                del self._storage.packs[self._position(path)]

    def _position(self, path: str) -> int:
        found = self._storage.packs
        if (at := bisect.bisect(found, (path,))) == len(found) or found[at][0] != path:
            raise FileNotFoundError(path)
        return at


class _NoBytes(Blocks):
    def collect(self, chain: Chain) -> tuple[list[bytes], memoryview]:
        keys = list(itertools.compress(chain.keys, self._host.lookup(chain.keys)))
        return keys, _NO_BYTES[: len(keys) * chain.object_bytes]

    def deliver(self, chain: Chain, piece: memoryview) -> None:
        self._host.complete_store(self._host.prepare_store([chain]).ticket, joins=False)


class _AtOnce(Executor):
    def __init__(self, *_: object) -> None:
        pass

    def submit(self, call: Callable[..., Any], /, *args: Any, **kwargs: Any) -> Future[Any]:
        future: Future[Any] = Future()
        try:
            future.set_result(call(*args, **kwargs))
        except (BackendError, OSError) as error:
            future.set_exception(error)
        return future


class _Uploads(Executor):
    """Runs a write at once, and keeps its result until the link has carried it."""

    def __init__(self) -> None:
        self.open: deque[tuple[Future[Any], Any]] = deque()

    def submit(self, call: Callable[..., Any], /, *args: Any, **kwargs: Any) -> Future[Any]:
        self.open.append((Future(), call(*args, **kwargs)))
        return self.open[-1][0]


class _Epoch(OwnEpoch):
    def _first_epoch(self) -> int:
        return epochs.Tokens(_TOKEN, _TOKEN).epoch


class TimedStore(TimedDisk):
    """umbp's ``memory`` with a store. Open it within ``without_threads``."""

    def __init__(
        self, storage: Storage, blocks: int, block_bytes: int, scale: float, store: Disk
    ) -> None:
        options = {"store_url": "file:///store", "key_namespace": "hits"}
        capacity_bytes = int(store.size * blocks * block_bytes)
        Umbp.__init__(self, blocks, block_bytes, store_capacity_bytes=capacity_bytes, **options)
        self._storage, self._scale = storage, scale
        self._reads = Reads(1e9 * store.read_gb_per_s / scale, self._stop_prefetch, LATENCY_S)
        self.link = _Link(storage, self._reads, 1e9 * store.write_gb_per_s, scale)
        self._uploads = _Uploads()
        self._polled_s = -math.inf
        self._load_ends_s, self._requests = {}, {}

    def open(self, engine: Any) -> None:
        """Starts the replica now, with nothing but what the store has."""
        clock, reads = self._storage.clock, self._reads
        reads.end_s = reads.now_s = self.link.write_end_s = clock()

        class Tier(tier.StoreTier):
            piece_bytes_max = int(tier.StoreTier.piece_bytes_max / self._scale)
            _clock = staticmethod(lambda: clock() - _LONG_AGO_S)
            _wall_clock = staticmethod(lambda: clock() + _LONG_AGO_S)
            _open_blocks = _NoBytes
            _await_writes = nothing

            def serve(self, namespace: bytes) -> None:
                self._keeper.serve(namespace)
                for work in (self._keeper.poll, self._keeper.sweep, self._health.look):
                    work()

        with (
            mock.patch.object(memory, "StoreTier", Tier),
            mock.patch.object(StoreUrl, "open", return_value=self.link),
            mock.patch.object(pace, "ReadRate", return_value=ReadRate(lambda: reads.end_s)),
            mock.patch.object(writer, "DaemonExecutor", return_value=self._uploads),
            self._sampling(),
        ):
            self._open_pool(engine)

    def _stop_prefetch(self) -> None:
        if self._polled_s > -math.inf:  # The first sample comes before there is a prefetcher.
            super()._stop_prefetch()

    def _write_until(self, now_s: float) -> None:
        store, link, uploads = self._tier, self.link, self._uploads.open
        if now_s >= self._polled_s + epochs.POLL_S:
            self._polled_s = now_s
            store._keeper.poll()
            with self._sampling(), contextlib.suppress(BackendError):
                store._keeper.sweep()
        elif not (store._writer.has_news.is_set() or (uploads and link.write_end_s <= now_s)):
            return
        while uploads and link.write_end_s <= now_s:
            future, result = uploads.popleft()
            future.set_result(result)
            store._plan()
        link.write_end_s = max(link.write_end_s, now_s)
        store._plan()
        store._writer.has_news.clear()

    @contextlib.contextmanager
    def _sampling(self) -> Iterator[None]:
        # ``mock.patch`` would take too long for each poll.
        vars(pace)["sample_rate"] = lambda objects, some, _: sampling.sample_rate(
            objects, some, lambda: self._reads.end_s
        )
        try:
            yield
        finally:
            vars(pace)["sample_rate"] = sampling.sample_rate


@contextlib.contextmanager
def without_threads(scale: float) -> Iterator[None]:
    """Lets the clock run the stores. A simulated byte stands for ``scale`` real ones."""
    with contextlib.ExitStack() as stack:
        for module, name, value in (
            (tier, "Thread", NoThread),
            (prefetch, "Thread", NoThread),
            (reader, "DaemonExecutor", _AtOnce),
            (sampling, "DaemonExecutor", _AtOnce),
            (memory, "save_label", nothing),
            (memory, "StoreEpoch", lambda *_: _Epoch()),
            (health.logger, "disabled", True),
            (writer, "WRITERS", 1),  # It has the whole link.
            (packs, "PACK_BYTES", max(1, int(packs.PACK_BYTES / scale))),
        ):
            stack.enter_context(mock.patch.object(module, name, value))
        yield
