# SPDX-License-Identifier: Apache-2.0
"""Evicts prompts by the priority that refreshes give them, each from its end.

From first to last, the order is: evict-first objects, idle and running prompts by priority, and the
prompts of waiting requests, the last to start first. A block has the highest priority of all
prompts that contain it, so it outlives the blocks after it. Without refreshes, the policy is LRU.

Objects that a disk is about to write outlive all other evict-first objects and idle prompts.
"""

import bisect
import itertools
import math
from collections.abc import Iterator, Sequence
from typing import Final

import numpy as np

from umbp.backends.base import Int64Array, Prefix, PrefixUse
from umbp.backends.cache.columns import FEW, as_array, pieces
from umbp.backends.cache.policies.base import ABSENT, Access, EvictionPolicy
from umbp.backends.cache.policies.linked import LinkedList

_EVICT_FIRST: Final = -math.inf
_HELD: Final = 2.0**51
"""The level above which objects belong to waiting requests. No priority reaches it."""

SENTINELS: Final = 1 << 14
"""How many levels the policy tells apart. Beyond that, it merges the lowest two."""

HOLDS_MAX: Final = 256
"""How many waiting requests can have a hold at once: four times as many as one engine sends."""

UNWRITTEN_MAX: Final = 1 << 16
"""The most objects that a search for victims skips because a disk has yet to write them. Skipping
so many takes about 5 ms."""


class PriorityPolicy(EvictionPolicy):
    """Evicts objects by the priorities from refreshes, and the prefixes of waiting requests last.

    All slots are in one list, sorted by *level*, and the lowest level goes first. A level is
    ``_EVICT_FIRST``, a priority, or a number above ``_HELD``. Each *hold*, which is the prefix of
    one waiting request, has such a number of its own. A *sentinel* is a node that ends a level's
    slots.

    Args:
        keeps_new: Whether to ignore low priorities and ``note_unwritten``, so that idle prompts go
            in LRU order.
        holds_max: Beyond this many holds, the one that was refreshed longest ago ends. The refresh
            that should have ended it was probably lost.
    """

    def __init__(
        self, slot_count: int, *, keeps_new: bool = False, holds_max: int = HOLDS_MAX
    ) -> None:
        self._keeps_new = keeps_new
        self._holds_max = holds_max
        # The nodes are the slots, the root, and then the sentinels.
        self._root = root = slot_count
        self._list = LinkedList(root + 1 + SENTINELS, root)
        self._level = np.zeros(slot_count)
        # The highest priority that ``IDLE`` refreshes have given each slot. NaN: none yet.
        self._earned = np.zeros(slot_count)
        # The highest priority so far, which objects in use get.
        self._now = 0.0
        self._is_unwritten = np.zeros(slot_count, bool)
        self._unwritten_count = 0
        self._free_sentinels = list(range(root + SENTINELS, root + 1, -1))
        self._sentinels = {_EVICT_FIRST: root + 1}
        self._levels = [_EVICT_FIRST]
        # The level that has taken in the lower ones, for lack of sentinels.
        self._merged = _EVICT_FIRST
        self._list.insert_before(root, np.array([root + 1]))
        # The level and the nodes of each hold, by prefix id. The last one refreshed comes last.
        self._holds: dict[str, tuple[float, Int64Array]] = {}
        self._hold_levels = itertools.count(2 * _HELD, -1.0)
        self._renewed_levels = itertools.count(2 * _HELD + 1)

    def on_store(self, accesses: Sequence[Access]) -> None:
        """Puts stored objects just before their parent in the order of eviction, at its level.

        If the parent is absent, evict-first or held, they get the highest priority so far instead.
        Objects that are held for a waiting request do not move.
        """
        for access in reversed(accesses):
            parent = access.parent_slot
            has_parent = (
                parent != ABSENT
                and parent in self._list
                and _EVICT_FIRST < self._level[parent] < _HELD
            )
            level, before = (self._level[parent], parent) if has_parent else (self._now, None)
            for piece in reversed(pieces(access.slots)):
                nodes = self._nodes(piece)
                is_known = self._list.has(nodes)
                if not np.count_nonzero(is_known):
                    self._earned[nodes] = math.nan
                    self._insert(nodes, level, before)
                    continue
                new = nodes[~is_known]
                self._earned[new], self._level[new] = math.nan, self._now
                nodes = self._not_held(nodes)
                self._move(nodes[nodes != parent] if has_parent else nodes, level, before)

    def on_load(self, accesses: Sequence[Access]) -> None:
        """Gives loaded objects the highest priority so far, unless they are held or evict-first."""
        for access in reversed(accesses):
            for piece in reversed(pieces(access.slots)):
                nodes = self._not_held(self._nodes(piece))
                # A request may start, and make its blocks evict-first, before its load has ended.
                self._move(nodes[self._level[nodes] != _EVICT_FIRST], self._now)

    def on_refresh(self, slots: Sequence[int], prefix: Prefix) -> None:
        """Moves a prefix's objects to the level that ``prefix.use`` calls for.

        ``WAITING`` begins or renews a hold, and every other use ends the request's hold.
        ``RUNNING`` gives the highest priority so far, and ``IDLE`` the highest that any ``IDLE``
        refresh has given the object. Neither moves an object that another request holds. ``SPARE``
        makes all evict-first.
        """
        nodes = self._nodes(slots)
        if prefix.use is not PrefixUse.WAITING:
            self._release(prefix.prefix_id)
        match prefix.use:
            case PrefixUse.WAITING:
                self._hold(prefix, nodes)
            case PrefixUse.RUNNING:
                self._move(self._not_held(nodes), self._now)
            case PrefixUse.IDLE:
                self._now = max(self._now, prefix.priority)
                priority = self._now if self._keeps_new else prefix.priority
                self._earned[nodes] = np.fmax(self._earned[nodes], priority)
                self._settle(self._not_held(nodes))
            case PrefixUse.SPARE:
                self._move(nodes, _EVICT_FIRST)

    def is_evict_first(self, slot: int) -> bool:
        return self._level.item(slot) == _EVICT_FIRST

    def note_unwritten(self, slots: Sequence[int]) -> None:
        if not self._keeps_new:
            self._set_unwritten(slots, is_unwritten=True)

    def forget_unwritten(self, slots: Sequence[int] | None = None) -> None:
        if self._unwritten_count and slots is None:
            self._is_unwritten[:], self._unwritten_count = False, 0
        elif self._unwritten_count and slots:
            self._set_unwritten(slots, is_unwritten=False)

    def victims(self) -> Iterator[int]:
        # Drop empty levels, or every call would walk past the sentinels of all evicted prompts.
        while len(self._levels) > 1 and self._is_empty(self._levels[1]):
            self._drop_sentinel(self._levels[1])
        order = self._list.below_root()
        return self._written_first(order) if self._unwritten_count else order

    def remove(self, slots: Sequence[int], keys: Sequence[bytes], *, is_eviction: bool) -> None:
        for piece in pieces(slots):
            nodes = as_array(piece)
            self._list.remove(nodes)
            self._level[nodes] = _EVICT_FIRST
        self.forget_unwritten(slots)

    def _set_unwritten(self, slots: Sequence[int], *, is_unwritten: bool) -> None:
        nodes = self._nodes(slots)
        before = int(np.count_nonzero(self._is_unwritten[nodes]))
        self._is_unwritten[nodes] = is_unwritten
        self._unwritten_count += len(nodes) * is_unwritten - before

    def _written_first(self, order: Iterator[int]) -> Iterator[int]:
        """Yields the slots of ``order``, but delays the objects that a disk has yet to write.

        They come just before the objects with the highest priority so far, such as running prompts,
        or as soon as ``UNWRITTEN_MAX`` of them have been skipped.
        """
        is_unwritten, levels, now = self._is_unwritten.data, self._level.data, self._now
        passed: list[int] = []
        for slot in order:
            if levels[slot] < now and not is_unwritten[slot]:
                yield slot
                continue
            passed.append(slot)
            if levels[slot] >= now or len(passed) == UNWRITTEN_MAX:
                break
        yield from itertools.chain(passed, order)

    def _nodes(self, slots: Sequence[int]) -> Int64Array:
        """Returns a prompt's slots as an array in reverse order, without ``ABSENT`` and repeats."""
        if len(slots) < FEW:
            distinct = dict.fromkeys(slots)
            distinct.pop(ABSENT, None)
            return as_array([*reversed(distinct)])
        found = as_array(slots)[::-1]
        return self._list.distinct(found[found != ABSENT])

    def _not_held(self, nodes: Int64Array) -> Int64Array:
        return nodes[self._level[nodes] < _HELD] if self._holds else nodes

    def _hold(self, prefix: Prefix, nodes: Int64Array) -> None:
        """Begins or renews a hold: lifts a waiting request's objects above idle and running ones.

        A new hold is evicted before all other holds, and a renewed one keeps its level. A hold goes
        after all others if its priority is positive, or if it renews one that the pool has lost. An
        object that several holds share keeps the highest of their levels.
        """
        prefix_id = prefix.prefix_id
        if prefix.priority > 0:
            self._release(prefix_id)
            level = next(self._renewed_levels)
        elif prefix_id in self._holds:
            level, before = self._holds[prefix_id]
            levels = self._level[nodes]
            had = np.count_nonzero(self._level[before] == level)
            if np.count_nonzero(levels < level) or np.count_nonzero(levels == level) != had:
                self._release(prefix_id)
        else:
            # The pool has lost this hold. Each renewal of a round starts before the earlier ones.
            level = next(self._renewed_levels if prefix.is_renewal else self._hold_levels)
        self._holds.pop(prefix_id, None)
        if len(self._holds) == self._holds_max:
            self._release(next(iter(self._holds)))
        self._holds[prefix_id] = level, nodes
        self._move(nodes[self._level[nodes] < level], level)

    def _release(self, prefix_id: str) -> None:
        """Ends the hold that makes the pool evict a waiting request's prefix last, if it has one.

        Its objects pass to other holds that share them. The rest get the highest priority so far.
        """
        if prefix_id not in self._holds:
            return
        level, nodes = self._holds.pop(prefix_id)
        (own,) = (self._level[nodes] == level).nonzero()
        if len(own):
            self._hand_over(level, int(own[-1]) - len(nodes))
            self._move(nodes[self._level[nodes] == level], self._now)
        if level in self._sentinels:
            self._drop_sentinel(level)

    def _hand_over(self, level: float, first: int) -> None:
        """Moves each object of the ending hold at ``level`` to the next lower hold that has it.

        ``first`` locates the earliest object of the prompt that is at ``level``. It is negative,
        because a hold's nodes are reversed: -1 is the prompt's first object. Another hold is ruled
        out by one look at that position, however long a system prompt all requests share.
        """
        level_of = self._level.item

        def shares(others: Int64Array) -> bool:
            return len(others) >= -first and level_of(others.item(first)) >= level

        heirs = [one for one in self._holds.values() if one[0] < level and shares(one[1])]
        for other_level, others in sorted(heirs, key=lambda hold: -hold[0]):
            if shares(others):
                self._move(others[self._level[others] == level], other_level)

    def _settle(self, nodes: Int64Array) -> None:
        """Moves each object of a prompt to the highest priority that it or a later one has had.

        ``nodes`` has the prompt's last block first.
        """
        if not len(nodes):
            return
        # No block may come before a later one, even if it was evicted and stored again meanwhile.
        levels = self._earned[nodes] = np.maximum.accumulate(self._earned[nodes])
        cuts = (np.flatnonzero(levels[1:] != levels[:-1]) + 1).tolist()
        for begin, end in itertools.pairwise([0, *cuts, len(nodes)]):
            self._move(nodes[begin:end], max(float(levels[begin]), self._merged))

    def _move(self, nodes: Int64Array, level: float, before: int | None = None) -> None:
        """Moves nodes to the end of ``level``, which is evicted last, or before ``before``."""
        if len(nodes):
            self._list.remove(nodes[self._list.has(nodes)])
            self._insert(nodes, level, before)

    def _insert(self, nodes: Int64Array, level: float, before: int | None) -> None:
        if len(nodes):
            self._list.insert_before(self._sentinel(level) if before is None else before, nodes)
            self._level[nodes] = level

    def _sentinel(self, level: float) -> int:
        """Returns the list node that ends the slots of a priority level. Inserts one if it is new.

        If all sentinels are in use, first merges the two lowest levels above ``_EVICT_FIRST``.
        """
        if level not in self._sentinels:
            if not self._free_sentinels:
                self._drop_sentinel(self._levels[1])
                self._merged = min(self._levels[1], self._now)
            at = bisect.bisect(self._levels, level)
            sentinel = self._sentinels[level] = self._free_sentinels.pop()
            below = self._sentinels[self._levels[at - 1]]
            self._list.insert_before(self._list.after(below), np.array([sentinel]))
            self._levels.insert(at, level)
        return self._sentinels[level]

    def _is_empty(self, level: float) -> bool:
        return self._list.before(self._sentinels[level]) >= self._root

    def _drop_sentinel(self, level: float) -> None:
        """Removes a level and frees its sentinel. Its slots, if any, join the next level."""
        del self._levels[bisect.bisect_left(self._levels, level)]
        sentinel = self._sentinels.pop(level)
        self._list.remove_one(sentinel)
        self._free_sentinels.append(sentinel)
