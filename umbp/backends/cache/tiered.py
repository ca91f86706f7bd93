# SPDX-License-Identifier: Apache-2.0
"""A cache manager with a tier below host memory, such as a disk."""

import itertools
import threading
import time
from collections import Counter
from collections.abc import Sequence

import attrs

from umbp.backends.base import FROM_DISK, PoolStats, Prefix, PrefixUse
from umbp.backends.cache.base import NO_TICKET, CacheManager, Chain, Placement, Tier, found_below
from umbp.backends.cache.manager import LocalManager, needed
from umbp.backends.cache.policies.priority import HOLDS_MAX
from umbp.backends.cache.prefetch import Prefetcher


@attrs.frozen
class _Load:
    """An open ticket. ``counter`` names the counter that its objects go to."""

    chains: Sequence[Chain]
    counter: str
    object_count: int


class TieredManager(CacheManager):
    """Tells ``tier`` of every use, and promotes its objects to ``host`` for a load."""

    def __init__(self, host: LocalManager, tier: Tier, *, holds_max: int = HOLDS_MAX) -> None:
        self.host = host
        self.tier = tier
        self._prefetcher = Prefetcher(host, tier, holds_max)
        self._stores: dict[int, Sequence[Chain]] = {}
        self._loads: dict[int, _Load] = {}
        self._counts: Counter[str] = Counter()
        self._counts_lock = threading.Lock()

    def register(self, object_sizes: Sequence[int]) -> None:
        self.host.register(object_sizes)
        self.tier.register(object_sizes)

    def adopt_namespaces(self, own: bytes, earlier: Sequence[bytes]) -> None:
        self.tier.adopt_namespaces(own, earlier)

    def lookup(self, keys: Sequence[bytes]) -> list[bool]:
        return self._in_any_tier(keys, self.host.lookup(keys))

    def tiers_of(self, keys: Sequence[bytes]) -> bytes:
        in_host, promoted = self.host.lookup(keys), self.tier.promoted
        tiers = bytearray(in_host)
        if promoted and not promoted.isdisjoint(keys):
            for at, key in itertools.compress(enumerate(keys), in_host):
                if key in promoted:
                    tiers[at] = FROM_DISK
        for at in found_below(keys, in_host, self.tier.contains):
            tiers[at] = FROM_DISK
        return bytes(tiers)

    def only_below(self, keys: Sequence[bytes]) -> list[bool]:
        lacking = [not is_here for is_here in self.host.lookup(keys)]
        self._prefetcher.note_found(list(itertools.compress(keys, lacking)))
        return lacking

    def _in_any_tier(self, keys: Sequence[bytes], in_host: list[bool]) -> list[bool]:
        present = list(in_host)
        for at in found_below(keys, in_host, self.tier.contains):
            present[at] = True
        return present

    def prepare_store(self, chains: Sequence[Chain]) -> Placement:
        # The first bytes under a key stay, so objects of the lower tier are not stored again.
        keys = [key for chain in chains if not chain.stays_in_memory for key in chain.keys]
        exist = self.tier.contains(keys) if self.tier.keeps_first_bytes else ()
        below = frozenset(itertools.compress(keys, exist))
        placement = self.host.prepare_store(chains, below)
        self._stores[placement.ticket] = chains
        return placement

    def complete_store(self, ticket: int, *, is_written: bool = True) -> None:
        self.host.complete_store(ticket, is_written=is_written)
        if (chains := self._stores.pop(ticket, None)) and is_written:
            self.tier.write_behind(chains)

    def prepare_load(self, chains: Sequence[Chain], timeout_s: float | None = None) -> Placement:
        return self._note(self.host.prepare_load(chains, timeout_s), chains, "objects_from_host")

    def pin_present(self, chains: Sequence[Chain]) -> Placement:
        return self._note(self.host.pin_present(chains), chains, "objects_from_host")

    def promote(self, chain: Chain, timeout_s: float) -> Placement:
        with self._prefetcher.paused(), self.host.keeping(chain.keys):
            self.tier.promote(chain, time.monotonic() + timeout_s)
            return self._note(self.host.prepare_load([chain]), [chain], "objects_from_disk")

    def complete_load(self, ticket: int, *, is_use: bool = True) -> None:
        self.host.complete_load(ticket, is_use=is_use)
        if (load := self._loads.pop(ticket, None)) and is_use:
            self._note_reuse(load.chains)
            with self._counts_lock:
                self._counts[load.counter] += load.object_count

    def _note_reuse(self, chains: Sequence[Chain]) -> None:
        self.tier.write_behind(chains, is_reuse=True)

    def refresh(self, prefix: Prefix, timeout_s: float | None = None) -> list[bool]:
        if prefix.prefill is not None:
            self.tier.note_prefill(prefix.prefill)
            return []
        if is_news := not self._prefetcher.knows(prefix):
            self._prefetcher.note(prefix)
        keys, is_waiting = prefix.keys, prefix.use is PrefixUse.WAITING
        needs_tier = is_waiting and self._prefetcher.needs_tier(prefix)
        in_host = self.host.refresh(prefix, timeout_s, is_all=not needs_tier)
        if is_waiting:
            if is_news:
                self._prefetcher.plan(prefix, needs_tier=needs_tier)
            if not needs_tier:
                return in_host  # The tier hears of this use at the load, or at the request's end.
        present = self._in_any_tier(keys, in_host)
        if prefix.use is PrefixUse.SPARE and not prefix.prefix_id:
            return present  # No request has used these objects: umbp gives them up.
        if prefix.tail_counts and is_waiting:
            keys = list(itertools.compress(keys, needed(prefix, present)))
        self.tier.refresh(keys, prefix.priority if prefix.use is PrefixUse.IDLE else None)
        return in_host if prefix.ignores_disk else present

    def drop_epoch(self, epoch: int) -> None:
        self.host.drop_epoch(epoch)
        self.tier.drop_epoch(epoch)

    def take_evictions(self) -> list[bytes]:
        # An object may have left one tier and still be in the other.
        gone = list(dict.fromkeys(self.host.take_evictions() + self.tier.take_evictions()))
        return [key for key, is_here in zip(gone, self.lookup(gone), strict=True) if not is_here]

    def stats(self) -> PoolStats:
        return attrs.evolve(self.host.stats(), disk={**self.tier.counts(), **self._counts})

    def stop_persisting(self) -> None:
        self.tier.stop_writing()

    def close(self, timeout_s: float) -> bool:
        give_up_s = time.monotonic() + timeout_s
        self._prefetcher.close()
        if not self.tier.close(timeout_s):
            return False
        self._prefetcher.thread.join(max(0.0, give_up_s - time.monotonic()))
        return self.host.close(timeout_s)

    def _note(self, placement: Placement, chains: Sequence[Chain], counter: str) -> Placement:
        if placement.ticket != NO_TICKET:
            count = sum(map(len, placement.offsets))
            self._loads[placement.ticket] = _Load(chains, counter, count)
        return placement
