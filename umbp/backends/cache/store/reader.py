# SPDX-License-Identifier: Apache-2.0
"""Reads blocks from a store into host memory, as many at once as the store's rate allows."""

import contextlib
import threading
from collections import Counter
from collections.abc import Callable
from concurrent.futures import FIRST_EXCEPTION, Future, wait
from typing import Final, NamedTuple

from umbp.backends.cache.base import Chain
from umbp.backends.cache.disk.read_rate import ReadRate
from umbp.backends.cache.read_turns import ReadTurns
from umbp.backends.cache.store.blocks import Blocks, Damaged
from umbp.backends.cache.store.epochs import LATE_S
from umbp.backends.cache.store.packs import SUM_BYTES
from umbp.backends.cache.store.parts import Parts
from umbp.errors import BackendError
from umbp.utils.threads import DaemonExecutor

_FLIGHT_S: Final = 0.5
"""The reads under way take this long at the store's rate. With more, it may seem to hang."""

_TELLING_S: Final = 0.2
"""A load that takes less at the store's rate shows the latency, and not that rate."""

_LOOK_S: Final = 0.1


class _Range(NamedTuple):
    """Blocks that follow each other in a pack, from the position ``first`` on."""

    path: str
    first: int
    chain: Chain

    @property
    def size_bytes(self) -> int:
        return len(self.chain.keys) * self.chain.object_bytes


class Reader:
    """Implements ``Tier.promote`` for a store. Thread-safe.

    Attributes:
        promoted: See ``Tier``.
    """

    def __init__(self, parts: Parts, blocks: Blocks, clock: Callable[[], float]) -> None:
        self.promoted: set[bytes] = set()
        self.counts = Counter(bytes_read_from_disk=0, objects_damaged=0)
        self._parts, self._blocks, self._clock = parts, blocks, clock
        self._all_reads = ReadRate(clock)
        self._threads = DaemonExecutor(parts.objects.readers, "umbp-store-read")
        self._turns = ReadTurns(lambda _, size_bytes: size_bytes < self._flight_bytes)
        self._lock = threading.Lock()

    @property
    def is_late(self) -> bool:
        return self._clock() > self._all_reads.waiting_since_s + LATE_S

    def promote(self, chain: Chain, deadline_s: float) -> None:
        ranges, is_over = self._ranges(chain), threading.Event()
        least_bytes = _TELLING_S * self._parts.pace.reads.bytes_per_s
        is_telling = sum(one.size_bytes for one in ranges) >= least_bytes
        pending: set[Future[None]] = set()
        try:
            for one in ranges:
                pending.add(self._threads.submit(self._read, one, is_telling, is_over))
            while pending:
                done, pending = wait(pending, _LOOK_S, FIRST_EXCEPTION)
                for future in done:
                    future.result()
                if pending and (self._clock() > deadline_s or (self.is_late and not done)):
                    raise BackendError("the store is late")
        except (Damaged, FileNotFoundError) as error:
            # vLLM now computes all these blocks. Their store must not take any of them as present.
            self._parts.listing.hide({one.path for one in ranges})
            self._parts.keeper.note_missing()
            is_gone = isinstance(error, FileNotFoundError)
            raise BackendError("the store has lost a block" if is_gone else str(error)) from error
        except (OSError, RuntimeError) as error:
            reason = getattr(error, "strerror", None) or error
            self._parts.errors.note("read", error)
            raise BackendError(f"the store cannot be read: {reason}") from error
        finally:
            is_over.set()
            for future in pending:
                future.cancel()

    def close(self) -> None:
        self._threads.shutdown(wait=False, cancel_futures=True)

    def _ranges(self, chain: Chain) -> list[_Range]:
        """Returns the reads for the objects that host memory lacks."""
        parts = self._parts
        absent = [at for at, is_here in enumerate(parts.host.lookup(chain.keys)) if not is_here]
        places = parts.listing.index.locate([chain.keys[at] for at in absent])
        most = max(1, min(parts.objects.range_bytes, self._flight_bytes // 2) // chain.object_bytes)
        runs: list[tuple[str, int, list[int]]] = []
        for at, (path, position) in zip(absent, places, strict=True):
            if not path:
                raise BackendError("the store has lost a block")
            last_path, first, run = runs[-1] if runs else ("", 0, [])
            if path == last_path and position == first + len(run) and len(run) < most:
                run.append(at)
            else:
                runs.append((path, position, [at]))
        return [_Range(path, first, chain.select(run)) for path, first, run in runs]

    @property
    def _flight_bytes(self) -> int:
        return max(1, int(self._parts.pace.reads.bytes_per_s * _FLIGHT_S))

    def _read(self, wanted: _Range, is_telling: bool, is_over: threading.Event) -> None:
        size_bytes, rate = wanted.size_bytes, self._parts.pace.reads
        with self._turns.taking(wanted.chain.keys, wanted.chain.object_bytes):
            if is_over.is_set() or all(self._parts.host.lookup(wanted.chain.keys)):
                return
            timing = rate.reading(size_bytes) if is_telling else contextlib.nullcontext()
            try:
                with self._all_reads.reading(size_bytes), timing:
                    self._deliver(wanted)
            except Damaged:
                self._parts.listing.doom([wanted.path])
                self._count("objects_damaged", 1)
                raise
            self._parts.errors.clear("read")
            self._count("bytes_read_from_disk", size_bytes)

    def _deliver(self, wanted: _Range) -> None:
        path, first, chain = wanted
        step, done = chain.object_bytes + SUM_BYTES, 0
        span = range(first * step, (first + len(chain.keys)) * step)
        for piece in self._parts.objects.read(path, span, step):
            end = done + len(piece) // step
            parent = chain.keys[done - 1] if done else chain.parent
            some, done = Chain(chain.keys[done:end], chain.object_bytes, parent), end
            self._blocks.deliver(some, piece)
            self.promoted.update(some.keys)
        if done < len(chain.keys):
            raise Damaged("a pack in the store is too short")

    def _count(self, name: str, count: int) -> None:
        with self._lock:
            self.counts[name] += count
