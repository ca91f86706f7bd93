# SPDX-License-Identifier: Apache-2.0
"""The one thread that changes a disk: it writes behind the pool, refreshes, and checks for damage.

``backlog`` says what to write next, and ``ranks`` makes all ranks agree on it. If several engines
use the pool, ``writes`` moves the bytes on other threads.
"""

import contextlib
import itertools
import logging
import math
import threading
import time
from collections import deque
from collections.abc import Callable, Sequence
from functools import partial
from typing import Final, NamedTuple

from umbp.backends.cache.base import Chain
from umbp.backends.cache.disk.backlog import NEW, Backlog
from umbp.backends.cache.disk.bounce import BounceBuffer, objects_per_call
from umbp.backends.cache.disk.budget import Budget
from umbp.backends.cache.disk.catalog import Catalog
from umbp.backends.cache.disk.checker import Checker
from umbp.backends.cache.disk.claim import Claim
from umbp.backends.cache.disk.epochs import Epochs
from umbp.backends.cache.disk.folder import FULL
from umbp.backends.cache.disk.formats import NewerFormat, Shape, id_of
from umbp.backends.cache.disk.probe import Probe
from umbp.backends.cache.disk.ranks import DiskShare, Ranks
from umbp.backends.cache.disk.retries import Backoff, ErrorLog
from umbp.backends.cache.disk.segments import Segment
from umbp.backends.cache.disk.space import Space
from umbp.backends.cache.disk.store import SegmentStore
from umbp.backends.cache.disk.writes import Write, Writes
from umbp.backends.cache.manager import LocalManager
from umbp.backends.shared_epoch import EpochStart
from umbp.errors import BackendError
from umbp.keys import split_prefix

logger = logging.getLogger(__name__)

RETRY_S: Final = 1.0
_ATTEMPTS: Final = 3
"""The number of errors after which a shutdown gives up."""

_LOOK_S: Final = 0.1
"""The longest pause between the checks of a rank that waits for the others."""

ROUND_S: Final = 2.0
"""How often the writer probes the disk, and looks for other engines."""

_OVERDUE_S: Final = 2.0
"""The delay that shows that a round of probing has waited for the volume."""

_OPENING_S: Final = 8.0
"""The extra time that a call may take while the disk opens. Building the index counts as one
call."""

_BATCH_BYTES_MAX: Final = 32 << 20
_BATCHES_MIN: Final = 64
"""How many batches of writes must fit into host memory. A batch is small, so that it is still there
for the slowest rank."""

_UNDER_WAY_SHARE: Final = 1 / 8
"""The share of host memory, or of a smaller disk, that running writes may take. Neither can evict
their objects."""

_REFRESHED_KEYS_MAX: Final = 1 << 20
"""The most keys in queued refreshes. While the disk hangs, the oldest refreshes are dropped."""


class Opening(NamedTuple):
    """When a disk was opened, what it had then, and what its writer had written before."""

    at_s: float
    used_bytes: int
    written_bytes: int


class Writer:
    """Makes all changes to one pool's disk: writes, refreshes, resets and checks for damage.

    ``run`` does the work, on one thread. The other methods only queue it.

    Attributes:
        begun_s: When the current use of the disk began. Infinite if there is none.
        is_open: Whether this pool has its folders, and has read them.
    """

    def __init__(
        self, share: DiskShare, host: LocalManager, is_reading: Callable[[], bool]
    ) -> None:
        folder, *others = (share.folder.rank_folder(share.dp_index, rank) for rank in share.ranks)
        self.store = SegmentStore(folder, share.capacity_bytes, self._note_progress, others)
        self.has_started = threading.Event()
        self.is_off = False
        self.begun_s = math.inf
        self.errors = ErrorLog()
        self.checker = Checker(self.store, self.errors)
        self.path = share.folder.path
        self.is_open = False
        self.hurries_until_s = -math.inf
        self.claim = Claim(share)
        self.probe = Probe(folder, self.store, self.checker, self.errors)
        self.space = Space(self.store, share.folder, self._note_progress)
        self.budget = Budget(share.folder, self.store, is_on=share.has_budget)
        self.written_bytes = 0
        self.opening = Opening(0.0, 0, 0)
        self.catalog = Catalog(self.store.index, self.checker.unverified)
        self.backlog = Backlog(host, self.catalog.has, draws_lots=share.needs_lots)
        host_bytes = host.stats().capacity_bytes
        self.ranks = Ranks(share, self.backlog, host_bytes)
        self._batch_bytes = min(
            _BATCH_BYTES_MAX, host_bytes / _BATCHES_MIN, share.write_bytes_per_s * _LOOK_S
        )
        self._under_way_bytes = int(_UNDER_WAY_SHARE * min(host_bytes, share.capacity_bytes))
        self._share = share
        self._host = host
        self._is_reading = is_reading
        self._refreshes: deque[tuple[Sequence[bytes], float | None, int]] = deque()
        self._refreshed_count = 0
        self._epochs = Epochs(share, self.store, self.backlog, self.catalog)
        self._lock = threading.Lock()
        self._has_news = threading.Event()
        self.writes = Writes(self._has_news.set)
        self._is_closing = threading.Event()
        self._has_waited = False
        self._next_round_s = math.inf
        self._probed_at_bytes = 0
        self._backoff = Backoff(RETRY_S)
        self._wait_for_ranks = Backoff(_LOOK_S)
        self._next_write_s = 0.0

    def write(self, keys: Sequence[bytes]) -> None:
        """Queues a store's objects for writing, as far as the disk lacks them. Does not wait."""
        self.claim.note_use()
        self.backlog.add(keys, NEW, time.time_ns())
        self._has_news.set()

    def refresh(self, keys: Sequence[bytes], priority: float | None = None) -> None:
        """Queues a refresh on disk. With a priority, it also queues writes of missing objects."""
        with self._lock:
            self._refreshes.append((keys, priority, time.time_ns()))
            self._refreshed_count += len(keys)
            while self._refreshed_count > _REFRESHED_KEYS_MAX:
                self._refreshed_count -= len(self._refreshes.popleft()[0])
        self._has_news.set()

    def enter_epoch(self, start: EpochStart) -> None:
        self.claim.note_use()
        self._epochs.enter(start)
        self._has_news.set()

    def drop_epoch(self, epoch: int) -> None:
        self._epochs.leave(epoch)
        self._has_news.set()

    def recheck(self, segment: Segment | None, keys: Sequence[bytes] = ()) -> None:
        self.checker.recheck(segment, self.catalog.as_stored(keys))
        self._has_news.set()

    def hurry(self, until_s: float) -> None:
        """Lets writes go as at a shutdown, until this time."""
        self.hurries_until_s = until_s
        self._has_news.set()

    def finish(self) -> None:
        """Makes ``run`` do what is queued at full speed, and return."""
        self._is_closing.set()
        self._has_news.set()

    def run(self, bounce: BounceBuffer) -> None:
        try:
            self._work(bounce)
        except NewerFormat as error:
            logger.warning(
                "the disk is off: %s %s; upgrade umbp, or set another disk_path",
                self._share.folder.path,
                error,
            )
        except BackendError as error:
            logger.warning("the disk is off: %s", error)
        finally:
            self.is_off = True
            with contextlib.suppress(OSError):
                self._finish_writes(waits=True)
            self.writes.close()
            self.begun_s = math.inf
            self.has_started.set()
            self.ranks.leave()
            self.claim.release()

    def _work(self, bounce: BounceBuffer) -> None:
        attempts = _ATTEMPTS
        while not self.is_off and attempts:
            self._has_news.clear()
            is_closing = self._is_closing.is_set()
            hurries = is_closing or time.monotonic() < self.hurries_until_s
            try:
                due_s = self._step(bounce, hurries) if self.is_open else self._open()
            except OSError as error:
                self.errors.note(error)
                self.has_started.set()
                self._note_progress()
                self.ranks.step_aside()
                self.begun_s = math.inf
                attempts -= is_closing
                self._backoff.fail()
                self._is_closing.wait(self._backoff.due_s - time.monotonic())
                continue
            self.begun_s = math.inf
            if (pause_s := due_s - time.monotonic()) > 0:
                has_work = self.backlog.has_work and not self.budget.is_spent
                if is_closing and not (self.is_open and (has_work or self.writes.keys)):
                    return
                round_s = ROUND_S if hurries else self._next_round_s - time.monotonic()
                self._has_news.wait(min(pause_s, round_s))

    def _open(self) -> float:
        """Locks this pool's folders and reads their index, or waits a while if it cannot have them.

        Returns the monotonic time of the next step: 0 for at once, or infinity to end a shutdown.
        """
        self._note_progress()
        if not self.claim.take():
            self.begun_s = math.inf
            if self.claim.is_refused and not self._has_waited:
                self._has_waited = True
                logger.warning(
                    "another engine uses option disk_path; this one uses host memory until the "
                    "other has ended; give each engine its own disk_path"
                )
                self.has_started.set()
            return math.inf if self._is_closing.wait(RETRY_S) else 0.0
        self.ranks.join()
        self.space.open(*self._part_of_disk())
        self.opening = Opening(time.monotonic(), self.store.used_bytes, self.written_bytes)
        self.is_open, self._next_round_s = True, time.monotonic() + ROUND_S
        if self._has_waited:
            logger.info("no other engine uses option disk_path any more; this one does now")
        self._has_waited = False
        self.has_started.set()
        return 0.0

    def _keeps_folders(self, is_closing: bool) -> bool:
        """Returns whether this pool keeps its folders. If a round is due, it checks the disk."""
        if self.claim.has_lapsed():
            return False
        if is_closing or time.monotonic() < self._next_round_s:
            return True
        # A deletion of the folder may have waited for the same stall. A new file would break it.
        is_overdue = time.monotonic() > self._next_round_s + _OVERDUE_S
        writes = self.written_bytes == self._probed_at_bytes and not is_overdue
        self.probe.run(self._note_progress, writes=writes)
        self._probed_at_bytes = self.written_bytes
        self._next_round_s = time.monotonic() + ROUND_S
        if self.claim.must_yield():
            return False
        self._set_capacity()
        self.budget.look()
        return True

    def _let_go(self) -> None:
        with contextlib.suppress(OSError):
            self._finish_writes(waits=True)
        self.is_open = False
        self.store.forget()
        self.ranks.leave()
        self.claim.release()

    def _step(self, bounce: BounceBuffer, is_closing: bool) -> float:
        """Does the disk's most urgent piece of work: a check, an epoch's change, or a write.

        Returns the monotonic time of the next step, or 0 for at once. With ``is_closing``, writes
        ignore the rate limit.
        """
        self._note_progress()
        if not self._keeps_folders(is_closing):
            self._let_go()
            return 0.0
        self._finish_writes(waits=False)
        self._apply_refreshes()
        if self.checker.due_s <= time.monotonic():
            self._finish_writes(waits=True)  # A file that was away may have the same objects.
            self.checker.check()
        elif self._epochs.has_work:
            self._finish_writes(waits=True)  # Running writes may be of an ended epoch.
            self._epochs.catch_up()
        elif not ((self.backlog.has_work or self.ranks.is_busy) and self._has_room()):
            return self.checker.due_s
        elif self._next_write_s > time.monotonic() and not is_closing:
            return min(self.checker.due_s, self._next_write_s)
        elif self.backlog.queue:
            return 0.0 if self._write_next(bounce, is_closing) else self.checker.due_s
        elif self._plan(is_closing):
            self._wait_for_ranks.reset()
        else:
            self._wait_for_ranks.fail()
            return self._wait_for_ranks.due_s
        return 0.0

    def _apply_refreshes(self) -> None:
        # Only those that are there now, so that refreshes cannot keep all writes waiting.
        with self._lock:
            refreshes, self._refreshes, self._refreshed_count = self._refreshes, deque(), 0
        for keys, priority, used_ns in refreshes:
            lacks = self.store.refresh(map(id_of, self.catalog.as_stored(keys)), used_ns)
            if priority is not None and self.checker.unverified:
                self.backlog.add(keys, priority, used_ns)
            elif priority is not None:
                self.backlog.add_missing(list(itertools.compress(keys, lacks)), priority, used_ns)
            self._note_progress()

    def _plan(self, is_closing: bool) -> bool:
        """Queues the next prompts. Returns False if this rank must wait for the others."""
        self.backlog.follow()
        if self.backlog.queue:
            return True
        try:
            return self.ranks.take_turn(self._batch_bytes, is_closing=is_closing)
        except OSError:
            # On a full volume, only a write makes room.
            self.backlog.choose(self._batch_bytes)
            if not self.backlog.queue:
                raise
            return True

    def _has_room(self) -> bool:
        """Returns whether a write may begin. A disk that fails, or is full, gets one at a time."""
        is_sound = not (self._backoff.due_s or self.space.is_cut)
        return self.writes.has_room(self._under_way_bytes if is_sound else 0)

    def _write_next(self, bounce: BounceBuffer, is_closing: bool) -> bool:
        """Writes the next missing objects of the first queued chain, as many as one call takes.

        The rest of the chain stays queued, or is given up if not all of these could be written.
        Returns False, and changes nothing, if the budget is spent.
        """
        chain, used_ns = self.backlog.queue[0]
        call_bytes = min(self.store.segment_bytes, self.writes.depth.call_bytes)
        keys = chain.keys[: objects_per_call(chain.object_bytes, call_bytes)]
        present = self.store.index.contains(map(id_of, keys))
        if under_way := self.writes.keys:
            present = [
                is_here or key in under_way for key, is_here in zip(keys, present, strict=True)
            ]
        first = [*present, False].index(False)
        end = [*present, True].index(True, first)
        piece = chain.cut(slice(first, end))
        size_bytes = len(piece.keys) * Shape.of(piece.object_bytes).disk_bytes
        was_spent = self.budget.is_spent
        if not self.budget.allows(size_bytes + self.writes.size_bytes, is_closing=is_closing):
            if not was_spent:
                self.ranks.step_aside()
            return False
        try:
            done = first + self._write(piece, used_ns, bounce)
        except OSError as error:
            self._note_failure(piece, error)
            raise
        self.backlog.queue.popleft()
        self._host.forget_unwritten(chain.keys[:done])
        rest = chain.cut(slice(done, None))
        if done < end:
            self.backlog.give_up(rest.keys)
        elif rest.keys:
            self.backlog.queue.appendleft((rest, used_ns))
        return True

    def _write(self, chain: Chain, used_ns: int, bounce: BounceBuffer) -> int:
        """Writes objects up to the first one that host memory has lost. Returns how many.

        With several engines, it only begins the write, and ``_finish_writes`` ends it.
        """
        if not chain.keys or self.backlog.is_useless(chain):
            return 0
        size, parent = (
            chain.object_bytes,
            chain.parent and self.catalog.as_stored([chain.parent])[0],
        )
        pinned = self._host.pin_present([chain])
        with contextlib.ExitStack() as unpin:
            unpin.callback(self._host.complete_load, pinned.ticket, is_use=False)
            positions = pinned.positions[0].tolist()
            count = sum(at == position for at, position in enumerate(positions))
            self.backlog.overdue_count += count < len(chain.keys)
            if not count:
                return 0
            begun_s = self.begun_s = time.monotonic()
            self._set_capacity()
            collect = partial(bounce.collect, pinned.offsets[0][:count].tolist(), size)
            # A window slides on, and its earlier blocks must then be free to go.
            keys, tails = chain.keys[:count], self._host.tail_groups
            are_linked = not (tails and split_prefix(keys[0])[1] in tails)
            if self.writes.depth.calls_max == 1:
                count = self.store.write(keys, collect(), size, parent, used_ns, are_linked)
                self._note_written(count * size, begun_s)
            else:
                slots = self.store.reserve(keys, size, parent, used_ns, are_linked)
                count = slots.count
                write = Write(chain.cut(slice(count)), used_ns, pinned.ticket, begun_s, slots)
                self.writes.start(write, lambda: self.store.fill(slots, collect()))
                unpin.pop_all()
        turn_s = count * size / (self._share.write_bytes_per_s * self.ranks.scale)
        self._next_write_s = max(self._next_write_s, begun_s + turn_s)
        return count

    def _finish_writes(self, *, waits: bool) -> None:
        """Adds the objects of ended writes to the index, and unpins them in host memory.

        With ``waits``, or after an error, it waits for all running writes. Failed writes go back
        into the queue, and the error of the oldest is raised.
        """
        failed: list[tuple[Write, OSError]] = []
        while ended := self.writes.take_ended(waits=waits or bool(failed)):
            write, future = ended
            self._note_progress()
            try:
                self.store.finish(write.reservation)
                future.result()
                self._note_written(write.size_bytes, write.begun_s)
            except OSError as error:
                failed.append((write, error))
            finally:
                self._host.complete_load(write.ticket, is_use=False)
        if failed:
            failed.sort(key=lambda one: one[0].begun_s)
            self.backlog.queue.extendleft((one.chain, one.used_ns) for one, _ in reversed(failed))
            self._next_write_s = 0.0
            self._note_failure(failed[0][0].chain, failed[0][1])
            raise failed[0][1]

    def _note_written(self, size_bytes: int, begun_s: float) -> None:
        self.written_bytes += size_bytes
        if self._is_reading():
            # Reads get the disk for as long as a full write has had it. A small one mostly waits.
            now_s, share = time.monotonic(), min(1, size_bytes / self.writes.depth.call_bytes)
            rested_s = now_s + min(now_s - begun_s, RETRY_S) * share
            self._next_write_s = max(self._next_write_s, rested_s)
        if size_bytes:
            self.space.note_written()
            self._backoff.reset()

    def _note_failure(self, chain: Chain, error: OSError) -> None:
        if error.errno in FULL:
            advice = "if this lasts, umbp evicts older KV; lower option disk_capacity_bytes"
            self.errors.note(error, advice)
            self.space.note_full(len(chain.keys) * Shape.of(chain.object_bytes).disk_bytes)

    def _set_capacity(self) -> None:
        self.space.allow(*self._part_of_disk(), self.writes.size_bytes)

    def _part_of_disk(self) -> tuple[int, float]:
        """Returns this pool's capacity, and which share of the engine's capacity that is."""
        share, scale = self._share, self.ranks.scale
        return int(share.capacity_bytes * scale), share.fraction * scale

    def _note_progress(self) -> None:
        self.begun_s = time.monotonic() + (0.0 if self.is_open else _OPENING_S)
