# SPDX-License-Identifier: Apache-2.0
"""Passes refreshes to a worker's pool, and reports which blocks the pool has or lacks.

A *refresh* names the blocks of one prefix and their use, which sets their order of eviction.
"""

import contextlib
import logging
from collections import deque
from collections.abc import Callable, Mapping, Sequence
from concurrent.futures import Future
from typing import Final

import attrs
import numpy as np

from umbp.backends.base import Int64Array, Prefix, PrefixUse, WorkerPool
from umbp.backends.records import PrefillRate
from umbp.connector.kv.topology import Topology
from umbp.connector.metadata import PlanPart, RankFinds, RankLoss, RefreshPlan, unpack_ids
from umbp.errors import BackendError
from umbp.keys import with_rank
from umbp.utils.failure_log import FailureLog

logger = logging.getLogger(__name__)

_CHECKS_MAX: Final = 1024
"""The most refreshes whose results a worker awaits. Beyond that, it forgets the oldest."""


@attrs.frozen(eq=False)
class _Check:
    """A refresh whose result the scheduler wants: ``present`` will say which keys the pool has.

    ``groups`` and ``hash_indexes`` have the cache group and the hash index of each key.
    """

    plan: RefreshPlan
    groups: Int64Array
    hash_indexes: Int64Array
    present: Future[Sequence[bool]]

    def loss(self) -> RankLoss:
        missing = ~np.asarray(self.present.result(), dtype=bool)
        groups, hash_indexes = self.groups[missing], self.hash_indexes[missing]
        by_group = {
            int(one): np.unique(hash_indexes[groups == one]).tolist() for one in np.unique(groups)
        }
        return RankLoss(self.plan.check_id, by_group)

    def finds(self, rank: int) -> RankFinds:
        found = np.asarray(self.present.result(), dtype=bool)
        groups, hash_indexes = self.groups[found].tolist(), self.hash_indexes[found].tolist()
        tails = self.plan.tail_counts or ()
        in_tails = {at for group, at in zip(groups, hash_indexes, strict=True) if group in tails}
        return RankFinds(
            rank, self.plan.request_id, list(in_tails), max(hash_indexes, default=-1) + 1
        )


class Refresher:
    """Turns each ``RefreshPlan`` into keys for the pool, and collects which keys the pool has.

    ``make_keys`` returns this rank's keys for an epoch and the blocks of one group. ``may_ask``
    says whether a step may call ``pool.contains``, to leave out other ranks' keys of absent blocks.
    """

    def __init__(
        self,
        pool: WorkerPool,
        make_keys: Callable[[int, PlanPart], list[bytes]],
        topology: Topology,
        rank: int = 0,
        *,
        may_ask: bool = True,
    ) -> None:
        self._may_ask = may_ask
        self._rank = rank
        self._topology = topology
        self._pool = pool
        self._make_keys = make_keys
        self._checks: deque[_Check] = deque(maxlen=_CHECKS_MAX)
        self._failures = FailureLog(logger, "KV in use cannot be refreshed, and may be evicted")

    def refresh(self, plan: RefreshPlan, epoch: int) -> None:
        """Passes a plan's keys to the pool, to update their order of eviction.

        If the plan asks which keys the pool has, ``take_reports`` returns that later. A failure is
        only logged, because it only costs hits.
        """
        keys, groups, hash_indexes = self._in_prompt_order(plan, epoch)
        others = {one[0]: self._topology.shards_beside(one[0], self._rank) for one in plan.ranges}
        try:
            if any(others.values()) and keys:
                keys, counts = self._with_other_shards(keys, groups, others)
                groups, hash_indexes = np.repeat(groups, counts), np.repeat(hash_indexes, counts)
            present = self._pool.refresh(
                Prefix(
                    keys,
                    PrefixUse(plan.use),
                    plan.request_id,
                    plan.priority,
                    plan.tail_counts or {},
                    plan.is_renewal,
                    plan.ignores_disk,
                )
            )
        except BackendError as error:
            self._failures.note(error)
            return
        if (plan.check_id or plan.hash_indexes) and present is not None:
            self._checks.append(_Check(plan, groups, hash_indexes, present))

    def tell(self, prefill: PrefillRate) -> None:
        """Tells the pool how fast the engine computes KV, by a refresh without keys."""
        with contextlib.suppress(BackendError):
            self._pool.refresh(Prefix((), prefill=prefill))

    def take_reports(self) -> tuple[list[RankLoss], list[RankFinds]]:
        """Returns the results of the refreshes that the pool has finished since the last call.

        The losses list missing blocks. The finds list what the pool has of waiting requests'
        prefixes.
        """
        losses, finds = [], []
        while self._checks and self._checks[0].present.done():
            check = self._checks.popleft()
            if check.present.cancelled():
                continue
            if (error := check.present.exception()) is not None:
                self._failures.note(error)
                continue
            if check.plan.hash_indexes:
                finds.append(check.finds(self._rank))
            elif not all(check.present.result()):
                losses.append(check.loss())
        return losses, finds

    def _with_other_shards(
        self, keys: list[bytes], groups: Int64Array, others: Mapping[int, list[int]]
    ) -> tuple[list[bytes], list[int]]:
        """Returns ``keys`` plus the keys of the pool's other ranks, and each block's key count.

        ``others`` lists those ranks' shards by group. A block that is known to be absent gets no
        further keys.
        """
        exist = self._pool.contains(keys) if self._may_ask else [True] * len(keys)
        blocks = [
            [key, *(with_rank(key, shard) for shard in others[group])] if is_there else [key]
            for key, group, is_there in zip(keys, groups.tolist(), exist, strict=True)
        ]
        return [key for block in blocks for key in block], list(map(len, blocks))

    def _in_prompt_order(
        self, plan: RefreshPlan, epoch: int
    ) -> tuple[list[bytes], Int64Array, Int64Array]:
        """Returns this rank's keys of a plan in prompt order, and their groups and hash indexes."""
        shard = self._topology.shard
        ranges = [one for one in plan.ranges if shard(one[0], self._rank) is not None]
        if not ranges:
            return [], np.zeros(0, np.int64), np.zeros(0, np.int64)
        hashes = np.frombuffer(plan.hashes, dtype=f"V{plan.hash_bytes}")
        keys: list[bytes] = []
        rows = []
        for group_index, *bounds in ranges:
            row = np.arange(*bounds)
            keys += self._make_keys(
                epoch, PlanPart(group_index, plan.hash_bytes, hashes[row].tobytes(), b"")
            )
            rows.append(row)
        groups = np.repeat([one[0] for one in ranges], [len(row) for row in rows])
        hash_indexes = np.concatenate(rows)
        if plan.hash_indexes:
            hash_indexes = unpack_ids(plan.hash_indexes)[hash_indexes]
        elif len(rows) == 1:
            return keys, groups, hash_indexes
        order = np.argsort(hash_indexes, kind="stable")
        return [keys[at] for at in order.tolist()], groups[order], hash_indexes[order]
