# SPDX-License-Identifier: Apache-2.0
"""Looks up the stored KV of requests, and plans a load after vLLM has allocated blocks for it."""

import logging
import sys
from collections.abc import Sequence
from typing import Any

import attrs

from umbp.connector.groups import GroupRules
from umbp.connector.metadata import Overlap, PlanPart, TransferPlan, pack_ids
from umbp.connector.scheduler.block_pool import AdmissionGate, shares_open_load
from umbp.connector.scheduler.driver import CoreDriver
from umbp.connector.scheduler.lookups import OpenLookups
from umbp.connector.scheduler.overlap import OverlapPlanner
from umbp.connector.scheduler.shared_loads import SharedLoads
from umbp.connector.vllm_compat import may_read_external_kv
from umbp.connector.vllm_compat.scheduler import is_isolated
from umbp.errors import UsageError
from umbp.fsm import (
    ComputeAdmitted,
    LeasePart,
    LoadAdmitted,
    LoadRefused,
    LookupAsked,
    LookupSkipped,
    NoHitYet,
    RequestContext,
    RequestState,
)

logger = logging.getLogger(__name__)


@attrs.frozen(kw_only=True)
class AdmissionOptions:
    """The options that decide what happens to a new request. See ``ConnectorOptions``."""

    load_async: bool = True
    lookup_async: bool = False
    store: bool = True
    save_decode_cache: bool = True


@attrs.define(eq=False, slots=False)
class Admission:
    """Handles each waiting request until vLLM starts to compute it."""

    _driver: CoreDriver
    _rules: GroupRules
    _gate: AdmissionGate
    _lookups: OpenLookups | None
    _options: AdmissionOptions
    _overlap: OverlapPlanner | None = None
    # The pinned load in umbp's last answer to vLLM. If vLLM admits the request, it does so at once.
    _promise: Overlap | None = attrs.field(default=None, init=False)
    # Requests that vLLM did not admit after a promise, and how many blocks were free then.
    _passed_over: dict[str, int] = attrs.field(factory=dict, init=False)
    # Whether vLLM has admitted a request to the step that it is planning.
    starts_requests: bool = attrs.field(default=False, init=False)
    _has_polled: bool = attrs.field(default=False, init=False)
    # How long the current step has waited for answers.
    _waited_s: float = attrs.field(default=0.0, init=False)
    # Requests that start to compute in the step that vLLM is planning, and whether each had KV.
    _starting: list[tuple[RequestContext, bool]] = attrs.field(factory=list, init=False)
    put_off: int = attrs.field(default=0, init=False)
    lookups_put_off: int = attrs.field(default=0, init=False)

    def __attrs_post_init__(self) -> None:
        self.shared = SharedLoads(self._rules)

    def matched_tokens(self, request: Any, local_tokens: int) -> tuple[int | None, bool]:
        """Implements ``get_num_new_matched_tokens``."""
        core, self._promise = self._driver.core, None
        if core.sync_loads and shares_open_load(core, request, local_tokens):
            # If that load fails, vLLM lets one request compute the blocks again. Other requests
            # would read the blocks too early. So this request waits for the next step.
            return None, False
        self._gate.cancel(request.request_id)
        found = self._hit_tokens(request, local_tokens)
        if found is NoHitYet.WAIT:
            return None, False
        if (
            self.shared.loads
            and isinstance(found, int)
            and self.shared.must_wait(core.requests[request.request_id], local_tokens, found)
        ):
            return None, False
        if self._gate.reserved_blocks and self._gate.must_wait(request):
            self.put_off += 1
            return None, False
        if (context := core.requests.get(request.request_id)) is not None:
            context.load_begin_tokens = local_tokens
        if not isinstance(found, int) or not found:
            return 0, False
        return found, self._options.load_async

    def promise(self, request_id: str) -> bool:
        """Returns whether the hit that was just found is pinned, and loads inside this step."""
        if self._overlap is None or not self._overlap.is_active:
            return False
        free_blocks = self._gate.free_blocks
        if free_blocks <= self._passed_over.get(request_id, -1):
            return False  # Otherwise, a request that waits for blocks would pin in every step.
        self._passed_over[request_id] = free_blocks
        context = self._driver.core.requests[request_id]
        if context.source.lora_request is not None:
            return False  # A worker notices a changed adapter only during the step.
        parts = [
            LeasePart(part.group_index, part.hashes, range(len(part.hashes)))
            for part in context.hit.objects(context.load_begin_tokens)
        ]
        new_tokens = context.source.num_tokens - context.hit_end_tokens
        self._promise = self._overlap.in_step(parts, context.epoch, new_tokens)
        return self._promise is not None

    def forget(self, request_id: str) -> None:
        """Drops what is known about a request that no longer waits."""
        self._gate.cancel(request_id)
        self._passed_over.pop(request_id, None)
        self.shared.forget(request_id)

    def may_load(self, request: Any) -> bool:
        """Implements ``may_load_async``: returns whether umbp might find KV for this request.

        If vLLM limits the number of loads, such requests wait in a separate queue.
        """
        return (
            self._options.load_async
            and self._lookups is not None
            and request.num_tokens > self._rules.hash_tokens
            and self._driver.core.may_lookup(request.request_id)
            and may_read_external_kv(request)
        )

    def admit(self, request: Any, table: Sequence[Sequence[int]], external: int) -> None:
        """Plans to load ``external`` tokens, if any. Implements ``update_state_after_alloc``."""
        request_id = request.request_id
        context = self._driver.core.requests.get(request_id)
        promise, self._promise = self._promise, None
        self.forget(request_id)
        self.starts_requests |= not external or promise is not None
        if external == 0:
            if context is not None:
                self._starting.append((context, bool(request.num_computed_tokens)))
            return
        if context is None:
            return
        begin, hit = context.load_begin_tokens, context.hit
        end = begin + external
        found = 0 if hit is None else hit.end_tokens
        parts = self._rules.load_parts(hit, request_id, table, begin) if found == end else None
        if found != end:
            logger.error(
                "%s: vLLM gave blocks for %d tokens, but the lookup found %d",
                context.identity,
                end,
                found,
            )
        synchronous = not self._options.load_async
        if parts is None or not self._driver.give(
            LoadAdmitted(request_id, begin, end, parts, synchronous)
        ):
            if promise is not None:
                raise UsageError(
                    f"{context.identity}: vLLM changed a load that its step will read, so the "
                    "engine stops; set option load_overlap to false, and report this"
                )
            self._refuse(context, table)
        elif not synchronous:
            self._follow_load(context, promise)
        if not synchronous and promise is None:
            self._gate.reserve(request, table)

    def _follow_load(self, context: RequestContext, promise: Overlap | None) -> None:
        assert context.load_job_id is not None
        lease = self._driver.core.leases[context.load_job_id]
        if promise is None:
            self.shared.loads.append(lease)
        else:
            self._driver.promise(lease)
            self._starting.append((context, False))
        if self._overlap is not None:
            self._overlap.follow(lease, context.source.num_tokens - lease.end_tokens, promise)

    def start(self, *, has_sync_loads: bool) -> bool:
        """Tells the core which requests start to compute in this step.

        Returns whether another connector loads KV for one of them inside the step.
        ``admit`` cannot do this, because vLLM sets ``num_computed_tokens`` only after ``admit``.
        """
        self._has_polled, self._waited_s = False, 0.0
        self.starts_requests, self._promise = False, None
        if self.shared.loads:
            self.shared.prune()
        starting, self._starting = self._starting, []
        is_foreign = False
        for context, had_kv in starting:
            request = context.source
            if request.status.name == "WAITING_FOR_REMOTE_KVS":
                continue  # vLLM admits it again when another connector's load has ended.
            computed, unstored, store_end = request.num_computed_tokens, 0, 0
            if context.is_admitted:
                unstored, store_end = computed, self._store_end(request)
            elif had_kv or has_sync_loads:
                unstored = max(0, computed - context.load_begin_tokens)
                is_foreign |= bool(unstored) and not had_kv
            self._driver.give(ComputeAdmitted(context.request_id, computed, unstored, store_end))
        return is_foreign

    def _hit_tokens(self, request: Any, local_tokens: int) -> int | NoHitYet:
        """Returns how many tokens umbp can load. Starts a lookup if there was none yet."""
        driver, request_id = self._driver, request.request_id
        found = driver.core.hit_tokens(request_id, local_tokens, driver.clock())
        if found is NoHitYet.ASK:
            if not self._ask(request, local_tokens):
                return NoHitYet.WAIT
            found = driver.core.hit_tokens(request_id, local_tokens, driver.clock())
        if self._options.lookup_async:
            if found is not NoHitYet.WAIT or self._has_polled:
                return found
            self._take_answers(0.0)
            found = driver.core.hit_tokens(request_id, local_tokens, driver.clock())
            # A backend in this process answers at once, so the next request polls, too. After a
            # poll without an answer, all others wait for the next step. Otherwise, a thousand
            # waiting requests would poll a thousand times.
            self._has_polled = found is NoHitYet.WAIT
            return found
        while found is NoHitYet.WAIT:
            now_s = driver.clock()
            left_s = driver.core.requests[request_id].deadline_s - now_s
            # All requests of a step share one limit, because running requests wait as well.
            left_in_step_s = driver.core.limits.lookup_timeout_s - self._waited_s
            if left_s <= 0:
                driver.tick()
            elif left_in_step_s <= 0:
                return found
            else:
                self._take_answers(min(left_s, left_in_step_s))
                self._waited_s += driver.clock() - now_s
            found = driver.core.hit_tokens(request_id, local_tokens, driver.clock())
        return found

    def _ask(self, request: Any, local_tokens: int) -> bool:
        """Starts a lookup if a hit is possible. Returns False if too many lookups are open."""
        lookups, unit = self._lookups, self._rules.hash_tokens
        # vLLM always computes the last token, because it needs the logits.
        limit = min(request.num_tokens - 1, len(request.block_hashes) * unit)
        if request.kv_transfer_params:
            limit = min(limit, local_tokens + _token_limit(request, "max_load_tokens"))
        store_end = self._store_end(request)
        useful = (
            lookups is not None
            and self._driver.core.may_lookup(request.request_id)
            and limit - limit % unit > local_tokens
            and may_read_external_kv(request)
        )
        if useful and lookups is not None and lookups.are_many:
            self.lookups_put_off += 1
            return False
        kind = LookupAsked if useful else LookupSkipped
        self._driver.give(kind(request.request_id, request, local_tokens, limit, store_end))
        return True

    def _store_end(self, request: Any) -> int:
        if not self._options.store or is_isolated(request):
            return 0
        end: int = request.num_prompt_tokens
        if self._options.save_decode_cache:
            end += request.max_tokens
        if request.kv_transfer_params:
            end = min(end, _token_limit(request, "max_offload_tokens"))
        return end

    def _take_answers(self, wait_s: float) -> None:
        if self._lookups is not None:
            for event in self._lookups.answers(wait_s):
                self._driver.give(event)

    def _refuse(self, context: RequestContext, table: Sequence[Sequence[int]]) -> None:
        """Tells vLLM that a load has failed, so that vLLM computes the KV instead."""
        parts = []
        for group in self._rules.groups:
            # Leave out the blocks of vLLM's own hit, because other requests may share them.
            ids = table[group.index][context.load_begin_tokens // group.block_tokens :]
            parts.append(PlanPart(group.index, 0, b"", pack_ids(ids)))
        # The epoch does not matter, because the load reads nothing.
        plan = TransferPlan(
            self._driver.core.next_id(), context.request_id, 0, parts, not self._options.load_async
        )
        self._driver.refused_loads.append(plan)
        self._driver.refused_events += 1
        if context.state is RequestState.ANSWERED:
            self._driver.give(LoadRefused(context.request_id))


def _token_limit(request: Any, name: str) -> int:
    """Returns the limit ``name`` from ``kv_transfer_params``, or a very large number by default."""
    limit = request.kv_transfer_params.get(name)
    if type(limit) is int and limit >= 0:
        return limit
    if limit is not None:
        logger.warning(
            "%s is %r in the kv_transfer_params of request %s and is ignored; set it to a number "
            "of tokens, 0 or more",
            name,
            limit,
            request.request_id,
        )
    return sys.maxsize
