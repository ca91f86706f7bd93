# SPDX-License-Identifier: Apache-2.0
"""The cache manager of host memory: an index, a slab allocator and a policy behind one lock.

A *slot* is the memory of one object. It stays allocated while it has a key in the index, or a pin.
So reserved space is a pinned slot without a key, and so is an object that was dropped during its
load.
"""

import contextlib
import itertools
import math
import operator
import threading
import time
from collections import deque
from collections.abc import Iterator, Sequence
from typing import Final

import attrs
import numpy as np

from umbp.backends.base import Int64Array, PoolStats, Prefix, PrefixUse
from umbp.backends.cache.base import (
    EVICTIONS_KEPT_MAX,
    NO_TICKET,
    CacheManager,
    Chain,
    Copies,
    Placement,
)
from umbp.backends.cache.columns import FEW, as_array, pick, pieces, take_objects
from umbp.backends.cache.index import Index, Shard
from umbp.backends.cache.lineage import Lineage
from umbp.backends.cache.policies.base import ABSENT, Access, PolicyFactory
from umbp.backends.cache.policies.lru import LruPolicy
from umbp.backends.cache.slabs import DEFAULT_ALIGNMENT_BYTES, SizeClass, Slabs
from umbp.errors import BackendError
from umbp.keys import GROUP_AND_RANK, has_epoch, split_prefix

_STRANDED_SHARE_MAX: Final = 0.02
"""The share of the pool that may be free in the slabs of other size classes. Above it, a store
empties such a slab for its own class."""

_OLDEST_MAX: Final = 4096
"""How many of the policy's next victims a store searches for a slab that they would empty."""

_BATCH_MIN: Final = 16
_VICTIMS_PER_ROUND: Final = 256
_ROUNDS_MAX: Final = 4
"""How many rounds of eviction may free nothing in a store's size class before the store takes a
slab of another class. More rounds would evict fewer objects out of order, but hold the lock for
longer."""

_SWEEP_SLOTS: Final = 1024
_SWEEP_PAUSE_S: Final = 0.0001
"""The pause of ``drop_epoch`` after each ``_SWEEP_SLOTS`` slots. Python's locks are not fair:
without a pause, the sweep would take the lock again at once."""


@attrs.define(eq=False)
class _Transfer:
    """An open store or load: the objects that its ticket pins, and those that it will publish.

    Attributes:
        chain_slots: For each chain, the slots of all its keys, so that no key is looked up twice.
            None if some key has no slot.
        new_keys: The keys that ``complete_store`` adds to the index, with ``new_slots`` as their
            slots and in the dictionaries ``new_shards``.
    """

    chains: Sequence[Chain]
    chain_slots: list[list[int] | None] = attrs.field(factory=list)
    pinned: list[Int64Array] = attrs.field(factory=list)
    new_keys: list[bytes] = attrs.field(factory=list)
    new_slots: list[int] = attrs.field(factory=list)
    new_shards: list[Shard] = attrs.field(factory=list)


def needed(prefix: Prefix, present: Sequence[bool], *, is_all: bool = True) -> list[bool]:
    """Returns, for each key of a prefix, whether a load of the prefix would read its object.

    ``present`` says which objects exist. Of a group with a window or a recurrent state, a load
    reads only the last ``prefix.tail_counts`` objects. No hit ends after the last such object, so
    the load needs only one more block of full attention, for a drafter. That second rule applies
    only with ``is_all``, which says that ``present`` covers all tiers.

    For example, with full attention for blocks 1 to 4 and states after blocks 1 and 2, the load
    needs the full attention of blocks 1 to 3 and the second state.
    """
    mask, keys, counts = list(present), prefix.keys, prefix.tail_counts
    left: dict[bytes, float] = {}
    # A pipeline stage may have no layer with a state or a window.
    is_past_end = is_all and any(split_prefix(key)[1] in counts for key in keys)
    next_blocks: dict[bytes, int] = {}
    for at in reversed(range(len(mask))):
        if mask[at]:
            row = keys[at][GROUP_AND_RANK]
            if row not in left:
                left[row] = counts.get(split_prefix(keys[at])[1], math.inf)
            left[row] -= 1
            is_past_end = is_past_end and left[row] == math.inf
            mask[at] = left[row] >= 0 and not is_past_end
            if is_past_end:
                next_blocks[row] = at
    # With a drafter, vLLM looks one block further than its hit.
    for at in () if is_past_end else next_blocks.values():
        mask[at] = True
    return mask


class LocalManager(CacheManager):
    """Keeps the index of a pool in host memory, and allocates, pins and evicts its objects.

    It is a ``CacheManager`` without a lower tier. ``policy`` creates the eviction policy. See
    ``Slabs`` for the other arguments.

    Attributes:
        copies: The lower tier, if any. The manager reports evictions to it, and asks it which
            objects it has.
        tail_groups: The groups with a window or a recurrent state, as refreshes have named them.
    """

    def __init__(
        self,
        capacity_bytes: int,
        policy: PolicyFactory = LruPolicy,
        *,
        alignment_bytes: int = DEFAULT_ALIGNMENT_BYTES,
        piece_bytes: int | None = None,
    ) -> None:
        self.copies: Copies | None = None
        self.tail_groups: set[int] = set()
        self._capacity_bytes = capacity_bytes
        self._make_policy = policy
        self._alignment_bytes = alignment_bytes
        self._piece_bytes = piece_bytes
        self._lock = threading.Lock()
        self._tickets = itertools.count(NO_TICKET + 1)
        self._evicted_keys: deque[bytes] = deque(maxlen=EVICTIONS_KEPT_MAX)
        self._evicted_count = 0
        self._lay_out(Slabs(0, ()))

    def _lay_out(self, slabs: Slabs) -> None:
        self._slabs = slabs
        self._index = Index(slabs.slot_count)
        self._lineage = Lineage(slabs.slot_count, self._exists)
        self._policy = self._make_policy(slabs.slot_count)
        self._pin_counts = np.zeros(slabs.slot_count, np.int32)
        self._is_pinned = self._pin_counts.data.__getitem__
        self._transfers: dict[int, _Transfer] = {}
        self._awaited: dict[_Transfer, frozenset[bytes]] = {}

    def register(self, object_sizes: Sequence[int]) -> None:
        with self._lock:
            if not self._slabs.classes:
                self._lay_out(
                    Slabs(
                        self._capacity_bytes, object_sizes, self._alignment_bytes, self._piece_bytes
                    )
                )
            self._require_classes(object_sizes)

    def lookup(self, keys: Sequence[bytes]) -> list[bool]:
        return self._index.contains(keys)

    def describe(self, keys: Sequence[bytes]) -> list[tuple[int, bytes | None] | None]:
        """Returns (size in bytes, parent's key) for each key, or None if absent. Takes no lock."""
        size_of, parents, find = self._slabs.size_of, self._lineage.parents, self._index.find
        slots = find(keys)
        facts = [None if slot == ABSENT else (size_of(slot), parents[slot]) for slot in slots]
        # Another object may have taken a slot meanwhile.
        return [
            one if old == new else None
            for one, old, new in zip(facts, slots, find(keys), strict=True)
        ]

    def parents_of(self, keys: Sequence[bytes]) -> dict[bytes, bytes | None]:
        """Maps each key in host memory to its parent, the key of the block before. Takes no lock.

        The parent of an object that is evicted meanwhile may be wrong.
        """
        parents, pairs = self._lineage.parents, zip(keys, self._index.find(keys), strict=True)
        return {key: parents[slot] for key, slot in pairs if slot != ABSENT}

    def prepare_store(
        self, chains: Sequence[Chain], skipped: frozenset[bytes] = frozenset()
    ) -> Placement:
        """Reserves slots for the objects that host memory lacks, and pins those that it has.

        It evicts if needed. Keys in ``skipped`` get no slot. See ``CacheManager.prepare_store``.
        """
        transfer = _Transfer(chains)
        positions, chain_slots = [], []
        rejected: list[bytes] = []
        with self._lock:
            self._require_classes([chain.object_bytes for chain in chains])
            shards = [self._index.shards_of(chain.keys) for chain in chains]
            absent = [
                self._pin_stored(transfer, chain.keys, of_keys, skipped)
                for chain, of_keys in zip(chains, shards, strict=True)
            ]
            is_cut = any(map(self._lineage.is_cut, chains))
            ancestors = {self._slot_to_keep(chain.parent) for chain in chains}
            for chain, new, of_keys in zip(chains, absent, shards, strict=True):
                reserved = [] if is_cut else self._allocate(chain.object_bytes, len(new), ancestors)
                positions.append(new[: len(reserved)])
                chain_slots.append(self._pin(transfer, reserved))
                self._lineage.note_reserved(chain, positions[-1], chain_slots[-1])
                if is_whole := len(reserved) == len(chain.keys):
                    self._index.remember(chain.keys, chain_slots[-1])
                transfer.chain_slots.append(reserved if is_whole else None)
                transfer.new_keys += pick(chain.keys, positions[-1])
                transfer.new_slots += reserved
                transfer.new_shards += pick(of_keys, positions[-1])
                rejected += pick(chain.keys, new[len(reserved) :])
            return self._issue_ticket(transfer, positions, chain_slots, rejected)

    def complete_store(self, ticket: int, *, is_written: bool = True, joins: bool = True) -> None:
        """Without ``joins``, the caller puts the prompt in order later, by a load or a refresh."""
        with self._lock:
            if (transfer := self._transfers.pop(ticket, None)) is None:
                return
            if is_written:
                self._index.add(transfer.new_keys, transfer.new_slots, transfer.new_shards)
                for keeper, keys in self._awaited.items():
                    self._pin(keeper, self._index.find(keys.intersection(transfer.new_keys)))
            self._unpin(transfer)
            if is_written:
                self._policy.on_store(self._accesses(transfer.chains, transfer.chain_slots))
            if is_written and joins:
                self._join_prompts(transfer)

    def prepare_load(self, chains: Sequence[Chain], timeout_s: float | None = None) -> Placement:
        with self._locked_within(timeout_s):
            return self._pin_chains(chains, needs_all=True)

    def pin_present(self, chains: Sequence[Chain]) -> Placement:
        with self._lock:
            return self._pin_chains(chains, needs_all=False)

    def promote(self, chain: Chain, timeout_s: float) -> Placement:
        return self.prepare_load([chain], timeout_s)

    def complete_load(self, ticket: int, *, is_use: bool = True) -> None:
        with self._lock:
            if (transfer := self._transfers.pop(ticket, None)) is None:
                return
            self._unpin(transfer)
            if is_use:
                self._policy.on_load(self._accesses(transfer.chains, transfer.chain_slots))

    @contextlib.contextmanager
    def keeping(self, keys: Sequence[bytes]) -> Iterator[None]:
        """Pins objects within a ``with`` block, also those that are stored in the meantime."""
        keeper = _Transfer(())
        with self._lock:
            self._awaited[keeper] = frozenset(keys)
            self._pin(keeper, [slot for slot in self._index.find(keys) if slot != ABSENT])
        try:
            yield
        finally:
            with self._lock:
                if self._awaited.pop(keeper, None):
                    self._unpin(keeper)

    def refresh(
        self, prefix: Prefix, timeout_s: float | None = None, *, is_all: bool = True
    ) -> list[bool]:
        """Tells the policy that a prefix was used. Returns, for each key, whether it is in memory.

        Of a waiting request's prefix, only the ``needed`` objects are refreshed. ``is_all`` is
        False if the lower tier has objects of the prefix that host memory lacks.
        """
        with self._locked_within(timeout_s):
            slots = self._index.find(prefix.keys)
            present = [slot != ABSENT for slot in slots]
            self.tail_groups.update(prefix.tail_counts)
            if prefix.tail_counts and prefix.use is PrefixUse.WAITING:
                mask = needed(prefix, present, is_all=is_all)
                masked = zip(slots, mask, strict=True)
                slots = [slot if is_needed else ABSENT for slot, is_needed in masked]
            self._policy.on_refresh(slots, prefix)
            self._lineage.note_refreshed(prefix)
        return present

    def note_unwritten(self, keys: Sequence[bytes]) -> None:
        """Asks the policy to keep these objects, whatever their priority, until a tier has them."""
        with self._lock:
            self._policy.note_unwritten(self._index.find(keys))

    def forget_unwritten(self, keys: Sequence[bytes] | None = None) -> None:
        """Undoes ``note_unwritten`` for these objects, or for all."""
        with self._lock:
            self._policy.forget_unwritten(None if keys is None else self._index.find(keys))

    def drop_epoch(self, epoch: int, namespace: bytes = b"") -> None:
        """Removes an epoch's objects, also from open stores, in ``namespace`` or else in all."""

        def has_ended(key: bytes) -> bool:
            return has_epoch(key, epoch) and key.startswith(namespace)

        with self._lock:
            for transfer in self._transfers.values():
                stays = [not has_ended(key) for key in transfer.new_keys]
                transfer.new_keys = list(itertools.compress(transfer.new_keys, stays))
                transfer.new_slots = list(itertools.compress(transfer.new_slots, stays))
                transfer.new_shards = list(itertools.compress(transfer.new_shards, stays))
        for first in range(0, self._slabs.slot_count, _SWEEP_SLOTS):
            with self._lock:
                objects = self._index.items(range(first, first + _SWEEP_SLOTS))
                slots = [slot for slot, key in objects if has_ended(key)]
                self._policy.remove(slots, self._index.remove(slots), is_eviction=False)
                self._free_unpinned(slots)
            time.sleep(_SWEEP_PAUSE_S)

    def take_evictions(self) -> list[bytes]:
        # Needs no lock: one thread takes keys, and the others only add some.
        return [self._evicted_keys.popleft() for _ in range(len(self._evicted_keys))]

    def stats(self) -> PoolStats:
        return PoolStats(
            capacity_bytes=self._capacity_bytes,
            used_bytes=self._slabs.used_bytes,
            object_count=len(self._index),
            evicted_count=self._evicted_count,
        )

    def stop_persisting(self) -> None:
        """Does nothing, because host memory ends with the engine."""

    def close(self, timeout_s: float) -> bool:
        with self._lock:
            self._lay_out(Slabs(0, ()))
        return True

    @contextlib.contextmanager
    def _locked_within(self, timeout_s: float | None) -> Iterator[None]:
        if not self._lock.acquire(timeout=-1 if timeout_s is None else max(0.0, timeout_s)):
            raise BackendError(f"the cache has been busy for {timeout_s:g} s")
        try:
            yield
        finally:
            self._lock.release()

    def _require_classes(self, object_sizes: Sequence[int]) -> None:
        for size in object_sizes:
            if size not in self._slabs.classes:
                raise BackendError(
                    f"an object has {size} bytes, but the pool has the size classes "
                    f"{sorted(self._slabs.classes)}"
                )

    def _exists(self, key: bytes) -> bool:
        return self._index.contains([key])[0] or self._has_copy(key)

    def _has_copy(self, key: bytes) -> bool:
        return self.copies is not None and self.copies.has([key])[0]

    def _slot_to_keep(self, ancestor: bytes | None) -> int:
        """Returns the slot of an earlier block that a store must not evict, or else ``ABSENT``.

        The stored blocks would be useless without ``ancestor``, unless the lower tier has it, too,
        or it is evict-first.
        """
        if ancestor is None or (slot := self._index.find([ancestor])[0]) == ABSENT:
            return ABSENT
        return ABSENT if self._policy.is_evict_first(slot) or self._has_copy(ancestor) else slot

    def _join_prompts(self, transfer: _Transfer) -> None:
        """Links a finished store to the other stores of its prompt, as if they had come in order.

        Ranks may store later blocks first. Those chains are reported to the policy again, after
        their parent. A chain whose parent is gone is evicted.
        """
        lineage = self._lineage
        for chain in filter(lambda one: one.keys, transfer.chains):
            is_news = chain.keys[-1] in reversed(transfer.new_keys) or not self._exists(
                chain.keys[-1]
            )
            for one in (chain, *(lineage.followers(chain) if is_news else ())):
                if lineage.is_cut(one):
                    slots = dict.fromkeys(self._index.find(reversed(one.keys)))
                    self._evict_slots(self._unpinned([at for at in slots if at != ABSENT]))
                elif one is not chain:
                    if not self._exists(one.keys[0]):
                        break
                    self._policy.on_store(self._accesses([one], [None]))
                lineage.note_stored(one)

    def _accesses(
        self, chains: Sequence[Chain], chain_slots: list[list[int] | None]
    ) -> list[Access]:
        find = self._index.find
        return [
            Access(
                one,
                slots or find(one.keys),
                ABSENT if one.parent is None else find([one.parent])[0],
            )
            for one, slots in zip(chains, chain_slots, strict=True)
        ]

    def _pin_chains(self, chains: Sequence[Chain], *, needs_all: bool) -> Placement:
        transfer = _Transfer(chains)
        positions, found = [], []
        missing: list[bytes] = []
        for chain in chains:
            slots = self._index.find(chain.keys)
            positions.append(here := self._slabs.with_size(slots, chain.object_bytes))
            found.append(pick(slots, here))
            transfer.chain_slots.append(slots if len(here) == len(slots) else None)
            if len(here) < len(slots):
                missing += pick(chain.keys, sorted(set(range(len(slots))).difference(here)))
        if missing and needs_all:
            return Placement(NO_TICKET, missing_keys=tuple(missing))
        chain_slots = [self._pin(transfer, slots) for slots in found]
        return self._issue_ticket(transfer, positions, chain_slots, missing)

    def _issue_ticket(
        self,
        transfer: _Transfer,
        positions: list[Sequence[int]],
        chain_slots: list[Int64Array],
        missing: list[bytes],
    ) -> Placement:
        ticket = next(self._tickets)
        self._transfers[ticket] = transfer
        offsets = tuple(map(self._slabs.offsets, chain_slots))
        return Placement(ticket, tuple(map(as_array, positions)), offsets, tuple(missing))

    def _pin_stored(
        self,
        transfer: _Transfer,
        keys: Sequence[bytes],
        shards: list[Shard],
        skipped: frozenset[bytes],
    ) -> Sequence[int]:
        """Pins the objects that host memory has. Returns the positions of the other keys.

        Keys in ``skipped`` are left out of the result, because they need no slot.
        """
        if not skipped and not any(map(operator.contains, shards, keys)):
            return range(len(keys))
        slots = list(map(dict.get, shards, keys, itertools.repeat(ABSENT)))
        self._pin(transfer, [slot for slot in slots if slot != ABSENT])
        return [at for at, slot in enumerate(slots) if slot == ABSENT and keys[at] not in skipped]

    def _pin(self, transfer: _Transfer, slots: Sequence[int]) -> Int64Array:
        """Pins slots for a transfer, and returns them as an array.

        A slot that occurs twice in one of the ``pieces`` gets only one pin.
        """
        chain_slots = as_array(slots)
        for piece in pieces(chain_slots):
            self._pin_counts[piece] += 1
            transfer.pinned.append(piece)
        return chain_slots

    def _unpin(self, transfer: _Transfer) -> None:
        """Releases a transfer's pins, and frees slots whose objects were dropped or not stored."""
        vacant = []
        for piece in transfer.pinned:
            self._pin_counts[piece] -= 1
            vacant += self._index.vacant(piece)
        if vacant:
            transfer.chain_slots = [None] * len(transfer.chains)
            self._free_unpinned(sorted(set(vacant)))  # A transfer may name an object twice.

    def _unpinned(self, slots: list[int]) -> list[int]:
        counts = self._pin_counts
        if len(slots) < FEW or any(
            np.count_nonzero(counts[one]) for one in pieces(as_array(slots))
        ):
            return list(itertools.filterfalse(self._is_pinned, slots))
        return slots

    def _free_unpinned(self, slots: list[int]) -> None:
        self._slabs.free(self._unpinned(slots))

    def _allocate(self, object_bytes: int, count: int, ancestors: set[int]) -> list[int]:
        """Allocates up to ``count`` slots, in ascending order and in long runs if possible.

        It evicts as needed, but not the slots in ``ancestors``: the earlier blocks of the prompt.
        """
        evicted_before = self._evicted_count
        slots = self._make_space(object_bytes, count, ancestors)
        if self._evicted_count > evicted_before:
            slots = self._slabs.without_short_runs(slots)
            slots = sorted(slots + self._make_space(object_bytes, count - len(slots), ancestors))
        return slots

    def _make_space(self, object_bytes: int, count: int, ancestors: set[int]) -> list[int]:
        """Evicts in the policy's order until ``count`` objects fit, and allocates up to that many.

        The victims may have any size class. Other classes soon use the space that this frees for
        them. If they do not, the mix of sizes has changed, and whole slabs move.
        """
        slabs, needy = self._slabs, self._slabs.classes[object_bytes]
        futile_rounds = 0
        while (free_count := needy.free_count) < count:
            share = max(_STRANDED_SHARE_MAX, slabs.swing) if futile_rounds < _ROUNDS_MAX else 0
            if slabs.stranded_bytes(needy) > share * self._capacity_bytes and self._vacate_slab(
                needy, ancestors
            ):
                continue
            if not (self._evict(needy, count, ancestors) or slabs.free_all_holes()):
                break
            futile_rounds += needy.free_count == free_count
        return slabs.allocate(object_bytes, count)

    def _evict(self, needy: SizeClass, count: int, ancestors: set[int]) -> bool:
        """Evicts until ``count`` objects of class ``needy`` fit. Returns whether it evicted any.

        One call is one round: it stops after ``count`` victims plus at most ``_VICTIMS_PER_ROUND``.
        """
        victims: list[int] = []
        limit = count + min(_VICTIMS_PER_ROUND, int(_STRANDED_SHARE_MAX * len(self._index)))
        for batch in self._victims(max(_BATCH_MIN, count - needy.free_count), ancestors):
            unpinned = self._unpinned(batch)
            victims += self._slabs.free_until(unpinned[: limit - len(victims)], needy, count)
            if needy.free_count >= count or len(victims) == limit:
                break
        self._forget(victims)
        return bool(victims)

    def _victims(self, batch_size: int, ancestors: set[int]) -> Iterator[list[int]]:
        """Yields the slots to evict in the policy's order, in batches, and skips ``ancestors``.

        Each skipped slot adds its parent to ``ancestors``. That is in time, because the policy
        yields a block before its parent.
        """
        order = iter(self._policy.victims())
        while batch := list(itertools.islice(order, batch_size)):
            begin = 0
            for at, slot in enumerate(() if ancestors.isdisjoint(batch) else batch):
                if slot in ancestors:
                    if begin < at:
                        yield batch[begin:at]
                    ancestors.add(self._slot_to_keep(self._lineage.parents[slot]))
                    begin = at + 1
            yield batch[begin:]

    def _vacate_slab(self, needy: SizeClass, ancestors: set[int]) -> bool:
        """Empties one slab of another size class than ``needy``. Returns whether it found one.

        The slab with the oldest objects goes first. The emptiest slab may have a few new objects,
        and a hybrid model's whole prompt is useless without one of its blocks.
        """
        slabs, oldest = self._slabs, itertools.islice(self._policy.victims(), _OLDEST_MAX)
        for slots in itertools.chain(slabs.first_drained(needy, oldest), slabs.donors(needy)):
            if not any(map(self._is_pinned, slots)) and ancestors.isdisjoint(slots):
                self._evict_slots([slot for slot, _ in self._index.items(slots)])
                return True
        return False

    def _evict_slots(self, victims: list[int]) -> None:
        self._forget(victims)
        self._free_unpinned(victims)

    def _forget(self, victims: list[int]) -> None:
        keys = self._index.remove(victims)
        self._policy.remove(victims, keys, is_eviction=True)
        self._evicted_keys.extend(keys)
        self._evicted_count += len(keys)
        if self.copies is not None:
            self.copies.note_evicted(keys, take_objects(self._lineage.parents, as_array(victims)))
