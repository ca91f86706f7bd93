# SPDX-License-Identifier: Apache-2.0
"""The scheduler's side of the connector: turns vLLM's calls into events for ``umbp.fsm.Core``.

The core decides who waits, and what to load, store, cancel and release. vLLM gets an error from
this module only if it changes a load that umbp has promised for the same step, or never shows the
result of a step.
If ``lookup_async`` is false, vLLM waits for each lookup, at most ``lookup_timeout_ms``.
"""

import time
from collections.abc import Callable, Sequence, Set

import attrs

from umbp.backends.base import EpochSource, LookupClient
from umbp.backends.history import History
from umbp.backends.own_epoch import FollowedEpoch
from umbp.connector.identity.adapters import AdapterHashes
from umbp.connector.identity.epoch_watch import EpochWatch
from umbp.connector.kv.groups import GroupRules
from umbp.connector.kv.hits import GroupsHit
from umbp.connector.metadata import ModelChange, StepMetadata, WorkerMetadata, event_of
from umbp.connector.reporting.dry_watch import DryWatch
from umbp.connector.reporting.lookup_log import LookupLog
from umbp.connector.reporting.miss_cause import MissCause
from umbp.connector.reporting.samples import LookupMeter
from umbp.connector.scheduler.admission import Admission, Starts
from umbp.connector.scheduler.admission_options import AdmissionOptions
from umbp.connector.scheduler.block_pool import BlockPins
from umbp.connector.scheduler.capacity_misses import CapacityMisses
from umbp.connector.scheduler.disk_hits import DiskHits
from umbp.connector.scheduler.doubtful import DoubtfulKv
from umbp.connector.scheduler.driver import CoreDriver
from umbp.connector.scheduler.gpu_blocks import GpuReuse
from umbp.connector.scheduler.gpu_cache import VllmCache
from umbp.connector.scheduler.hints import IgnoredHints
from umbp.connector.scheduler.hit_finder import HitFinder
from umbp.connector.scheduler.invalidation import Invalidation
from umbp.connector.scheduler.lazy import LazyCounters, open_lazy_stores
from umbp.connector.scheduler.lookups import OpenLookups
from umbp.connector.scheduler.lost_prefixes import LostPrefixes
from umbp.connector.scheduler.matched_tokens import TokenMatcher
from umbp.connector.scheduler.miss_explainer import MissExplainer
from umbp.connector.scheduler.outcomes import Outcomes
from umbp.connector.scheduler.overlap import OverlapPlanner
from umbp.connector.scheduler.prefill_watch import PrefillWatch
from umbp.connector.scheduler.refresh_timing import RefreshTiming
from umbp.connector.scheduler.request_limits import warn_of_unreadable
from umbp.connector.scheduler.resets import Resets
from umbp.connector.scheduler.retention import RetentionLink
from umbp.connector.scheduler.step_stores import StepStores
from umbp.connector.scheduler.stores import StorePlanner
from umbp.connector.scheduler.views import BlockPool, BlockTable, Pause, Request, StateOffer, Step
from umbp.connector.vllm_compat import share_prefix
from umbp.connector.vllm_compat.ended import ended_copy
from umbp.connector.vllm_compat.local_hits import LocalHits
from umbp.connector.vllm_compat.scheduler import ForeignScheduler, Scheduler
from umbp.errors import UsageError
from umbp.fsm import (
    Core,
    LeaseKind,
    LeaseState,
    Preempted,
    RequestArrived,
    RequestContext,
    RequestFinished,
    TransferLease,
)
from umbp.fsm.request import ADMITTED
from umbp.retention.engine import PoolBlocks
from umbp.retention.planner import Retention


@attrs.define(eq=False, slots=False)
class SchedulerSide:
    """Turns the calls of vLLM's scheduler into events for ``Core``, and builds each step's message.

    Call ``bind`` before any other method.

    Args:
        lookups: Asks the backend which blocks are stored. None if this engine loads no KV.
        lazy_step_tokens: The most tokens in a step, or None if umbp never defers a store.
        strict: Whether a refused event or an error in retention raises, instead of being logged.
        lazy_offload: Whether umbp always defers stores, and not only for an exclusive pool.
        exclusive_blocks: The pool's capacity if the pool can be exclusive, else 0.
        steps_under_way: How many steps vLLM may have planned and not yet received.
        runner_rewinds: Whether vLLM's model runner computes the blocks of a failed load again.
        frees_wait: Whether vLLM frees a block only after the last step that uses the block.
        is_watched: Whether the workers have a model, and report its changes.
        disk_restore: The option of this name, or None without a disk.
        capacity_blocks: The pool's capacity, exclusive or not. 0 if unknown.
        history: Samples of earlier prompts' block hashes, which show capacity misses. With None,
            the engine keeps a history of its own.
    """

    core: Core
    _lookups: LookupClient | None
    _options: AdmissionOptions
    _lazy_step_tokens: int | None = None
    _shared_epoch: EpochSource | None = None
    _lookup_log: LookupLog | None = None
    _strict: bool = False
    _clock: Callable[[], float] = time.monotonic
    _lazy_offload: bool = True
    _exclusive_blocks: int = 0
    _overlap: OverlapPlanner | None = None
    _steps_under_way: int = 1
    adapters: AdapterHashes | None = None
    _runner_rewinds: bool = True
    _frees_wait: bool = False
    _is_watched: bool = False
    _disk_restore: str | None = None
    _capacity_blocks: int = 0
    _history: History | None = None

    def __attrs_post_init__(self) -> None:
        self.lookup_meter = LookupMeter(self._clock)
        self._bytes = {"bytes_loaded": 0, "bytes_stored": 0}
        self._dry_watch = DryWatch()
        self._ignored_hints = IgnoredHints()
        self._prefill = PrefillWatch(self.core)
        if self.adapters is not None:
            self.adapters.steps = self.core.steps
        self._scheduler: Scheduler = ForeignScheduler()
        self._reuse: GpuReuse | None = None
        self._disk: DiskHits | None = None
        self._explainer: MissExplainer | None = None
        self._follows_end = True

    def bind(
        self,
        rules: GroupRules,
        block_pool: BlockPool,
        scheduler: Scheduler,
        local_hits: LocalHits | None = None,
        pause: Pause | None = None,
    ) -> None:
        """Builds the parts that need vLLM's hit rules, block pool or scheduler, and patches resets.

        ``local_hits`` lets a load leave out blocks that the GPU still has. ``pause`` says whether
        the engine is paused.
        """
        core, unit = self.core, self.core.limits.hash_tokens
        if rules.hash_tokens != unit:
            raise UsageError(f"vLLM hashes {rules.hash_tokens} tokens at a time, umbp {unit}")
        client, why_off = self._lookups, MissCause.LOOKUPS_OFF
        is_known = not any(group.unknown_classes for group in rules.groups)
        if not (scheduler.may_transfer and is_known):
            client = None
            why_off = MissCause.FOREIGN_SCHEDULER if is_known else MissCause.UNKNOWN_MANAGER
            self._options = attrs.evolve(self._options, store=False)
        elif client is not None:
            if local_hits is not None:
                self._reuse = GpuReuse(core, local_hits, self.matched_tokens)
            if self._disk_restore is not None:
                self._disk = DiskHits(
                    core=core,
                    rules=rules,
                    prefill=self._prefill,
                    batch=scheduler.batch,
                    block_count=block_pool.num_gpu_blocks,
                    restores_all=self._disk_restore == "always",
                    clock=self._clock,
                )
        self._scheduler, self._pause = scheduler, pause
        if (reusable := self._options.reusable).limits_gpu_hits:
            scheduler.limit_gpu_hits(reusable.end_tokens, reusable.fatal_tokens)
        if rules.checkpoints is not None and not rules.checkpoints.in_outputs:
            self._options = attrs.evolve(self._options, save_decode_cache=False)
        if self._is_watched and not scheduler.can_restart:
            self._options = attrs.evolve(self._options, loads_adapters=False)
        self._lazy = open_lazy_stores(
            core,
            rules.groups,
            block_pool,
            self._lazy_step_tokens,
            always=self._lazy_offload,
            frees_wait=self._frees_wait,
        )
        gpu = VllmCache(core, rules, block_pool, self._lazy)
        pool = PoolBlocks(self._capacity_blocks, self._exclusive_blocks)
        self.retention = Retention(rules, gpu, pool, core.limits.blocks_per_unit, self._clock)
        self._refresh_timing = RefreshTiming(self.retention.refreshes, self._steps_under_way)
        self._link = RetentionLink(core, self.retention, gpu, self._refresh_timing, self._strict)
        self._rules, self._block_pool, self._pins = rules, block_pool, BlockPins(block_pool)
        cut = (one.block_tokens for one in rules.groups if one.is_fine and not one.is_state)
        self._options = attrs.evolve(
            self._options,
            stores_decode_kv=self._link.stores_decode_kv,
            copied_tokens=max(cut, default=1),
        )
        self._capacity_misses = CapacityMisses(
            rules,
            self._options,
            self._history or History(),
            looks_up=client is not None,
            pool_blocks=self._capacity_blocks,
            clock=self._clock,
        )
        if self._lookup_log is not None:
            self._explainer = MissExplainer(
                log=self._lookup_log,
                core=core,
                rules=rules,
                options=self._options,
                capacity_misses=self._capacity_misses,
                scheduler=scheduler,
            )
        lookups = None
        if client is not None:
            lookups = OpenLookups(
                client,
                rules,
                core.quarantine,
                self.lookup_meter,
                self._explainer,
                self._reuse.counts if self._reuse is not None else dict,
                self._shared_epoch if isinstance(self._shared_epoch, EpochWatch) else None,
                self._disk,
                self._options.reusable,
            )
        self._driver = CoreDriver(
            core,
            self._clock,
            pins=self._pins,
            lookups=lookups,
            lazy=self._lazy,
            strict=self._strict,
            retention=self._link,
            overlap=self._overlap,
        )
        group_count = 1 + max(group.index for group in rules.groups)
        self._doubtful = DoubtfulKv(block_pool, group_count, unit)
        self._admission = Admission(
            self._driver,
            rules,
            self._options,
            self._overlap,
            self._capacity_misses,
            self._explainer,
            self._doubtful,
        )
        reads = self._disk.reads if self._disk is not None else None
        self._finder = HitFinder(
            self._driver, rules, lookups, self._options, reads, self._explainer, why_off
        )
        lost, share = None, self._options.lost_prefix_wait_percent / 100
        # Another connector may have what umbp has lost.
        if share and scheduler.sees_queue and not scheduler.batch.has_other_connector:
            lost = LostPrefixes(self._driver, self._capacity_misses, self._prefill, reads, share)
        self._lost = lost
        self._matcher = TokenMatcher(
            driver=self._driver,
            rules=rules,
            pool=block_pool,
            finder=self._finder,
            load_async=self._options.load_async,
            overlap=self._overlap,
            lazy=self._lazy,
            adapters=self.adapters,
            scheduler=scheduler,
            reuse=self._reuse,
            lost=lost,
        )
        self._planner = StorePlanner(core, rules, self._pins, self.retention.policy, self._lazy)
        self._stores = StepStores(
            driver=self._driver,
            rules=rules,
            planner=self._planner,
            lazy=self._lazy,
            batch=scheduler.batch,
            capacity_misses=self._capacity_misses,
        )
        self._invalidation = invalidation = Invalidation(
            driver=self._driver,
            rules=rules,
            pins=self._pins,
            planner=self._planner,
            lazy=self._lazy,
            scheduler=scheduler,
            runner_rewinds=self._runner_rewinds,
        )
        self._resets = Resets(
            self._driver, self._link, self._shared_epoch, invalidation, scheduler.keeps_old_kv
        )
        self._outcomes = Outcomes(
            driver=self._driver, rules=rules, invalidation=invalidation, scheduler=scheduler
        )
        scheduler.reset_despite_pins(self._resets)
        scheduler.on_fault(self._outcomes.drop_all)

    @property
    def model_version(self) -> int:
        return self._resets.model_version

    @property
    def delayed(self) -> Set[RequestContext]:
        """The requests that umbp has made wait in the last step."""
        return self.core.queue.delayed

    def queued(self, request: Request) -> None:
        """Registers a new request with the core. Implements ``on_new_request``.

        First follows any reset by another engine. May change the request's block hashes or cache
        salt, if vLLM's own hashes do not name all that its KV depends on.
        """
        self._resets.follow_others()
        self._ignored_hints.look(request)
        warn_of_unreadable(request)
        self.hash_blocks(request)
        context = self._arrive(request)
        if self.adapters is not None and context.adapter is not None:
            self.adapters.name(context.adapter)
        self._doubtful.queued(request)

    def hash_blocks(self, request: Request) -> None:
        """Puts a new request's tags and media into its block hashes. Only the first call counts."""
        self._options.reusable.arrive(request)

    def doubt_load(self, request: Request, inexact: str) -> None:
        """Keeps all that builds on another connector's load for a request out of the pool."""
        self._doubtful.loads(request, inexact)

    def _arrive(self, request: Request) -> RequestContext:
        adapter = None
        if self.adapters is not None and request.lora_request is not None:
            adapter = self.adapters.add(request, is_idle=not self._scheduler.batch.running)
        priority = request.priority if self._scheduler.batch.has_priorities else 0
        self._driver.give(
            RequestArrived(request.request_id, request, adapter, request.num_tokens, priority)
        )
        self._resets.arrived(request.request_id)
        return self.core.requests[request.request_id]

    def matched_tokens(self, request: Request, local_tokens: int) -> tuple[int | None, bool]:
        """Returns how many tokens umbp can load, or None to wait, and whether the load is async.

        Implements ``get_num_new_matched_tokens``. ``local_tokens`` is the hit in vLLM's own cache.
        With windows or recurrent state, this method may run twice for one such call:
        ``gpu_blocks.py`` calls it from inside vLLM's ``_get_local_prefix_cache_hit``, and vLLM's
        own call then takes the saved result. ``matched_tokens.py`` says how umbp decides.
        """
        self._doubtful.asked(request, local_tokens)
        matched = self._reuse.take_matched(request, local_tokens) if self._reuse else None
        matched = matched or self._match(request, local_tokens)
        context = self.core.requests.get(request.request_id)
        if context is not None and isinstance(context.hit, GroupsHit):
            share_prefix(request, context.hit.shared_tokens)
        return matched

    def _match(self, request: Request, local_tokens: int) -> tuple[int | None, bool]:
        context = self.core.requests.get(request.request_id) or self._arrive(request)
        queue = self.core.queue
        if (
            not queue.await_weights(are_watched=self._is_watched)
            and self._shared_epoch is not None
            and self._resets.must_wait(request.request_id, can_evict=self._scheduler.can_evict)
        ):
            queue.await_epoch()
        if context.is_parked:
            self._scheduler.drop_reservation(request)
        if context.state in ADMITTED:
            # A reset between two steps has preempted it.
            self._driver.give(Preempted(context.request_id, request.num_tokens))
        if self._admission.starting:
            self._admission.follow_other_load()
        return self._matcher.match(context, request, local_tokens)

    def may_load(self, request: Request) -> bool:
        """Returns whether umbp might load KV for a request. Implements ``may_load_async``."""
        return self._finder.may_load(request)

    def admitted(self, request: Request, block_ids: BlockTable, external: int) -> None:
        """Records that a request has got blocks, and plans the load of ``external`` tokens, if any.

        Implements ``update_state_after_alloc``.
        """
        if self._lazy is not None:
            self._lazy.admitted(external)
        context = self.core.requests.get(request.request_id)
        if context is not None:
            self._pins.follow(request, self._rules.own_lists(request.request_id))
        self._doubtful.admitted(request, is_own_load=bool(external))
        self._admission.admit(context, block_ids, external)
        if context is not None and self._disk is not None:
            self._disk.reads.admitted(context)

    def finished_boundaries(
        self,
        request: Request,
        block_ids: BlockTable,
        offers: Sequence[StateOffer],
    ) -> None:
        """Plans stores of the last recurrent states of a request that has ended.

        Implements ``register_finished_partial_tail``, which vLLM calls before ``finished``.
        """
        context = self.core.requests.get(request.request_id)
        if context is not None:
            self._stores.store_boundaries(context, offers, block_ids, 0)

    def finished(self, request: Request, block_ids: BlockTable) -> None:
        """Plans a request's last stores and refresh, and tells the core that the request has ended.

        Implements ``request_finished_all_groups``.
        """
        if self.adapters is not None and request.lora_request is not None:
            self.adapters.ended(request)
        self._doubtful.ended(request)
        context = self.core.requests.get(request.request_id)
        if context is None:
            return
        for event in self._planner.filled_at_end(context, block_ids):
            self._driver.give(event)
        is_reusable = self._options.reusable.end_tokens(request) > 0
        if self._disk is not None:
            self.retention.policy.is_disk_slow = self._disk.judge_reads(request.num_tokens)
        self._driver.give(self._link.finished(context, block_ids, is_reusable))
        self._capacity_misses.finished(context, block_ids)
        if self._lost is not None:
            self._lost.finished(context)
        sizes = {self._rules.hash_tokens, *(group.block_tokens for group in self._rules.groups)}
        ended = ended_copy(context.source, self._block_pool, sizes)
        self._pins.hand_over(context.source, ended)
        self._driver.give(RequestFinished(request.request_id, ended))
        self._dry_watch.look(self.core.counters)

    def begin_planning(self) -> None:
        """Runs before ``Scheduler.schedule``: handles dropped steps, and looks for resets."""
        if self.core.steps.is_planning:
            self._admission.forget_finished()
        self._outcomes.begin_planning()
        if self._shared_epoch is not None:
            self._resets.await_epoch()
        if self.adapters is not None:
            self.adapters.begin_step()

    def end_planning(self) -> None:
        """Records that ``Scheduler.schedule`` has returned, so the step is not a dropped one."""
        self.core.steps.end_planning()

    def step_metadata(self, output: Step) -> StepMetadata:
        """Plans a step's stores, and returns the step's transfers and refreshes for the workers.

        Implements ``build_connector_meta``.
        """
        is_flushing = self._pause is not None and self._pause.keeps_kv
        starts = self._catch_up(output)
        self._stores.plan(output, starts, is_flushing=is_flushing)
        if self._doubtful:
            self._invalidation.drop_doubtful(self._doubtful)
        message, sent = self._message(output, starts, is_flushing=is_flushing)
        self._prefill.planned(self._outcomes.planned(output, message, sent, starts.admitted))
        return message

    def _catch_up(self, output: Step) -> Starts:
        """Tells the core who starts in a step, and what has happened since vLLM decided that.

        That is a reset by another engine, a deadline, or a preemption.
        """
        self._matcher.end_step(self._admission.admitted)
        starts = self._admission.start(has_sync_loads=output.has_sync_kv_loads)
        self._resets.follow_others()
        self._driver.tick()
        for request_id in output.preempted_req_ids or ():
            context = self.core.requests.get(request_id)
            # A reset preempts requests between steps. vLLM may have admitted this one again.
            if context and context.is_admitted and context.source.status.name == "PREEMPTED":
                self._driver.give(Preempted(request_id, context.source.num_tokens))
        return starts

    def _message(
        self, output: Step, starts: Starts, *, is_flushing: bool
    ) -> tuple[StepMetadata, list[TransferLease]]:
        """Returns what the core and retention have decided, and the transfers that go out."""
        core, computes = self.core, bool(output.num_scheduled_tokens)
        message, sent = self._driver.take_metadata(
            computes=computes, starts_requests=starts.any_computes, is_flushing=is_flushing
        )
        if self._explainer is not None:
            self._explainer.refused(message.refused)
        self._link.add_refreshes(message, computes, starts.any_computes)
        if self._disk is not None:
            message.prefill = self._disk.take_prefill_rate()
        message.shuts_down = not core.store_queue.is_limited
        message.reset_job_id = self._resets.last_job_id
        message.was_reset = core.queue.weight_checks.tells_of_reset(message.number)
        message.follows_end = self._follows_end or bool(output.finished_req_ids)
        self._follows_end = message.follows_end and not (computes or message.was_reset)
        message.only_copies = not computes and bool(output.kv_cache_block_copies)
        if self._overlap is not None:
            message.zeroes_blocks = bool(output.new_block_ids_to_zero)
            message.last_pin_id = self._overlap.last_pin_id
            waits = len(message.unread) < len(core.loads)
            self._overlap.end_step(0 if waits else output.total_num_scheduled_tokens)
        if self.adapters is not None:
            self.adapters.end_step(message.number, output.num_scheduled_tokens)
        return message, sent

    def reject_blocks(self, invalid_ids: Set[int]) -> None:
        """Keeps KV that builds on a failed load's blocks out of vLLM's cache and the pool."""
        self._invalidation.reject(invalid_ids)

    def take_adapters(self, output: Step, message: object) -> None:
        """Restarts the requests whose LoRA adapter has changed, as the workers' ``message`` says.

        If the scheduler cannot restart requests, begins a new epoch instead. Call this before vLLM
        takes the step's tokens.
        """
        if self.adapters is None or (number := self._outcomes.number_of(output)) is None:
            return
        reports = message.adapters if isinstance(message, WorkerMetadata) else ()
        if not (outdated := self.adapters.outdated(number, reports)):
            return
        if self._scheduler.can_restart:
            self._invalidation.restart(outdated)
        else:
            self.adapters.give_up(outdated)
            reason = "a LoRA adapter has changed under its requests"
            self._resets.model_changed(ModelChange(self.model_version + 1, True, reason))

    def step_received(self, output: Step) -> None:
        """Records that vLLM's scheduler has a step's result, so the stores of its KV may start.

        Call ``reject_blocks`` first.
        """
        self._outcomes.received(output)

    def take_worker_metadata(self, metadata: WorkerMetadata) -> None:
        """Applies the workers' job results, refresh results, model changes and disk speeds.

        Implements ``update_connector_output``.
        """
        for change in metadata.changes:
            self._resets.model_changed(change)
        for result in metadata.results:
            self._outcomes.mail.note_result(result)
            lease = self.core.leases.get(result.job_id)
            if lease is not None:
                name = "bytes_loaded" if lease.kind is LeaseKind.LOAD else "bytes_stored"
                self._bytes[name] += result.bytes_moved
                if result.seconds and self._overlap is not None:
                    self._overlap.note_result(lease, result)
                if self._explainer is not None:
                    self._explainer.job_reported(result, self._clock())
            self._driver.give(event_of(result))
        if metadata.results:
            self._capacity_misses.transfers_ended()
        for speed in metadata.disks:
            self._link.note_disk(speed.rank, speed.size_ratio)
            self._capacity_misses.note_disk(speed.rank, is_readable=speed.is_readable)
            if self._disk is not None:
                self._disk.note_speed(speed)
        for loss in metadata.losses:
            self._driver.give(self._link.lost(loss))
        for finds in metadata.finds:
            self._link.found(finds)

    @property
    def steps_under_way(self) -> int:
        """How many steps have no result yet, including the step that vLLM is planning."""
        return len(self.core.steps.under_way) + self.core.steps.is_planning

    def store_deferred(self) -> None:
        """Plans all deferred stores and lets all stores run, before the engine shuts down."""
        self.core.store_queue.lift_limit()
        for event in self._lazy.rest() if self._lazy is not None else ():
            self._driver.give(event)

    def has_open_transfers(self) -> bool:
        """Returns whether a transfer is open, or a store is throttled by the pin limit."""
        return bool(self.core.leases or self.core.postponed)

    def needs_steps(self) -> bool:
        """Returns whether vLLM must keep stepping, because transfers or a pause's stores remain.

        Implements ``has_pending_push_work``. vLLM ends no pause while this returns True, so during
        a pause, a stalled transfer makes it False.
        """
        pause = self._pause
        if pause is None or not pause.is_on:
            return self.has_open_transfers()
        # A stalled transfer may never end, and others may wait behind it. Their blocks stay pinned.
        if any(lease.state is LeaseState.STALLED for lease in self.core.leases.values()):
            return False
        return self.has_open_transfers() or (pause.keeps_kv and self._stores.has_more_to_flush)

    def waits_for_blocks(self) -> bool:
        """Returns whether vLLM should wait for a transfer's blocks instead of preempting a request.

        Implements ``has_pending_block_frees``, which vLLM calls if a running request lacks room.
        After True, vLLM would admit new requests, which could take each block that becomes free. So
        the queue closes for this step, as after a preemption. Before it returns False, this method
        plans a store of the last window or state of the request that vLLM will preempt.
        """
        waits = self.may_free_blocks_soon()
        if waits:
            self.core.queue.await_pins()
        else:
            self._stores.store_victim()
        return waits

    def may_free_blocks_soon(self) -> bool:
        """Returns whether some GPU block is in use only by a transfer that has not stalled."""
        return any(
            lease.pins_blocks
            and lease.state is not LeaseState.STALLED
            and self._pins.pins_alone(lease)
            for lease in self.core.leases.values()
        )

    def cache_was_reset(self) -> None:
        """Makes the workers check their weights before the next request starts.

        vLLM has just emptied its own cache, and trainers request that for new weights.
        """
        self.core.queue.weight_checks.note_reset()

    def reset(self) -> bool:
        """Implements ``reset_cache``: hides all KV stored so far from future lookups.

        Returns False if engines share an epoch and umbp could not change it.
        """
        self.core.queue.weight_checks.note_reset()
        # vLLM resets its own cache first. That fails while a request has blocks.
        return self._resets.reset(has_old_kv=self._pins.any_in_use())

    @property
    def cached_tokens(self) -> dict[str, int]:
        """How many prompt tokens were on the GPU, and how many any connector has loaded."""
        return self._capacity_misses.cached_tokens

    def counters(self) -> dict[str, int]:
        lazy = self._lazy.counters if self._lazy is not None else LazyCounters()
        return {
            **(self._lookups.counters() if self._lookups is not None else {}),
            **self.core.counters.as_dict(),
            **self._bytes,
            **self._capacity_misses.counters,
            **attrs.asdict(lazy, recurse=False),
            "events_refused": self._driver.refused_events,
            "overlap_pauses": self._overlap.rate.pauses if self._overlap is not None else 0,
            "tokens_left_on_disk": self._disk.reads.left_tokens if self._disk is not None else 0,
            "lookups_failed": self.lookup_meter.failed,
            "requests_live": len(self.core.requests),
            "leases_open": len(self.core.leases),
            "blocks_pinned": self.core.pinned_blocks,
        }

    def close(self) -> None:
        """Implements ``shutdown``: undoes the patches of vLLM, and closes the clients."""
        self._scheduler.close()
        if isinstance(self._shared_epoch, FollowedEpoch):
            self._shared_epoch.close()
        if self._reuse is not None:
            self._reuse.close()
        if self.adapters is not None:
            self.adapters.close()
        if self._lookups is not None:
            self._lookups.close()
        if self._history is not None:
            self._history.close()
        if self._overlap is not None:
            self._overlap.close()
