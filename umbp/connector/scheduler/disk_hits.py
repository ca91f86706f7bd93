# SPDX-License-Identifier: Apache-2.0
"""Predicts how long it takes to read a hit from disk, and to compute it. ``DiskReads`` chooses."""

import itertools
import logging
import math
from collections import deque
from collections.abc import Callable, Iterable, Mapping, Sequence
from typing import Final, TypeAlias

import attrs
import numpy as np

from umbp.backends.base import LookupPart
from umbp.backends.records import PrefillRate
from umbp.connector.kv.groups import BoolArray, GroupRules
from umbp.connector.kv.hits import Hit
from umbp.connector.metadata import DiskSpeed
from umbp.connector.scheduler.facts import missing_blocks
from umbp.connector.scheduler.prefill_watch import PrefillWatch
from umbp.connector.scheduler.views import Batch
from umbp.fsm import Core, RequestContext
from umbp.fsm.disk_reads import DiskReads, Reach, Room, is_slow

logger = logging.getLogger(__name__)

_QUICK_SHARE: Final = 0.75
"""The share of a prompt's prefill time within which a read from disk counts as quick. Host memory
need not keep such a prompt."""

_RECENT_REQUESTS: Final = 64
"""How many recent requests give the prompt length for which umbp compares read and prefill time."""

_NEWS_SHARE, _TELL_S = 0.1, 30.0
"""The pools get the speed of prefill after this change, or this time. A server may be new."""

Search: TypeAlias = Callable[[Sequence[BoolArray], int], Hit]
"""A function that returns the hit up to a token position, given each group's usable blocks."""


@attrs.frozen(eq=False)
class DiskAnswer:
    """The blocks that a lookup has found: which are usable, and which are only on disk.

    There is one mask for each of ``parts``, which begin at ``begin_tokens``. ``on_gpu`` counts the
    first blocks that need no load, by group.
    """

    parts: Sequence[LookupPart]
    usable: Sequence[BoolArray]
    only_on_disk: Sequence[BoolArray]
    begin_tokens: int
    on_gpu: Mapping[int, int]


@attrs.define(eq=False, slots=False, kw_only=True)
class DiskHits:
    """Shortens hits whose blocks take longer to read from disk than to compute.

    It learns both times as the engine runs. With ``restores_all``, it only warns of such hits.
    """

    _core: Core
    _rules: GroupRules
    _prefill: PrefillWatch
    _batch: Batch
    _block_count: int
    _restores_all: bool
    _clock: Callable[[], float]

    def __attrs_post_init__(self) -> None:
        self.reads = DiskReads(self._core)
        self._block_s: dict[int, Mapping[int, float]] = {}  # By rank, then by group.
        self._rate = PrefillRate(0, 0) if self._restores_all else None
        self._told_tokens_per_s, self._told_s = 0, -math.inf
        self._block_bytes: dict[int, Mapping[int, int]] = {}
        self._expected_tokens_per_s = 0
        self._lengths: deque[int] = deque(maxlen=_RECENT_REQUESTS)
        self._has_warned = False

    def note_speed(self, speed: DiskSpeed) -> None:
        self._block_bytes[speed.rank] = speed.block_bytes
        self._expected_tokens_per_s = speed.prefill_tokens_per_s or self._expected_tokens_per_s
        if speed.block_s and speed.block_s != self._block_s.get(speed.rank):
            self._block_s[speed.rank] = speed.block_s
            self.reads.note_read(self._clock())

    def judge_reads(self, tokens: int) -> bool:
        """Returns whether the disk reads prompts of recent lengths too slowly, compared to prefill.

        First adds ``tokens``, the length of a finished request, to the recent lengths. Returns
        False until both times are known, and always with ``restores_all``.
        """
        self._lengths.append(tokens)
        self._prefill.time_steps()
        if self._restores_all or not self._prefill.is_known:
            return False
        # A long prompt weighs more, and the disk reads it faster in proportion to its prefill.
        tokens = sum(one * one for one in self._lengths) // max(1, sum(self._lengths))
        full = [group for group in self._rules.groups if group.needs_all_blocks]
        counts = {one.index: tokens / one.block_tokens for one in full} | self._rules.tail_counts()
        if compute_s := self._compute_s(0, tokens):
            size_bytes = _largest(counts, self._block_bytes.values())
            self._rate = PrefillRate(round(tokens / compute_s), int(size_bytes / compute_s))
        return _largest(counts, self._block_s.values()) > _QUICK_SHARE * compute_s

    def take_prefill_rate(self) -> PrefillRate | None:
        """Returns the speed of prefill for recent prompts, if the pools should get it now."""
        if (rate := self._rate) is None:
            return None
        is_news = abs(rate.tokens_per_s - self._told_tokens_per_s) > _NEWS_SHARE * rate.tokens_per_s
        if not is_news and self._clock() < self._told_s + _TELL_S:
            return None
        self._told_tokens_per_s, self._told_s = rate.tokens_per_s, self._clock()
        return rate

    def paying(self, context: RequestContext, whole: Hit, found: DiskAnswer, search: Search) -> Hit:
        """Returns the hit ``whole``, or a shorter one if computing the rest beats reading the disk.

        Warns once of a slow disk. With ``restores_all``, always returns ``whole``.
        """
        self._prefill.time_steps()
        begin = found.begin_tokens
        is_known = self._prefill.is_known or self._expected_tokens_per_s
        if not (self._block_s and is_known) or whole.end_tokens <= begin:
            return whole
        unread = {
            part.group_index: frozenset(itertools.compress(part.hashes, mask.tolist()))
            for part, mask in zip(found.parts, found.only_on_disk, strict=True)
        }
        if not (read_s := self._read_s(whole, found, unread)):
            return whole
        masks = zip(found.usable, found.only_on_disk, strict=True)
        near = search([usable & ~on_disk for usable, on_disk in masks], whole.end_tokens)
        near_end = max(begin, near.end_tokens)
        hits = {Reach(near_end, 0.0, self._compute_s(begin, near_end)): near}
        cuts = sorted(self._cuts(context, found, near_end, whole.end_tokens, read_s))
        for hit in (*(search(found.usable, cut) for cut in cuts), whole):
            if (end := hit.end_tokens) > near_end:
                compute_s = self._compute_s(begin, end)
                hits[Reach(end, self._read_s(hit, found, unread), compute_s)] = hit
        reaches = list(hits)
        best = self.reads.choose(context, reaches, self._room(context), self._clock())
        self._warn(best, reaches[-1])
        if self._restores_all:
            self.reads.forget(context)
            return whole
        return hits[best]

    def _cuts(
        self, context: RequestContext, found: DiskAnswer, begin: int, end: int, read_s: float
    ) -> set[int]:
        """Returns token positions between ``begin`` and ``end`` at which it may pay to end a hit.

        One is where the disk read, of ``read_s`` in all, reaches its time limit. The others are
        where each full-attention group's longest run of blocks that are only on disk begins.
        """
        cuts = set()
        if read_s > self.reads.longest_s:
            cuts.add(begin + int((end - begin) * self.reads.longest_s / read_s))
        # Host memory may lack a few early blocks, and have many after them.
        rows = zip(self._rules.groups, found.parts, found.only_on_disk, strict=True)
        for group, part, mask in rows:
            if group.needs_all_blocks and mask.any():
                edges = np.flatnonzero(np.diff(mask, prepend=False, append=False))
                first = edges[2 * np.argmax(edges[1::2] - edges[::2])]
                hash_index = context.source.block_hashes.index(part.hashes[first])
                cuts.add(hash_index * self._rules.hash_tokens)
        return {cut for cut in cuts if begin < cut < end}

    def _read_s(self, hit: Hit, found: DiskAnswer, unread: Mapping[int, frozenset[bytes]]) -> float:
        """Returns the seconds in which the slowest rank reads a hit's blocks from disk."""
        begin, counts = found.begin_tokens, {}
        sizes = {group.index: group.block_tokens for group in self._rules.groups}
        for part in hit.objects(begin):
            index = part.group_index
            kept = max(0, found.on_gpu.get(index, 0) - begin // sizes[index])
            counts[index] = len(unread[index].intersection(part.hashes[kept:]))
        return _largest(counts, self._block_s.values())

    def _compute_s(self, begin: int, end: int) -> float:
        """Predicts a prefill. Until it is measured well, the speed of earlier engines counts."""
        prefill, tokens_per_s = self._prefill, self._expected_tokens_per_s
        own_s = prefill.predict_s(begin, end) if prefill.is_known else math.inf
        if prefill.is_settled or not tokens_per_s:
            return own_s
        return min(own_s, (end - begin) / tokens_per_s)

    def _room(self, context: RequestContext) -> Room:
        share = missing_blocks(self._rules, context.source) / self._block_count
        busy_share = self._prefill.busy_share(self._clock())
        return Room(len(self._batch.running), self._batch.seq_slots, share, busy_share)

    def _warn(self, best: Reach, whole: Reach) -> None:
        read_s, compute_s = whole.read_s - best.read_s, whole.compute_s - best.compute_s
        if not self._has_warned and is_slow(read_s, compute_s):
            self._has_warned = True
            logger.warning(
                "loading from disk is slower than prefill: %.2f s against %.2f s for %d tokens, "
                "so %s; use a faster disk or store, or more host memory",
                read_s,
                compute_s,
                whole.end_tokens - best.end_tokens,
                "option disk_restore raises TTFT"
                if self._restores_all
                else "vLLM recomputes what umbp has not prefetched",
            )


def _largest(counts: Mapping[int, float], ranks: Iterable[Mapping[int, float]]) -> float:
    """Returns the most that ``counts`` blocks cost any rank. All are given by group."""
    totals = (sum(count * cost.get(at, 0) for at, count in counts.items()) for cost in ranks)
    return max(totals, default=0.0)
