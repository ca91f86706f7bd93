# SPDX-License-Identifier: Apache-2.0
"""States when umbp drops KV, and drops it. No other module withdraws a store as wrong.

Wrong KV can wait in four places: in vLLM's prefix cache, in a pinned store that the workers do not
have yet, and in a postponed or a deferred store. These two pin nothing, and take a block only while
vLLM caches its hash, so they end with that hash. ``umbp.fsm.steps`` makes each store wait for the
results of its steps. So no KV is in the pool before the scheduler could know that it is wrong.

================ ===================== ============== ==========================================
cause            vLLM's cache loses    pinned stores  requests with such KV
================ ===================== ============== ==========================================
a reset          all                   all            go on with a cache salt of their own
new weights      all                   all            go on with a cache salt of their own
a dropped step   all                   from that step go on with a salt, or load again
a failed load    the hashes from there these hashes   compute them again, or go on with a salt
another adapter  the requests' hashes  these hashes   start again, without the step's token
a doubtful load  nothing               their hashes   go on, and store nothing
================ ===================== ============== ==========================================

Only the first two also hide what the pool has, by a new epoch. ``lazy`` polls that epoch to cancel
its deferred stores, because an interrupt cannot skip a poll. A reset without ``reset_connector``
drops nothing here, unless the workers then find new weights.
"""

from collections.abc import Iterator, Sequence, Set

import attrs

from umbp.connector.kv.groups import GroupRules
from umbp.connector.scheduler.block_pool import BlockPins
from umbp.connector.scheduler.doubtful import DoubtfulKv
from umbp.connector.scheduler.driver import CoreDriver
from umbp.connector.scheduler.lazy import LazyStores
from umbp.connector.scheduler.records import Start
from umbp.connector.scheduler.stores import StorePlanner
from umbp.connector.scheduler.views import Request
from umbp.connector.vllm_compat.scheduler import Scheduler
from umbp.fsm import EpochRaised, KvRejected, TransferLease, Wait


@attrs.define(eq=False, slots=False, kw_only=True)
class Invalidation:
    """Drops wrong KV from vLLM's cache and from unsent stores, with methods for each cause.

    Attributes:
        runner_rewinds: vLLM's model runner computes the blocks of a failed load again.
    """

    _driver: CoreDriver
    _rules: GroupRules
    _pins: BlockPins
    _planner: StorePlanner
    _lazy: LazyStores | None
    _scheduler: Scheduler
    _runner_rewinds: bool

    # ------------------------------------------------------------ a reset, or new weights

    def raise_epoch(self, epoch: int | None, *, has_old_kv: bool) -> None:
        """Begins ``epoch``, or the next one for None, and gives up all unsent stores.

        With ``has_old_kv``, also hides the KV in vLLM's cache, or no request could store after it.
        """
        has_old_kv = has_old_kv and not self._scheduler.hide_old_kv()
        self._driver.give(EpochRaised(has_old_kv, epoch))
        # New weights may have computed their blocks, and other engines may stay in the old epoch.
        self._driver.withdraw_stores(lambda _: True)

    # ------------------------------------------------------------ a dropped step

    def drop_stores(self, first_step: int = 0) -> None:
        """Gives up the unsent stores of steps from ``first_step`` on, and all deferred stores."""
        self._driver.withdraw_stores(lambda lease: lease.step >= first_step)
        if self._lazy is not None:
            self._lazy.take_deferred()

    def drop_cache(self) -> None:
        """Empties vLLM's prefix cache after a dropped step, because any KV there may build on it.

        Also tells the core that the KV of each admitted request may be wrong.
        """
        self._scheduler.recover(sum(step.computes for step in self._driver.core.steps.under_way))
        for context in list(self._driver.core.requests.values()):
            if context.is_admitted and context.source.num_computed_tokens:
                self._driver.give(KvRejected(context.request_id, None))

    # ------------------------------------------------------------ another adapter

    def restart(self, requests: Sequence[Request]) -> None:
        """Drops the KV of requests that were computed with the wrong adapter, and restarts them."""
        hashes = {one for request in requests for one in request.block_hashes}
        self._scheduler.evict(hashes)
        self._driver.withdraw_stores(lambda lease: _stores_any(lease, hashes))
        self._scheduler.restart(requests)
        for request in requests:
            context = self._driver.core.requests.get(request.request_id)
            if context is not None and context.source is request and context.is_admitted:
                self._driver.give(KvRejected(request.request_id, None))

    # ------------------------------------------------------------ a doubtful load

    def drop_doubtful(self, doubtful: DoubtfulKv) -> None:
        """Gives up the unsent stores that may copy doubtful KV. Call this before each message."""
        doubtful.follow()
        self._driver.withdraw_stores(doubtful.is_in)

    # ------------------------------------------------------------ a failed load

    def reject(self, invalid_ids: Set[int]) -> None:
        """Drops the KV that builds on a failed load's blocks from vLLM's cache and unsent stores.

        Each request with such KV computes it again, or goes on with a cache salt of its own.
        """
        # vLLM goes on from the first invalid block, and a sliding window lacks the KV before it.
        may_resume = self._rules.groups[0].needs_all_blocks
        if not may_resume:
            self._start_over(invalid_ids)
        readers = dict(self._readers_of(invalid_ids))
        if not readers:
            return
        owners = {None, *(start.context for start in readers)}
        size, unit = self._rules.groups[0].block_tokens, self._rules.hash_tokens
        # Another request's postponed store may have taken a reader's block: vLLM can reuse a block
        # for the very hash that it had before.
        wrong = {
            block_hash
            for start, block_index in readers.items()
            for block_hash in start.context.source.block_hashes[block_index * size // unit :]
        }
        self._driver.withdraw_stores(
            lambda lease: lease.request in owners or _stores_any(lease, wrong)
        )
        taken: set[int] = set()
        for start, block_index in readers.items():
            context, request = start.context, start.context.source
            valid_tokens = block_index * size
            self._pins.uncache(request, valid_tokens, self._rules)
            # Of the requests with the same invalid block, vLLM rewinds one that runs and one that
            # waits for a load. Only one of them may cache the block again.
            own = {block.block_id for block in start.blocks[block_index:]}
            is_first = request.num_computed_tokens <= valid_tokens and taken.isdisjoint(own)
            resumes = may_resume and self._runner_rewinds and is_first
            if is_preempted := request.status.name == "PREEMPTED":
                resumes = True  # It begins again without these blocks, as all do since vLLM 0.36.
            elif resumes and self._scheduler.cache_again(request.request_id, block_index):
                taken |= own
            else:
                self._scheduler.isolate(request)
            if context.is_admitted and context.generation == start.generation:
                resume = min(valid_tokens, context.load_begin_tokens) if resumes else None
                self._driver.give(KvRejected(context.request_id, resume))
                self._planner.watch(context.request_id)
                if is_preempted:
                    table = [[block.block_id for block in start.blocks]]
                    self._driver.give(self._planner.left_behind(context, table, valid_tokens))

    def _start_over(self, invalid_ids: Set[int]) -> None:
        """Makes vLLM compute the whole prompts for which another connector's load has failed."""
        for context in self._driver.core.requests.values():
            if context.wait is Wait.OTHER_LOAD:
                blocks = self._rules.blocks_of(context.request_id)[0]
                if any(block.block_id in invalid_ids for block in blocks):
                    self._scheduler.start_over(context.source)

    def _readers_of(self, invalid_ids: Set[int]) -> Iterator[tuple[Start, int]]:
        """Yields each started request whose KV builds on an invalid block, and that block's index.

        A sliding window may begin after that block. Then only the hashes show what it builds on.
        """
        size, unit = self._rules.groups[0].block_tokens, self._rules.hash_tokens
        invalid_hashes: set[bytes] = set()
        for start in (
            one for step in self._driver.core.steps.under_way for one in step.source.starts
        ):
            hashes = start.context.source.block_hashes[:: size // unit]
            for block_index, block in enumerate(start.blocks[: -(-start.known_tokens // size)]):
                own = hashes[block_index : block_index + 1]
                if block.block_id in invalid_ids or not invalid_hashes.isdisjoint(own):
                    invalid_hashes.update(own)
                    yield start, block_index
                    break


def _stores_any(lease: TransferLease, block_hashes: Set[bytes]) -> bool:
    return any(not block_hashes.isdisjoint(part.block_hashes) for part in lease.parts)
