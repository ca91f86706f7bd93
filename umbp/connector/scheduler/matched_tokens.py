# SPDX-License-Identifier: Apache-2.0
"""Implements ``get_num_new_matched_tokens``: asks the core if a request loads, computes or waits.

``QueuePass`` says which facts about the request to gather, and ``hit_finder.py``, ``facts.py`` and
``batch_slots.py`` gather them. The core then goes down the table in ``fsm/waits.py``, whose rows
nothing here knows. vLLM gets the core's verdict in these forms:

* ``Load``: an *offer* of ``(tokens, load_async)``. If vLLM then allocates blocks for an
  asynchronous load, it *parks* the request in the status ``WAITING_FOR_REMOTE_KVS``.
* ``Compute``: ``(0, False)``.
* ``Delay``: ``(None, False)``, so vLLM skips the request. If no later request may pass, vLLM gets
  ``(0, False)``, and a patch lets ``allocate_slots`` fail for the rest of the step.
"""

from collections.abc import Callable, Sequence
from typing import Final

import attrs

from umbp.connector.identity.adapters import AdapterHashes
from umbp.connector.kv.groups import GroupRules
from umbp.connector.scheduler import facts
from umbp.connector.scheduler.batch_slots import WANTING, batch_share, count_urgent, deal_slots
from umbp.connector.scheduler.driver import CoreDriver
from umbp.connector.scheduler.gpu_blocks import GpuReuse
from umbp.connector.scheduler.hit_finder import HitFinder
from umbp.connector.scheduler.lazy import LazyStores
from umbp.connector.scheduler.lost_prefixes import LostPrefixes
from umbp.connector.scheduler.overlap import OverlapPlanner
from umbp.connector.scheduler.views import BlockPool, Request
from umbp.connector.vllm_compat.scheduler import Scheduler
from umbp.fsm import AdmissionAsked, Delay, Load, LoadMode, RequestContext, RequestState
from umbp.fsm.queue_pass import Inquiry
from umbp.fsm.waits import Fact, is_late, waits_for_capacity

_LOOKED_UP: Final = (RequestState.ASKING, RequestState.ANSWERED)


@attrs.define(eq=False, slots=False, kw_only=True)
class TokenMatcher:
    """Finds a waiting request's matched tokens: gathers facts, and gets the core's verdict.

    Most private methods gather one ``Fact``, and write it into the ``Inquiry``.
    """

    _driver: CoreDriver
    _rules: GroupRules
    _pool: BlockPool
    _finder: HitFinder
    _load_async: bool
    _overlap: OverlapPlanner | None
    _lazy: LazyStores | None
    _adapters: AdapterHashes | None
    _scheduler: Scheduler
    _reuse: GpuReuse | None
    _lost: LostPrefixes | None

    def __attrs_post_init__(self) -> None:
        self._sees_batch = bool(self._scheduler.batch.seq_slots)
        # The requests that have got blocks and have not run since, if umbp cannot see the queue.
        self._unstarted: list[Request] = []
        gatherers: dict[Fact, Callable[[Inquiry], None]] = {
            Fact.ADAPTER: self._adapter,
            Fact.OPEN_LOADS: self._open_loads,
            Fact.HIT: self._finder.find,
            Fact.SHARED_LOAD: self._shared_load,
            Fact.BATCH: self._batch if self._sees_batch else lambda _: None,
            Fact.BLOCKS: self._blocks,
            Fact.BLOCKS_IN_USE: self._blocks_in_use,
            Fact.UNSTORED: self._unstored,
        }
        if self._lost is not None:
            gatherers[Fact.LOSS] = self._lost.find
        if self._reuse is not None:
            gatherers[Fact.GPU_BLOCKS] = self._gpu_blocks
        if self._overlap is not None:
            gatherers[Fact.OVERLAP] = self._hides_in_step
        self._gatherers, self.queue = gatherers, self._driver.core.queue

    def match(
        self, context: RequestContext, request: Request, local_tokens: int
    ) -> tuple[int | None, bool]:
        """Returns how many tokens to load, or None to wait, and whether the load is async.

        ``local_tokens`` is the request's hit in vLLM's own cache.
        """
        driver, lazy, queue = self._driver, self._lazy, self.queue
        free, now_s = self._pool.get_num_free_blocks(), driver.clock()
        has_unstored = lazy is not None and lazy.has_deferred
        may_differ = self._reuse is not None and self._reuse.concerns(context)
        if not (has_unstored or may_differ or self._finder.is_outdated(context)):
            tokens = queue.standing_offer(context, local_tokens, free, now_s)
            if tokens is not None:
                return self._offer(request, tokens, self._load_async) if tokens else (0, False)
        asked = AdmissionAsked(request.request_id, local_tokens, free)
        asked.is_synchronous = not self._load_async
        inquiry = Inquiry(context, request, asked, local_tokens, now_s)
        queue.gather(inquiry, self._gatherers, has_unstored=has_unstored)
        verdict = driver.ask(asked)
        if isinstance(verdict, Load):
            return self._offer(request, verdict.tokens, verdict.mode is LoadMode.BETWEEN_STEPS)
        if not isinstance(verdict, Delay):
            return 0, False
        queue.note(verdict)
        if asked.unstored_depth and lazy is not None:
            lazy.want(asked.unstored_depth)
        # vLLM ignores None for a request that takes no KV from connectors.
        stops = verdict.stops and self._scheduler.sees_queue
        must_stop = stops or not self._scheduler.pass_over(request)
        if must_stop and self._scheduler.stop_admitting():
            return 0, False
        return None, False

    def _offer(self, request: Request, tokens: int, parks: bool) -> tuple[int, bool]:
        if parks and any(map(_has_failed_load, self._unstarted)):
            # vLLM still reserves blocks for that request, and only a load must fit beside them.
            return 0, False
        self._scheduler.allow_load(request)
        return tokens, parks

    def end_step(self, admitted: Sequence[RequestContext]) -> None:
        """Ends a step's pass through the queue, checks for slow loads, and deals LoRA slots.

        ``admitted`` lists the requests that have got blocks in this step.
        """
        driver, queue = self._driver, self.queue
        self._finder.end_step()
        delayed = queue.delayed
        queue.end()
        if delayed or queue.delayed:
            self._scheduler.count_for_capacity(
                one.source
                for one in delayed | queue.delayed
                if waits_for_capacity(one, is_reached=one in queue.delayed)
            )
        self._scheduler.resume_admitting()
        if not self._scheduler.sees_queue:
            known = {*self._unstarted, *(one.source for one in admitted)}
            self._unstarted = [one for one in known if one.status.name in WANTING]
        batch = self._scheduler.batch
        if queue.minds_loads:
            if self._sees_batch:
                runs = bool(batch.running)
            else:
                requests = driver.core.requests.values()
                runs = any(one.source.status.name == "RUNNING" for one in requests)
            queue.watch_loads(driver.clock(), runs_requests=runs)
        if batch.lora_slots:
            deal_slots(queue.slots, batch, driver.core, admitted)

    def _adapter(self, inquiry: Inquiry) -> None:
        assert self._adapters is not None
        context = inquiry.request
        gives_up = is_late(context, Fact.ADAPTER, self._driver.clock())
        is_ready = self._adapters.is_ready(context.adapter, gives_up=gives_up)
        inquiry.facts.lacks_adapter = not is_ready
        if is_ready and self._adapters.was_renamed(context.adapter) and context.state in _LOOKED_UP:
            self._finder.find_again(inquiry)

    def _open_loads(self, inquiry: Inquiry) -> None:
        inquiry.facts.hits_open_load = facts.hits_open_load(
            self._driver.core, self._rules, inquiry.source, inquiry.facts.local_tokens
        )

    def _gpu_blocks(self, inquiry: Inquiry) -> None:
        """Moves the start of a load past the blocks of full attention that the GPU still has."""
        reuse, context, local_tokens = self._reuse, inquiry.request, inquiry.whole_tokens
        assert reuse is not None
        if reuse.is_outdated(context, local_tokens):
            self._finder.find_again(inquiry)
        if inquiry.hit:
            inquiry.facts.local_tokens = reuse.begin_tokens(context, local_tokens)
            inquiry.hit -= inquiry.facts.local_tokens - local_tokens

    def _shared_load(self, inquiry: Inquiry) -> None:
        context, asked, reuses = inquiry.request, inquiry.facts, self._reuse is not None
        asked.shared_job_id = facts.shared_load(
            self._driver.core, self._rules, context, asked.local_tokens, reuses=reuses
        )
        asked.joined_is_gone = bool(asked.shared_job_id) and facts.is_gone(context.joined.load)

    def _batch(self, inquiry: Inquiry) -> None:
        """Writes into ``inquiry`` the sequence slots, LoRA slots and blocks that other loads take.

        Also drops vLLM's reservation for each request whose load has failed, and may lend a LoRA
        slot to this request if the engine is idle.
        """
        core, scheduler, context = self._driver.core, self._scheduler, inquiry.request
        # If umbp does not park this request, the other connector may, by its own limits.
        counts_others = bool(inquiry.hit) and self._load_async
        own: list[Request] = []
        others: list[Request] = []
        for one in (*(load.request for load in core.parked_loads.values()), *core.other_loads):
            if one is None or one is context:
                continue
            if one.source.num_computed_tokens:
                if one.load is not None:
                    own.append(one.source)
                    if not counts_others and self._may_take_reserve(context, one):
                        inquiry.facts.lapsed_blocks += one.reserved_blocks
                elif counts_others:
                    others.append(one.source)
            elif not facts.is_loading(one.source):
                # The load of ``one`` has failed, and vLLM has passed over ``one``, for example for
                # its adapter. To wait for a request that may be behind could hang the engine.
                inquiry.facts.lapsed_blocks += one.reserved_blocks
                scheduler.drop_reservation(one.source)
                continue
            inquiry.facts.others_blocks += core.other_loads.get(one, 0)
        # Before 0.33, vLLM forgets the LoRA slot of a running request that waits for pinned blocks.
        lora, slots = context.source.lora_request, self.queue.slots
        passed = count_urgent(scheduler.batch, context, self.queue.passed)
        if own or others or passed or lora is not None:
            share = batch_share(
                scheduler.batch, context.source, own, others, closed=slots.closed, passed=passed
            )
            inquiry.facts.batch = (
                share if own or others or passed or share.lacks_lora_slot else None
            )
            if share.lacks_lora_slot and inquiry.facts.is_idle and not inquiry.hit:
                slots.lend(lora.lora_int_id)

    def _may_take_reserve(self, context: RequestContext, loading: RequestContext) -> bool:
        """Returns whether a request may take the free blocks that are reserved for ``loading``.

        A more urgent request may, if no other connector can park it: it will give the blocks back.
        """
        batch = self._scheduler.batch
        is_more_urgent = batch.has_priorities and context.source.priority < loading.source.priority
        return is_more_urgent and not batch.has_other_connector

    def _blocks(self, inquiry: Inquiry) -> None:
        inquiry.facts.needed_blocks = facts.missing_blocks(self._rules, inquiry.source)

    def _blocks_in_use(self, inquiry: Inquiry) -> None:
        asked = inquiry.facts
        if asked.local_tokens:
            asked.needed_blocks = facts.needed_blocks(
                self._rules, self._pool, inquiry.source, asked.local_tokens, inquiry.whole_tokens
            )

    def _unstored(self, inquiry: Inquiry) -> None:
        assert self._lazy is not None
        inquiry.facts.unstored_depth = self._lazy.unstored_depth(
            inquiry.source, inquiry.facts.local_tokens, inquiry.hit or 0
        )

    def _hides_in_step(self, inquiry: Inquiry) -> None:
        assert self._overlap is not None
        inquiry.facts.hides_in_step = self._overlap.hides_in_step(
            self._driver.core, inquiry.request, inquiry.facts.local_tokens
        )


def _has_failed_load(request: Request) -> bool:
    """Returns whether a request that has got blocks is back in the queue, without any KV."""
    is_queued = request.status.name in WANTING and not facts.is_loading(request)
    return is_queued and not request.num_computed_tokens
