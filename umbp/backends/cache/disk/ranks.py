# SPDX-License-Identifier: Apache-2.0
"""Makes the ranks of an engine write the same prompts, because a hit needs every rank.

The ranks share a small file, in which each has an inbox. A rank without work takes its inbox. If
that is empty, it chooses prompts and puts them into the other inboxes, but only after every busy
rank has taken its own. So all ranks write at the pace of the slowest.

Of the ranks that share a pool, only the first takes part. The file holds no KV. A rank that cannot
use it chooses alone, and so does a host with a disk of its own; see ``backlog``.
"""

import contextlib
import fcntl
import math
import os
import time
from collections.abc import Iterator, Mapping, Sequence
from typing import Final

import attrs
import msgspec

from umbp.backends.base import PoolSite
from umbp.backends.cache.disk.backlog import Backlog, Choice
from umbp.backends.cache.disk.folder import FULL, DiskFolder, is_locked
from umbp.backends.cache.disk.formats import padded

_INBOX_MAX: Final = 2048
_LENGTH_BYTES: Final = 3
_PATIENCE_S: Final = 1.0
"""How long a rank waits for the others before it checks whether they still exist."""

_USABLE_SHARE: Final = 7 / 8
"""The share of another rank's host memory to count on. Slabs of several sizes leave gaps."""


@attrs.frozen(kw_only=True)
class DiskShare:
    """One pool's part of a disk.

    Attributes:
        has_budget: Whether the folder's daily budget limits writes; see ``budget``.
        pools: All pools of the engine. Empty: each rank has one, and the ranks scale their
            capacities and rates by the sizes of their objects.
        shards: See ``WorkerSite``.
        engine: A name that all pools of the engine have, and no other engine.
    """

    folder: DiskFolder
    capacity_bytes: int
    write_bytes_per_s: float = math.inf
    has_budget: bool = False
    dp_index: int = 0
    rank: int = 0
    rank_count: int = 1
    pools: tuple[PoolSite, ...] = ()
    shards: Mapping[int, tuple[int, ...]] = attrs.field(factory=dict, hash=False)
    engine: str = ""

    @property
    def ranks(self) -> tuple[int, ...]:
        """The ranks of this pool. It uses the folders of them all."""
        return next((one.ranks for one in self.pools if self.rank in one.ranks), (self.rank,))

    @property
    def fraction(self) -> float:
        """This pool's part of the engine's disk, before ``Ranks.scale``."""
        own = (one.share for one in self.pools if self.rank in one.ranks)
        return float(next(own, 1 / self.rank_count))

    @property
    def first_ranks(self) -> Sequence[int]:
        """The rank that manages each pool of the engine."""
        return [one.ranks[0] for one in self.pools] or range(self.rank_count)

    @property
    def repeats(self) -> list[tuple[int, int]]:
        """The (group, rank) pairs of this pool that add no KV to that of the other ranks."""
        groups = self.shards.items()
        return [(at, rank) for at, shards in groups for rank in self.ranks if rank not in shards]

    @property
    def needs_lots(self) -> bool:
        """Whether the pools must agree on the order of writes by a hash, without messages.

        They must if a pool may not get another's choices, or lacks the blocks that those name.
        """
        return any(
            one.host or any(map(set(one.ranks).isdisjoint, self.shards.values()))
            for one in self.pools
        )

    def claim(self) -> list[int]:
        """Locks all folders of this pool, or none. See ``DiskFolder.claim``."""
        locks = []
        with contextlib.ExitStack() as on_error:
            for rank in self.ranks:
                locks.append(self.folder.claim(self.dp_index, rank, self.rank_count))
                on_error.callback(os.close, locks[-1])
            on_error.pop_all()
        return locks


class _Rank(msgspec.Struct):
    """A rank's entry in the file. Only ``scale`` outlasts a restart."""

    scale: float = 1.0
    is_present: bool = False
    is_busy: bool = False
    is_closing: bool = False
    block_bytes: int = 0
    host_room: float = math.inf  # In proportion to the tokens that its host memory holds.
    inbox: list[Choice] = msgspec.field(default_factory=list)


_DECODER: Final = msgspec.msgpack.Decoder(dict[int, _Rank])


class Ranks:
    """Makes this rank write the same prompts to disk as the others, through a shared file.

    It also divides the disk's capacity among them. Only the writer's thread may use the file.

    Attributes:
        scale: The size of this rank's objects, relative to the mean of all ranks.
        is_busy: Whether the others wait for this rank. ``take_turn`` must then follow.
        object_sizes: The sizes of this rank's objects, once they are known.
    """

    def __init__(self, share: DiskShare, backlog: Backlog, host_bytes: int) -> None:
        self.scale = 1.0
        self.is_busy = False
        self.object_sizes: Sequence[int] = ()
        self._share = share
        self._backlog = backlog
        self._host_bytes = host_bytes
        self._file: int | None = None
        self._patient_until_s = 0.0

    def join(self) -> None:
        """Enters this rank into the shared file, in place of an earlier process's entry.

        Raises ``OSError``.
        """
        rank = self._share.rank
        try:
            with self._edited(fcntl.LOCK_EX) as ranks:
                self.scale = ranks[rank].scale
                ranks[rank] = _Rank(self.scale, is_present=True)
        except OSError as error:
            if error.errno not in FULL:
                raise

    def leave(self) -> None:
        if self._file is not None:
            with contextlib.suppress(OSError), self._edited(fcntl.LOCK_EX) as ranks:
                ranks[self._share.rank] = _Rank(ranks[self._share.rank].scale)
            with contextlib.suppress(OSError):
                os.close(self._file)
        self._file, self.is_busy = None, False

    def step_aside(self) -> None:
        """Lets the other ranks write without waiting for this one, until its next ``take_turn``."""
        if self.is_busy:
            with contextlib.suppress(OSError), self._edited() as ranks:
                ranks[self._share.rank].is_busy = False

    def take_turn(self, size_bytes: float, *, is_closing: bool) -> bool:
        """Queues the prompts that other ranks have chosen, or else chooses ``size_bytes`` for all.

        Returns False if this rank must wait for another. With ``is_closing``, it waits only for
        ranks that are closing, too. Raises ``OSError``.
        """
        self.is_busy = True  # Until the file says otherwise.
        try:
            with self._edited() as ranks:
                may_go_on = self._exchange(ranks, size_bytes, is_closing)
        except BlockingIOError:
            return False
        self.is_busy = ranks[self._share.rank].is_busy
        return may_go_on

    def _exchange(self, ranks: dict[int, _Rank], size_bytes: float, is_closing: bool) -> bool:
        own = ranks[self._share.rank]
        own.is_present, own.is_closing = True, is_closing
        self._compare_sizes(own, list(ranks.values()))
        must_wait = not own.inbox and self._is_ahead(own, ranks)
        if own.inbox:
            self._backlog.follow(own.inbox)
            own.inbox = []
        elif not must_wait:
            choices = self._backlog.choose(size_bytes)
            for other in ranks.values():
                if other.is_present and other is not own:
                    other.inbox = (other.inbox + choices)[-_INBOX_MAX:]
        own.is_busy = self._backlog.has_work
        return not must_wait

    def _is_ahead(self, own: _Rank, ranks: dict[int, _Rank]) -> bool:
        # A shutdown waits for no rank that still keeps to its rate.
        behind = [
            rank
            for rank, one in ranks.items()
            if one.is_busy and one.inbox and (one.is_closing or not own.is_closing)
        ]
        if not behind or time.monotonic() > self._patient_until_s:
            self._patient_until_s = time.monotonic() + _PATIENCE_S
            for rank in behind:
                if not is_locked(self._share.folder.rank_folder(self._share.dp_index, rank)):
                    ranks[rank] = _Rank(ranks[rank].scale)
        return bool(behind)

    def _compare_sizes(self, own: _Rank, ranks: list[_Rank]) -> None:
        """Sets each rank's share of the disk in proportion to the size of its objects.

        If the ranks' host memories differ in tokens, it limits the backlog's ``reach_bytes`` to the
        smallest.
        """
        if self._share.pools:
            own.host_room = self._host_bytes / self._share.capacity_bytes
        elif self.object_sizes:
            own.block_bytes = sum(map(padded, self.object_sizes))
            own.host_room = self._host_bytes / sum(self.object_sizes)
        else:
            return
        if all(sizes := [one.block_bytes for one in ranks]):
            for one in ranks:
                one.scale = one.block_bytes * len(ranks) / sum(sizes)
        self.scale = own.scale
        rooms = [one.host_room for one in ranks if one.host_room < math.inf]
        if not math.isclose(min(rooms), max(rooms), rel_tol=0.01):  # Capacities are rounded.
            self._backlog.reach_bytes = (
                _USABLE_SHARE * self._host_bytes * min(rooms) / own.host_room
            )

    @contextlib.contextmanager
    def _edited(self, lock: int = fcntl.LOCK_EX | fcntl.LOCK_NB) -> Iterator[dict[int, _Rank]]:
        """Locks the file, yields the entries of all ranks, and saves them."""
        share = self._share
        ranks = {rank: _Rank() for rank in share.first_ranks}
        if len(ranks) == 1:
            yield ranks
            return
        if self._file is None:
            path = share.folder.path / f"dp{share.dp_index}-of{share.rank_count}.plan"
            self._file = os.open(path, os.O_RDWR | os.O_CREAT | os.O_NOFOLLOW, 0o600)
        fcntl.flock(self._file, lock)
        try:
            length = int.from_bytes(os.pread(self._file, _LENGTH_BYTES, 0), "little")
            before = os.pread(self._file, length, _LENGTH_BYTES)
            with contextlib.suppress(msgspec.MsgspecError):
                found = _DECODER.decode(before)
                # A damaged scale must not shrink a disk.
                total = sum(one.scale for one in found.values())
                if found.keys() == ranks.keys() and math.isclose(total, len(ranks)):
                    ranks = found
            yield ranks
            if (after := msgspec.msgpack.encode(ranks)) != before:
                os.pwrite(self._file, len(after).to_bytes(_LENGTH_BYTES, "little") + after, 0)
        finally:
            fcntl.flock(self._file, fcntl.LOCK_UN)
