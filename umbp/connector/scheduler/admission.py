# SPDX-License-Identifier: Apache-2.0
"""Puts vLLM's questions about waiting requests to the core, and gives its answers to vLLM."""

import logging

import attrs

from umbp.connector.groups import GroupRules
from umbp.connector.identity.adapters import AdapterHashes
from umbp.connector.metadata import PlanPart, TransferPlan, pack_ids
from umbp.connector.scheduler import facts
from umbp.connector.scheduler.driver import CoreDriver
from umbp.connector.scheduler.lazy import LazyStores
from umbp.connector.scheduler.lookups import OpenLookups
from umbp.connector.scheduler.overlap import OverlapPlanner
from umbp.connector.scheduler.places import batch_share
from umbp.connector.scheduler.reuse import Reuse
from umbp.connector.scheduler.views import BlockPool, BlockTable, Request
from umbp.connector.vllm_compat import may_read_external_kv
from umbp.connector.vllm_compat.scheduler import VllmScheduler, is_isolated
from umbp.errors import UsageError
from umbp.fsm import (
    AdmissionAsked,
    BlocksGranted,
    ComputeAdmitted,
    Delay,
    Load,
    LoadAdmitted,
    LoadMode,
    LoadRefused,
    LookupAsked,
    LookupSkipped,
    NoHitYet,
    OtherLoadAdmitted,
    RequestContext,
    RequestState,
    Wait,
)
from umbp.fsm.admission import may_pin, standing_offer
from umbp.fsm.request import BatchShare
from umbp.fsm.waits import is_overdue, wait_of

logger = logging.getLogger(__name__)


@attrs.frozen(kw_only=True)
class AdmissionOptions:
    """The options that decide what happens to a new request. See ``ConnectorOptions``."""

    load_async: bool = True
    lookup_async: bool = False
    store: bool = True
    save_decode_cache: bool = True


@attrs.define(eq=False, slots=False, kw_only=True)
class Admission:
    """Follows vLLM through its queue. It keeps only facts about the step that vLLM is planning."""

    _driver: CoreDriver
    _rules: GroupRules
    _pool: BlockPool
    _lookups: OpenLookups | None
    _options: AdmissionOptions
    _overlap: OverlapPlanner | None
    _lazy: LazyStores | None
    _adapters: AdapterHashes | None
    _scheduler: VllmScheduler | None
    _reuse: Reuse | None
    # The requests that have got blocks to compute, and whether each had KV before.
    starting: list[tuple[RequestContext, bool]] = attrs.field(factory=list, init=False)
    # The request that no later one may pass.
    _first: RequestContext | None = attrs.field(default=None, init=False)
    _first_wait: Wait | None = attrs.field(default=None, init=False)
    # No request may start in this step.
    is_closed: bool = attrs.field(default=False, init=False)
    # The requests that umbp has made wait in the last step, and in this one.
    delayed: set[RequestContext] = attrs.field(factory=set, init=False)
    _delaying: set[RequestContext] = attrs.field(factory=set, init=False)
    _skipped: int = attrs.field(default=0, init=False)
    _has_polled: bool = attrs.field(default=False, init=False)
    # How long the step has waited for answers.
    _waited_s: float = attrs.field(default=0.0, init=False)

    def matched_tokens(
        self, context: RequestContext, request: Request, local_tokens: int
    ) -> tuple[int | None, bool]:
        """Implements ``get_num_new_matched_tokens``."""
        driver, lazy = self._driver, self._lazy
        if self.starting and _is_loading(self.starting[-1][0].source):
            # It counts against the batch from now on, and not only from the end of the step.
            driver.give(OtherLoadAdmitted(self.starting.pop()[0].request_id))
        free = self._pool.get_num_free_blocks()
        if (
            self._first is None
            and not self.is_closed
            and (lazy is None or not lazy.has_notes)
            and (self._reuse is None or not self._reuse.concerns(context))
        ):
            tokens = standing_offer(driver.core, context, local_tokens, free, driver.clock())
            if tokens is not None:
                return tokens, tokens > 0 and self._options.load_async
        question_id = context.question_id
        asked = self._gather(context, request, local_tokens, free)
        verdict = driver.ask(asked)
        if isinstance(verdict, Load):
            return verdict.tokens, verdict.mode is LoadMode.BETWEEN_STEPS
        if not isinstance(verdict, Delay):
            return 0, False
        self._delaying.add(context)
        self._skipped += context.question_id in (None, question_id)
        if not verdict.may_pass and self._first is None:
            self._first, self._first_wait = context, verdict.wait
        if verdict.wait is Wait.STORE and lazy is not None:
            lazy.want(asked.unstored_depth)
        # vLLM ignores None for a request that takes no KV from connectors.
        if self._scheduler is not None and (verdict.stops or not may_read_external_kv(request)):
            self._scheduler.stop_admitting()
            return 0, False
        return None, False

    def _gather(
        self, context: RequestContext, request: Request, local_tokens: int, free_blocks: int
    ) -> AdmissionAsked:
        """Collects the facts about a request. It leaves out costly ones that cannot matter."""
        core, rules = self._driver.core, self._rules
        is_behind = self.is_closed or self._first not in (None, context)
        lacks_adapter = context.adapter is not None and not self._has_adapter(context)
        hits_load = bool(core.loads) and facts.hits_open_load(core, rules, request, local_tokens)
        looks_ahead = is_behind and self._first_wait is Wait.LOOKUP_AGAIN and not self.is_closed
        is_ready = (looks_ahead or not is_behind) and not (lacks_adapter or hits_load)
        found = self._hit_tokens(context, request, local_tokens) if is_ready else None
        hit = found if isinstance(found, int) and not is_behind else None
        whole_tokens = local_tokens
        if hit and self._reuse is not None:
            local_tokens, hit = self._share_hit(self._reuse, context, local_tokens, hit)
        needed, lapsed, batch = 0, 0, None
        if hit is not None and (core.reserved_blocks or context.is_parked):
            needed = facts.missing_blocks(rules, request)
            if local_tokens and needed + core.reserved_blocks > free_blocks:
                needed = facts.needed_blocks(rules, self._pool, request, local_tokens, whole_tokens)
        if hit is not None and (core.parked_loads or core.other_loads):
            lapsed, batch = self._survey_parked(context, hit)
        reuses = self._reuse is not None
        shared = facts.shared_load(core, rules, context, local_tokens, reuses=reuses) if hit else 0
        asked = AdmissionAsked(
            request.request_id,
            local_tokens,
            free_blocks=free_blocks,
            needed_blocks=needed,
            skipped=self._skipped,
            is_behind=is_behind,
            lacks_adapter=lacks_adapter,
            hits_open_load=hits_load,
            shared_job_id=shared,
            joined_is_gone=bool(shared) and facts.is_gone(context.joined),
            is_synchronous=not self._options.load_async,
            is_behind_lookup=looks_ahead,
            lapsed_blocks=lapsed,
            batch=batch,
        )
        lazy = self._lazy if self._lazy is not None and self._lazy.has_notes else None
        overlap = self._overlap if hit and may_pin(context, asked.free_blocks) else None
        if hit is None or not (lazy or overlap) or wait_of(core, context, asked, hit):
            return asked
        if lazy and (depth := lazy.unstored_depth(request, local_tokens, hit)):
            return attrs.evolve(asked, unstored_depth=depth)
        if overlap and overlap.hides_in_step(core, context, local_tokens):
            return attrs.evolve(asked, hides_in_step=True)
        return asked

    def _share_hit(
        self, reuse: Reuse, context: RequestContext, local_tokens: int, hit: int
    ) -> tuple[int, int | None]:
        """Returns the tokens of a hit that come from the GPU, and those that need a load."""
        request = context.source
        if reuse.is_outdated(context, local_tokens):
            if not self._ask(request, local_tokens, is_repeated=True):
                end = self._store_end(request)
                self._driver.give(LookupSkipped(context.request_id, request, local_tokens, 0, end))
            found = self._hit_tokens(context, request, local_tokens)
            if not isinstance(found, int) or not found:
                return local_tokens, None if found else 0
            hit = found
        begin = reuse.begin_tokens(context, local_tokens)
        return begin, local_tokens + hit - begin

    def _survey_parked(self, context: RequestContext, hit: int) -> tuple[int, BatchShare | None]:
        """Returns the facts ``lapsed_blocks`` and ``batch``."""
        core, scheduler = self._driver.core, self._scheduler
        if scheduler is None:
            return 0, None
        # If umbp does not park this request, the other connector may, by its own limits.
        counts_others = hit > 0 and self._options.load_async
        lapsed, loading = 0, []
        for one in (*(load.request for load in core.parked_loads.values()), *core.other_loads):
            if one is None or one is context:
                continue
            if one.source.num_computed_tokens:
                if counts_others or one.load is not None:
                    loading.append(one.source)
            elif not _is_loading(one.source):
                # Its load has failed, and vLLM has passed over it, for example for its adapter.
                # It may be behind this request now, so to wait for it could hang the engine.
                lapsed += one.reserved_blocks
                scheduler.drop_reservation(one.source)
        return lapsed, batch_share(scheduler.batch, context.source, loading) if loading else None

    def _has_adapter(self, context: RequestContext) -> bool:
        assert self._adapters is not None
        gives_up = is_overdue(context, Wait.ADAPTER, self._driver.clock())
        return self._adapters.is_ready(context.source, context.adapter, gives_up=gives_up)

    def may_load(self, request: Request) -> bool:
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

    def admit(self, context: RequestContext, table: BlockTable, external: int) -> None:
        """Plans to load ``external`` tokens, if any. Implements ``update_state_after_alloc``."""
        request_id, request = context.request_id, context.source
        if not external:
            self._driver.give(BlocksGranted(request_id))
            self.starting.append((context, bool(request.num_computed_tokens)))
            return
        begin, hit, is_promised = (
            context.load_begin_tokens,
            context.hit,
            context.object_pin is not None,
        )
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
        if parts is not None and self._driver.give(
            LoadAdmitted(
                request_id,
                begin,
                end,
                parts,
                synchronous=not self._options.load_async,
                missing_blocks=facts.missing_blocks(self._rules, request, table),
                may_overlap=self._overlap is not None and self._overlap.is_active,
            )
        ):
            if is_promised:
                self.starting.append((context, False))
        elif is_promised:
            raise UsageError(
                f"{context.identity}: vLLM changed a load that its step will read, so the "
                "engine stops; set option load_overlap to false, and report this"
            )
        else:
            self._refuse(context, table)

    def end_queue(self) -> None:
        """Notes that vLLM asks about no more requests in this step."""
        if not (self._has_polled or self._waited_s):
            # Otherwise, the lookups of requests that vLLM has not reached would stay open.
            self._driver.take_answers(0.0)
        self._first, self._first_wait, self._skipped, self.is_closed = None, None, 0, False
        self.delayed, self._delaying = self._delaying, set()
        self._has_polled, self._waited_s = False, 0.0
        if self._scheduler is not None:
            self._scheduler.resume_admitting()

    def start(self, *, has_sync_loads: bool) -> None:
        """Tells the core which requests start to compute in this step.

        ``admit`` cannot do this, because vLLM sets ``num_computed_tokens`` only after ``admit``.
        """
        starting, self.starting = self.starting, []
        for context, had_kv in starting:
            request = context.source
            if _is_loading(request):
                self._driver.give(OtherLoadAdmitted(context.request_id))
                continue
            computed, unstored, store_end = request.num_computed_tokens, 0, 0
            if context.is_admitted:
                # It has loaded, or goes on with the next piece of a streaming prompt.
                unstored = computed
                store_end = self._store_end(request) if context.store_end_tokens else 0
            elif had_kv or has_sync_loads:
                unstored = max(0, computed - context.load_begin_tokens)
            self._driver.give(ComputeAdmitted(context.request_id, computed, unstored, store_end))

    def _hit_tokens(
        self, context: RequestContext, request: Request, local_tokens: int
    ) -> int | NoHitYet:
        """Returns how many tokens umbp can load. Starts a lookup if there was none yet."""
        driver, request_id = self._driver, request.request_id
        found = driver.core.hit_tokens(request_id, local_tokens, driver.clock())
        if found is NoHitYet.ASK:
            if not self._ask(request, local_tokens, is_repeated=not context.is_new):
                return NoHitYet.WAIT
            found = driver.core.hit_tokens(request_id, local_tokens, driver.clock())
        if self._options.lookup_async:
            if found is not NoHitYet.WAIT or self._has_polled:
                return found
            driver.take_answers(0.0)
            found = driver.core.hit_tokens(request_id, local_tokens, driver.clock())
            # A backend in this process answers at once, so the next request polls, too. After a
            # poll without an answer, all others wait for the next step. Otherwise, a thousand
            # waiting requests would poll a thousand times.
            self._has_polled = found is NoHitYet.WAIT
            return found
        while found is NoHitYet.WAIT:
            now_s = driver.clock()
            left_s = context.deadline_s - now_s
            # All requests of a step share one limit, because running requests wait as well.
            left_in_step_s = driver.core.limits.lookup_timeout_s - self._waited_s
            wait_s = min(left_s - context.lookup_extra_s, left_in_step_s)
            if left_s <= 0:
                driver.tick()
            elif wait_s <= 0:
                return found
            else:
                driver.take_answers(wait_s)
                self._waited_s += driver.clock() - now_s
            found = driver.core.hit_tokens(request_id, local_tokens, driver.clock())
        return found

    def _ask(self, request: Request, local_tokens: int, *, is_repeated: bool) -> bool:
        """Starts a lookup if a hit is possible. Returns False if too many lookups are open."""
        lookups, unit = self._lookups, self._rules.hash_tokens
        # vLLM always computes the last token, because it needs the logits.
        limit = min(request.num_tokens - 1, len(request.block_hashes) * unit)
        if request.kv_transfer_params:
            limit = min(limit, local_tokens + facts.token_limit(request, "max_load_tokens"))
        store_end = self._store_end(request)
        useful = (
            lookups is not None
            and self._driver.core.may_lookup(request.request_id)
            and limit - limit % unit > local_tokens
            and may_read_external_kv(request)
        )
        if useful and lookups is not None and lookups.are_many:
            return False
        kind = LookupAsked if useful else LookupSkipped
        blocks = 0
        for group in self._rules.groups if useful else ():
            blocks += (len(request.block_hashes) - local_tokens // unit) // group.step
        self._driver.give(
            kind(request.request_id, request, local_tokens, limit, store_end, is_repeated, blocks)
        )
        return True

    def _store_end(self, request: Request) -> int:
        if not self._options.store or is_isolated(request):
            return 0
        end = request.num_prompt_tokens
        if self._options.save_decode_cache:
            end += request.max_tokens
        if request.kv_transfer_params:
            end = min(end, facts.token_limit(request, "max_offload_tokens"))
        return end

    def _refuse(self, context: RequestContext, table: BlockTable) -> None:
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


def _is_loading(request: Request) -> bool:
    return request.status.name == "WAITING_FOR_REMOTE_KVS"
