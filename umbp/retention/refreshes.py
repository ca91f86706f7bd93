# SPDX-License-Identifier: Apache-2.0
"""Decides when to refresh a request's prefix, so that the pool does not evict it too early.

A *refresh* tells the pool that a request uses its prefix. A *hold* is a refresh that makes the pool
evict a waiting request's prefix last, and a *renewal* repeats a hold.

A pool ages by the *blocks* that are stored, but a refresh costs time by the *keys* that it names.
Both count one rank and all groups. They differ if hits may end inside blocks: with hash blocks of
16 tokens, one block of 1,024 tokens has 64 keys.
"""

import enum
import math
from collections import OrderedDict
from collections.abc import Iterator
from typing import Final, NamedTuple

from umbp.retention.hold_queue import HELD_MAX, HoldQueue
from umbp.retention.records import Hold, Order, Record

REFRESH_S: Final = 30.0
"""The most seconds between two refreshes of a running request, or two rounds of renewals. Other
engines may fill the pool."""

PER_STEP: Final = 4
"""The most requests in one step that get a new hold, that lose a hold early, or that are refreshed
while they run. Each of the three has its own count."""

KEYS_PER_STEP: Final = 32768
"""The limit on the keys that one step's holds, renewals and refreshes of running requests name
together. The first of each kind is sent even beyond the limit. A lower limit would lengthen the
rounds of renewals, and until a round has ended, an LRU pool evicts from the middle of the queue."""

ROUNDS_PER_TURNOVER: Final = 16
"""Rounds of renewals while the engine stores as many blocks as the held prefixes have, or
``refresh_blocks`` if that is more. With 16,000 such blocks, a round is due after stores
of 1,000 blocks. So even an LRU pool of a sixteenth of the queue has hits."""

KEYS_PER_S: Final = 16384, 65536
"""Keys that an engine renews per second: the rate without stores, and the highest rate with them.
Time alone leads to rounds, because other engines may fill the pool. At the highest rate, eight
engines leave over half of a server's time to transfers."""

ROUND_GAP_S: Final = 1.0
"""The least seconds between the starts of two rounds of renewals, unless stores make one due. The
most is ``REFRESH_S``, however many keys a round has."""


class Occasion(enum.Enum):
    """Why a request's refresh is due."""

    HOLD = enum.auto()
    """The request is near the front of the queue."""
    RENEWAL = enum.auto()
    """It still waits. Otherwise, an LRU pool would age its prefix, and a server end its hold."""
    RELEASE = enum.auto()
    """It still waits, but has lost its hold."""
    RUNNING = enum.auto()
    """It has run for so long that the pool might evict its prefix."""


class Due(NamedTuple):
    """With ``is_advanced``, the request will start before those that are held so far."""

    record: Record
    occasion: Occasion
    is_advanced: bool = False


class Refreshes:
    """Times the refreshes that keep the prefixes of waiting and running requests in the pool.

    A waiting request gets a hold, which makes the pool evict its prefix last. An LRU pool takes a
    hold as one use, and would evict each prompt just before its turn. So the holds are renewed in
    *rounds*, from the end of the queue to its front. A pool that supports holds learns from a
    renewal that the engine is alive, and which objects were stored since. Such a pool evicts the
    newest hold first, so a request that will start before older ones is *advanced* to the front.

    Args:
        hash_tokens: The tokens of one hash block.
        blocks_per_unit: The blocks that a hash block fills in all groups.
        keys_per_unit: The keys that a refresh names for each hash block.
        refresh_blocks: A running request is refreshed when transfers have moved this many blocks.

    Attributes:
        queue: The requests that wait for GPU blocks.
        held: The requests that have a hold, in the order in which they will start.
        moved_blocks: Blocks of all ended loads and stores, without refills. Each such block makes
            the pool's other objects older.
    """

    def __init__(
        self, hash_tokens: int, blocks_per_unit: float, keys_per_unit: float, refresh_blocks: int
    ) -> None:
        self._hash_tokens, self._refresh_blocks = hash_tokens, refresh_blocks
        self._blocks_per_unit, self._keys_per_unit = blocks_per_unit, keys_per_unit
        self.queue = HoldQueue(hash_tokens)
        # The last result of ``HoldQueue.wanted``, and the holds to begin and to end for it.
        self._wanted = self.queue.wanted()
        self._unheld: list[Record] = []
        self._unwanted: list[Record] = []
        self.held: list[Record] = []
        self._held_blocks = self._held_keys = 0
        # The requests left in the present round, the blocks stored since its start, and that time.
        self._round: list[Record] = []
        self._stored_blocks = 0
        self._round_s = 0.0
        # The holds up to this turn are misordered in the pool, so the next round advances them.
        self._misordered: Order | None = None
        self._advances: Order | None = None
        self.moved_blocks = 0
        # The running requests. The one whose refresh is due first comes first.
        self._running: OrderedDict[Record, None] = OrderedDict()

    def enqueue(self, record: Record, tokens: int) -> None:
        """Queues a new or preempted request for a hold, and stops its periodic refreshes."""
        self._running.pop(record, None)
        self.queue.add(record, tokens)

    def release(self, record: Record) -> bool:
        """Stops a request's periodic refreshes, and ends its hold. Returns whether it had one."""
        self._running.pop(record, None)
        if (hold := record.hold) is None:
            return False
        record.hold = None
        self.held.remove(record)
        self._held_blocks -= hold.blocks
        self._held_keys -= hold.keys
        if record in self._round:
            self._round.remove(record)
        return True

    def keep_fresh(self, record: Record, now_s: float) -> None:
        """Sets when the next refresh of a running request is due."""
        record.due_blocks = self.moved_blocks + self._refresh_blocks
        record.due_s, self._running[record] = now_s + REFRESH_S, None

    def count_keys(self, hold: Hold, keys: int) -> None:
        """Sets how many keys the next renewal of a hold names."""
        self._held_keys += keys - hold.keys
        hold.keys = keys

    def count_transfer(self, block_count: int, *, is_store: bool, is_refill: bool = False) -> None:
        """Ages the pool by an ended transfer. Only stores evict, so only they bring on a round."""
        if not is_refill:  # In a small pool, refills and refreshes would cause each other.
            self.moved_blocks += block_count
        if is_store:
            self._stored_blocks += block_count

    def reset(self) -> None:
        """Stops the periodic refreshes of all running requests, whose keys a reset has outdated."""
        self._running.clear()

    def are_due(self, now_s: float) -> bool:
        """Returns whether a hold must begin, end or be renewed, or a running request refreshed."""
        self._follow_queue()
        if self._unwanted or self._may_hold() or (self.held and self._may_renew(now_s)):
            return True
        return self._has_aged(now_s)

    def take_due(self, now_s: float, *, has_transfers: bool = True) -> list[Due]:
        """Returns this step's releases, holds, refreshes and renewals, within the step's limits.

        Without ``has_transfers``, this engine evicts nothing, so one renewal and one running
        request are enough.
        """
        self._follow_queue()
        released = (self._unwanted.pop() for _ in self._unwanted[-PER_STEP:])
        due = [Due(record, Occasion.RELEASE) for record in released if self.release(record)]
        if not self.held:
            self._stored_blocks, self._round_s, self._misordered = 0, now_s, None
        elif not self._round and self._may_renew(now_s):
            self._stored_blocks, self._round_s, self._round = 0, now_s, list(self.held)
            self._advances, self._misordered = self._misordered, None
        room_keys = KEYS_PER_STEP
        for turn in range(PER_STEP):
            if self._may_hold():
                keys = self._keys(self._unheld[-1].tokens)
                if not turn or keys < room_keys:
                    room_keys -= keys
                    due.append(self._hold(self._unheld.pop(), keys))
            if (has_transfers or not turn) and self._has_aged(now_s):
                record = next(iter(self._running))
                keys = self._keys(record.request.planned_tokens)
                if not turn or keys < room_keys:
                    room_keys -= keys
                    del self._running[record]
                    self.keep_fresh(record, now_s)
                    due.append(Due(record, Occasion.RUNNING))
        if self._round and not self._unwanted:
            due += self._renew(room_keys if has_transfers else 0)
        return due

    def _keys(self, tokens: int) -> int:
        """Returns how many keys a refresh of a whole prefix of ``tokens`` tokens names."""
        return math.ceil(tokens // self._hash_tokens * self._keys_per_unit)

    def _follow_queue(self) -> None:
        """Updates the lists of requests that need a hold or lose one, if the queue has changed."""
        if (wanted := self.queue.wanted()) is self._wanted:
            return
        self._wanted = wanted
        self._unheld = [one for one in reversed(wanted) if one.hold is None]
        self._unwanted = [one for one in self.held if one.is_waiting and one not in wanted]

    def _hold(self, record: Record, keys: int) -> Due:
        """Begins a request's hold, which names ``keys`` keys."""
        blocks, order = (
            int(record.tokens // self._hash_tokens * self._blocks_per_unit),
            record.order,
        )
        waiting = [one for one in self.held if one in self._wanted]
        behind = sum(one.order > order for one in waiting)
        ahead = len(waiting) - behind
        record.hold = Hold(blocks, keys)
        self.held.append(record)
        self._held_blocks += blocks
        self._held_keys += keys
        if behind:
            self.held.sort(key=lambda one: one.order)
        if behind and ahead:
            self._misordered = max(order, self._misordered or order)
        # A pool can put a hold only first or last, so the nearer end must do until the next round.
        return Due(record, Occasion.HOLD, behind > ahead)

    def _renew(self, room_keys: int) -> Iterator[Due]:
        """Renews the next hold, and more while all together name fewer keys than ``room_keys``."""
        while True:
            record = self._round.pop()
            advances = self._advances is not None and record.order <= self._advances
            yield Due(record, Occasion.RENEWAL, advances)
            room_keys -= _keys_of(record)
            if not self._round or _keys_of(self._round[-1]) >= room_keys:
                return

    def _may_hold(self) -> bool:
        return bool(self._unheld) and len(self.held) < HELD_MAX

    def _may_renew(self, now_s: float) -> bool:
        """Returns whether a round, which renews all holds in turn, is under way or due.

        With holds of 131,072 keys, a round is due 8 s after the start of the last one. If enough
        blocks were stored since (see ``ROUNDS_PER_TURNOVER``), it is due after 2 s.
        """
        keys, (least, most) = self._held_keys, KEYS_PER_S
        gap_s = min(REFRESH_S, max(ROUND_GAP_S, keys / least))
        # A request that only waits for its lookup or its load needs no renewal.
        if ROUNDS_PER_TURNOVER * self._stored_blocks >= max(
            self._held_blocks, self._refresh_blocks
        ):
            gap_s = min(gap_s, keys / most)
        return bool(self._round) or now_s >= self._round_s + gap_s

    def _has_aged(self, now_s: float) -> bool:
        """Returns whether the next refresh of a running request is due."""
        for record in self._running:
            return self.moved_blocks >= record.due_blocks or now_s >= record.due_s
        return False


def _keys_of(record: Record) -> int:
    return record.hold.keys if record.hold is not None else 0
