# SPDX-License-Identifier: Apache-2.0
"""Reaches vLLM's scheduler where the connector interface has no hook."""

import contextlib
import copy
import functools
import itertools
import secrets
import time
import weakref
from collections import Counter
from collections.abc import Callable, Iterable, Sequence, Set
from types import SimpleNamespace
from typing import Any, Final, Protocol, TypeAlias

from umbp.connector.advice import Launch, log_advice
from umbp.connector.vllm_compat.batch import VllmBatch
from umbp.connector.vllm_compat.engine import has_failed_load, heeds_connectors
from umbp.connector.vllm_compat.listed import has_other_connector
from umbp.connector.vllm_compat.local_hits import LocalHits
from umbp.connector.vllm_compat.patching import (
    calling_object,
    calling_owner,
    intercept,
    intercept_class,
)
from umbp.connector.vllm_compat.running import calling_executor
from umbp.connector.vllm_compat.window import window_over_both_queues

_ISOLATED: Final = f":umbp-isolated-{secrets.token_hex(8)}"
"""The end of the salt of an isolated request. It is random, because clients choose salts."""


class PinOwner(Protocol):
    """A connector that keeps blocks from being free."""

    def pinned_block_ids(self) -> Iterable[int]:
        """Yields a block once for each reference that the connector has."""

    def loading_request_ids(self) -> Iterable[str]:
        """Yields the requests that have blocks for a load, also those that have ended."""

    def cache_emptied(self) -> None:
        """Tells the connector that vLLM's prefix cache has been emptied."""


class _AnyScheduler:
    """What umbp can do under a scheduler of any class. ``manager`` is its ``KVCacheManager``."""

    def __init__(self, scheduler: Any, manager: Any) -> None:
        self._scheduler, self._manager = scheduler, manager
        self._stop: contextlib.ExitStack | None = None
        self._hidden_failures: list[Any] = []
        self._loaded_again: weakref.WeakSet[Any] = weakref.WeakSet()
        self._patches = contextlib.ExitStack()

    def close(self) -> None:
        self._patches.close()

    def limit_gpu_hits(
        self, end_tokens: Callable[[Any], int], fatal_tokens: Callable[[Any], int | None]
    ) -> None:
        """Ends vLLM's own hit at a request's ``end_tokens``, and never at ``fatal_tokens``."""

        def search(plain: Callable[..., Any], /, request: Any, *args: Any, **kwargs: Any) -> Any:
            found = plain(_shortened(request, end_tokens(request)), *args, **kwargs)
            if found[1] and found[1] == fatal_tokens(request):
                found = plain(_shortened(request, found[1] - 1), *args, **kwargs)
            return found

        for name in ("get_computed_blocks", "get_computed_blocks_for_connector"):
            self._patches.enter_context(intercept(self._manager, name, search))

    def extend_window(self) -> contextlib.AbstractContextManager[None]:
        """Returns a context in which the admission window also sorts the requests that may load."""
        return window_over_both_queues(self._scheduler)

    def stop_admitting(self) -> bool:
        """Makes vLLM find no room for waiting requests, for the rest of its step. Returns True.

        A connector's own way to make a request wait lets vLLM go on through the whole queue.
        """
        if self._stop is None:
            self._stop = contextlib.ExitStack()
            self._stop.enter_context(intercept(self._manager, "allocate_slots", _no_room))
        return True

    def pass_over(self, request: Any) -> bool:
        """Returns whether vLLM will go on to the next request if a connector returns None.

        It first hides a failed load of this request, so that vLLM will: the blocks that the request
        waits for may belong to a loaded request behind it.
        """
        self._hide_failure(request)
        return heeds_connectors(request)

    def allow_load(self, request: Any) -> None:
        """Lets vLLM take matched tokens after another connector's failed load, once per request.

        That connector may win again, and it must not fail for ever.
        """
        if has_failed_load(request) and request not in self._loaded_again:
            self._hide_failure(request)

    def _hide_failure(self, request: Any) -> None:
        """Clears a request's ``has_failed_kv_load`` until ``resume_admitting``.

        Since 0.36, vLLM ignores a connector's matched tokens for a request whose load has failed.
        """
        if has_failed_load(request):
            self._hidden_failures.append(request)
            request.has_failed_kv_load = False

    def resume_admitting(self) -> None:
        """Undoes ``stop_admitting``, and restores the flags that ``_hide_failure`` has cleared."""
        while self._hidden_failures:
            request = self._hidden_failures.pop()
            request.has_failed_kv_load = True
            if request.num_computed_tokens:
                self._loaded_again.add(request)
        if self._stop is not None:
            self._stop.close()
            self._stop = None

    def free_copied(self) -> None:
        """Frees the blocks that vLLM holds for its copies. No step may use the GPU now.

        vLLM holds them until a step has computed. If it has preempted all requests in the step of
        the copies, the next one may need these very blocks.
        """
        scheduler = self._scheduler
        # A foreign scheduler has this fault only if it is a copy of vLLM's.
        if hasattr(scheduler, "_drain_deferred_frees") and scheduler.deferred_frees:
            scheduler.sched_step_seq += 1
            scheduler.processed_step_seq += 1
            scheduler._drain_deferred_frees()


class ForeignScheduler(_AnyScheduler):
    """A scheduler that is not derived from vLLM's. umbp can neither see into it nor repair it.

    Its batch has no sequence slots, and the other actions of ``VllmScheduler`` do nothing and
    return None.
    """

    can_evict = can_restart = sees_queue = False
    keeps_old_kv = True
    batch = VllmBatch(
        SimpleNamespace(running=(), max_num_active_reqs=0, lora_config=None, policy=None)
    )

    def __init__(
        self, scheduler: Any = None, manager: Any = None, *, may_transfer: bool = True
    ) -> None:
        super().__init__(scheduler, manager)
        self.may_transfer = may_transfer

    @classmethod
    def calling(cls, manager: Any, vllm_config: Any) -> "ForeignScheduler":
        """Returns the scheduler that is binding its connector.

        Its ``may_transfer`` is False with fault tolerance or another connector. A failed step or
        load would leave wrong KV and reserved blocks that umbp cannot drop here. A load would build
        on that KV, and a store would spread it.
        """
        scheduler = calling_owner("update_from_output")
        launch = Launch(
            has_foreign_scheduler=True,
            has_fault_tolerance=vllm_config.parallel_config.enable_fault_tolerance,
            has_other_connector=has_other_connector(vllm_config),
        )
        if calling_executor() is not None:
            log_advice(launch)
        is_alone = not launch.has_other_connector
        if launch.has_fault_tolerance and is_alone and hasattr(scheduler, "defer_block_free"):
            # vLLM frees blocks late only for loads, and would wait for ever for a dropped step.
            scheduler.defer_block_free = False
        return cls(scheduler, manager, may_transfer=is_alone and not launch.has_fault_tolerance)

    def _nothing(self, *_: object) -> Any:
        return None

    local_hits = drop_reservation = reset_despite_pins = _nothing
    start_over = restart = hide_old_kv = evict = cache_again = isolate = _nothing
    on_fault = recover = count_for_capacity = _nothing


class VllmScheduler(_AnyScheduler):
    """Resets, restarts and evicts in vLLM's scheduler, for all connectors of umbp in one engine."""

    can_evict = can_restart = sees_queue = may_transfer = True

    def __init__(self, scheduler: Any) -> None:
        super().__init__(scheduler, scheduler.kv_cache_manager)
        self.batch = VllmBatch(scheduler)
        self._pin_owners: list[PinOwner] = []
        # The true count of preemptions of each request that ``restart`` has hidden it for.
        self._restarted: dict[Any, int] = {}
        self._fault_listeners: list[Callable[[], None]] = []

    @classmethod
    def calling(cls, manager: Any, vllm_config: Any) -> "Scheduler":
        """Returns the scheduler that is binding its connector, which may be a foreign one."""
        scheduler = calling_object("vllm.v1.core.sched.scheduler", "Scheduler")
        if scheduler is None:
            return ForeignScheduler.calling(manager, vllm_config)
        return cls._known(scheduler) or cls(scheduler)

    @classmethod
    def _known(cls, scheduler: Any) -> "VllmScheduler | None":
        around = getattr(scheduler.reset_prefix_cache, "func", None)
        known = getattr(around, "__self__", None)
        return known if isinstance(known, cls) else None

    def local_hits(self, connector: object, full_groups: Set[int]) -> LocalHits | None:
        """Returns the means to lengthen vLLM's own hits, or None if ``connector`` may not."""
        return LocalHits.of(self._scheduler, connector, full_groups)

    # ------------------------------------------------------------ the queue

    def resume_admitting(self) -> None:
        super().resume_admitting()
        if self._restarted:
            for request in [one for one in self._restarted if one.status.name != "PREEMPTED"]:
                request.num_preemptions = self._restarted.pop(request)

    def count_for_capacity(self, requests: Iterable[Any]) -> None:
        """Makes vLLM count requests that umbp has passed over as waiting for capacity again.

        vLLM calls them deferred until they start, so an autoscaler would overlook the queue.
        """
        scheduler = self._scheduler
        if deferred := scheduler.deferred_waiting.intersection(requests):
            scheduler.deferred_waiting -= deferred
            scheduler.prefill_capacity_bound = True

    def drop_reservation(self, request: Any) -> None:
        """Makes vLLM reserve no more blocks for a request that has lost those of its load.

        Otherwise, a second load must fit beside the request's own reserve, and may wait for ever.
        """
        self._scheduler._inflight_prefills.discard(request)
        if hasattr(self._scheduler, "_unreserve_parked"):  # Since vLLM 0.34.
            self._scheduler._unreserve_parked(request)

    # ------------------------------------------------------------ resets

    def reset_despite_pins(self, owner: PinOwner) -> None:
        """Lets vLLM reset its prefix cache while ``owner`` has blocks.

        vLLM refuses a reset while any block is in use, and before it calls a connector. But only a
        request can put a block into the cache again. Other blocks just lose their hashes.
        """
        if not self._pin_owners:
            patch = intercept(self._scheduler, "reset_prefix_cache", self._reset)
            self._patches.enter_context(patch)
        self._pin_owners.append(owner)

    def close(self) -> None:
        self._pin_owners.clear()
        super().close()

    def _reset(
        self, reset: Any, /, reset_running_requests: bool = False, *args: Any, **kwargs: Any
    ) -> Any:
        loading = self._loading()
        if reset_running_requests:
            for request in loading:
                self.start_over(request)
        count = functools.partial(self._count_free, loading)
        with intercept(self._manager.block_pool, "get_num_free_blocks", count):
            is_done = reset(reset_running_requests, *args, **kwargs)
        for owner in self._pin_owners if is_done else ():
            owner.cache_emptied()
        return is_done

    def _loading(self) -> list[Any]:
        known = self._scheduler.requests
        ids = {one for owner in self._pin_owners for one in owner.loading_request_ids()}
        return [known[one] for one in ids if one in known]

    def start_over(self, request: Any) -> None:
        """Makes vLLM drop a waiting request's blocks when its load ends, as after a failure."""
        from vllm.v1.request import RequestStatus

        is_waiting = request.status != RequestStatus.RUNNING and not request.is_finished()
        if not is_waiting or request.status == RequestStatus.WAITING_FOR_STREAMING_REQ:
            return
        if request.num_computed_tokens:
            if request.status != RequestStatus.WAITING_FOR_REMOTE_KVS:
                request.status = RequestStatus.WAITING_FOR_REMOTE_KVS
                self._scheduler.finished_recving_kv_req_ids.add(request.request_id)
            request.num_computed_tokens = 0
            self._scheduler.failed_recving_kv_req_ids.add(request.request_id)

    def restart(self, requests: Sequence[Any]) -> None:
        """Makes requests give up their blocks, and the tokens of all their steps under way.

        Call this before vLLM takes the result of a step.
        """
        scheduler, wanted = self._scheduler, set(requests)
        running = [one for one in scheduler.running if one in wanted]
        for request in wanted.difference(running):
            request.drop_stale_output = True
            self.start_over(request)
        for request in reversed(running):  # Each goes to the front of the queue.
            scheduler.running.remove(request)
            scheduler._preempt_request(request, time.monotonic(), drop_stale_output=True)
            # Before 0.34, vLLM takes a request of the last step to have stayed in the batch.
            getattr(scheduler, "prev_step_scheduled_req_ids", set()).discard(request.request_id)
            if request.prefill_stats is not None:
                # vLLM counts cached tokens only before a preemption, and those were of no use.
                self._restarted[request], request.num_preemptions = request.num_preemptions, 0

    def _count_free(self, loading: Iterable[Any], count_free: Callable[[], int]) -> int:
        """Counts the blocks that would be free without umbp."""
        references = Counter(one for owner in self._pin_owners for one in owner.pinned_block_ids())
        # vLLM frees blocks late only if it has a connector.
        for _, blocks in self._scheduler.deferred_frees:
            references.update(block.block_id for block in blocks)
        for request in loading:
            if request.is_finished() or not request.num_computed_tokens:
                for ids in self._manager.get_block_ids(request.request_id):
                    references.update(ids)
        blocks = self._manager.block_pool.blocks
        return count_free() + sum(
            bool(blocks[one].ref_cnt == count) and not blocks[one].is_null
            for one, count in references.items()
        )

    @property
    def keeps_old_kv(self) -> bool:
        """Whether ``hide_old_kv`` can fail."""
        # vLLM keeps auxiliary outputs under the hashes that a request has had so far.
        return getattr(self._scheduler, "aux_output_connector", None) is not None

    def hide_old_kv(self) -> bool:
        """Keeps all KV that vLLM has now from later requests. Returns False if that cannot be."""
        if not self._isolate_started():
            return False
        self._evict_all()
        return True

    def _isolate_started(self) -> bool:
        started = [one for one in self._scheduler.requests.values() if one.num_computed_tokens]
        return all(map(self.isolate, started))

    def _evict_all(self) -> None:
        pool = self._manager.block_pool
        pool.evict_blocks({one.block_id for one in pool.blocks if one.block_hash is not None})

    def evict(self, block_hashes: Iterable[bytes]) -> None:
        """Removes the blocks with these hashes from vLLM's cache, in all groups."""
        groups = range(self._manager.num_kv_cache_groups)
        evict_hashes(self._manager.block_pool, block_hashes, groups)

    def cache_again(self, request_id: str, first: int) -> bool:
        """Lets vLLM cache a request's blocks from ``first`` on once more. Returns True."""
        # Only models with one KV cache group repeat a step.
        counts = self._manager.coordinator.single_type_managers[0].num_cached_block
        if counts.get(request_id, 0) > first:
            counts[request_id] = first
        return True

    def isolate(self, request: Any) -> bool:
        """Gives a request its own cache salt, so that no other one finds its further blocks.

        Returns False, and does nothing, if vLLM keeps auxiliary outputs.
        """
        if self.keeps_old_kv:
            return False
        give_own_salt(request)
        return True

    # ------------------------------------------------------------ failed steps

    def on_fault(self, listener: Callable[[], None]) -> None:
        """Calls ``listener`` when vLLM gives up all steps under way, before it plans another."""
        self._fault_listeners.append(listener)
        _follow_faults()

    def recover(self, steps_under_way: int) -> None:
        """Discards all KV that vLLM has after dropped steps, and makes loading requests restart.

        It also frees the blocks that waited for a dropped step. ``steps_under_way`` counts the
        steps that compute and may still return.

        vLLM evicts only what running requests were to compute. That leaves the blocks of a load
        inside such a step, those of aborted requests, and those of waiting requests.
        """
        for request in self._loading():
            self.start_over(request)
        self._isolate_started()
        self._evict_all()
        for owner in self._pin_owners:
            owner.cache_emptied()
        scheduler = self._scheduler
        if scheduler.defer_block_free:
            # With a connector, vLLM frees a block only when it has received its last step.
            scheduler.processed_step_seq = scheduler.sched_step_seq - steps_under_way
            scheduler._drain_deferred_frees()


Scheduler: TypeAlias = VllmScheduler | ForeignScheduler


@functools.cache
def _follow_faults() -> None:
    """Makes vLLM's recovery from a failed step call the listeners of ``on_fault``, for good."""
    from vllm.v1.fault_tolerance.engine_core_sentinel import EngineCoreSentinel

    def on_fault(recover: Any, sentinel: Any, /, *args: Any, **kwargs: Any) -> Any:
        try:
            return recover(sentinel, *args, **kwargs)
        finally:
            known = VllmScheduler._known(sentinel.engine.scheduler)
            for listener in known._fault_listeners if known is not None else ():
                listener()

    intercept_class(EngineCoreSentinel, "on_fault", on_fault)


def _no_room(allocate: Callable[..., Any], /, request: Any, *args: Any, **kwargs: Any) -> Any:
    # A ``--scheduler-cls`` may admit first. It would preempt a running request that gets no room.
    is_running = request.status.name == "RUNNING"
    return allocate(request, *args, **kwargs) if is_running else None


def _shortened(request: Any, hit_tokens: int) -> Any:
    """Returns a request for a search whose hit has at most ``hit_tokens``."""
    if hit_tokens >= request.num_tokens - 1:
        return request
    short = copy.copy(request)
    if hasattr(request, "prefix_cache_hit_limit"):
        # These releases ask for the true length, because a drafter reads only the last window.
        short.prefix_cache_hit_limit = request.get_max_cache_hit_length(hit_tokens)
    else:
        short._all_token_ids = range(hit_tokens + 1)  # vLLM leaves out the last token.
    return short


def evict_hashes(pool: Any, block_hashes: Iterable[bytes], groups: Iterable[int]) -> None:
    """Removes the blocks with these hashes in these groups from vLLM's ``BlockPool``."""
    for block_hash, group in itertools.product(block_hashes, groups):
        # Several blocks may have the same hash.
        while found := pool.get_cached_block(block_hash, [group]):
            pool.evict_blocks({block.block_id for block in found})


def give_own_salt(request: Any) -> None:
    """Adds a secret to a request's cache salt, so that it shares no block hash with another one."""
    if not is_isolated(request):
        request.cache_salt = f"{request.cache_salt or ''}{secrets.token_hex(16)}{_ISOLATED}"
        request.block_hashes.clear()
        request.update_block_hashes()


def is_isolated(request: Any) -> bool:
    """Returns whether ``give_own_salt`` has cut a request off from all others."""
    salt: str | None = getattr(request, "cache_salt", None)
    return salt is not None and salt.endswith(_ISOLATED)
