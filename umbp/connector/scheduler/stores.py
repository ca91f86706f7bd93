# SPDX-License-Identifier: Apache-2.0
"""Plans which blocks of a request to store, and makes events for ``umbp.fsm.Core``."""

import itertools
from collections import defaultdict
from collections.abc import Callable, Iterator, Sequence
from functools import partial
from typing import Any, Final

from umbp.connector.kv.groups import GroupRules
from umbp.connector.kv.windows import WindowCheckpoints
from umbp.connector.scheduler.block_pool import BlockPins
from umbp.connector.scheduler.lazy import LazyStores
from umbp.connector.scheduler.views import BlockTable, Request, StateOffer
from umbp.fsm import (
    BlocksDeferred,
    BlocksFilled,
    BoundaryOffered,
    Core,
    Event,
    LeasePart,
    RequestContext,
    StorePostponed,
    StoreResumed,
)
from umbp.retention.policy import RetentionPolicy

_BATCH_TOKENS: Final = 256
"""How many tokens of decode KV one store collects, to avoid many tiny transfers."""


def prompt_checkpoints(
    checkpoints: WindowCheckpoints, context: RequestContext, *, with_question: bool = True
) -> set[int]:
    """Returns the checkpoints in the part of a request's prompt that may be stored."""
    prompt = min(context.source.num_prompt_tokens, context.store_end_tokens)
    shared = context.source.shared_prefix_boundary
    known = max(shared, context.local_tokens, context.hit_end_tokens)
    own = checkpoints.of_prompt(prompt, shared)
    if with_question and (question := checkpoints.before_question(prompt, known)):
        own.add(question)
    return own


class StorePlanner:
    """Finds the blocks that requests have filled, and yields the events that store these blocks.

    The core says which tokens may be stored now. A store that is throttled by the pin limit becomes
    a ``StorePostponed``. A deferred store goes to ``lazy``, and waits there until vLLM is about to
    reuse its blocks.
    """

    def __init__(
        self,
        core: Core,
        rules: GroupRules,
        pins: BlockPins,
        policy: RetentionPolicy,
        lazy: LazyStores | None = None,
    ) -> None:
        self._core = core
        self._rules = rules
        self._pins = pins
        self._policy = policy
        self._lazy = lazy
        self._full = {group.index for group in rules.groups if group.needs_all_blocks}
        # Whether a running request gives attention blocks back.
        self._slides = any(not (group.needs_all_blocks or group.is_state) for group in rules.groups)
        self._block_tokens = min(group.block_tokens for group in rules.groups)
        # A block must be stored before it leaves its sliding window.
        windows = [group.window_tokens for group in rules.groups if group.window_tokens]
        self._batch_blocks = max(1, min([_BATCH_TOKENS, *windows]) // self._block_tokens)
        self._step = 0
        # Ids of the requests to check in each coming step. A request that decodes is checked when
        # its next batch is full, so that most steps check none.
        self._checks: defaultdict[int, dict[str, None]] = defaultdict(dict)

    def watch(self, request_id: str) -> None:
        """Registers a request, so that ``filled`` plans its stores."""
        self._checks[self._step + 1][request_id] = None

    def filled(self, output: Any) -> Iterator[Event]:
        """Yields the events that store the blocks which a step fills. Decode KV goes in batches.

        ``output`` is vLLM's ``SchedulerOutput``. Give each event to the core before you take the
        next.
        """
        self._step += 1
        for request_id in self._checks.pop(self._step, ()):
            context = self._core.filling.get(request_id)
            if context is None:
                continue
            steps = 1
            scheduled = output.num_scheduled_tokens.get(request_id)
            if scheduled:
                computed = self._computed_tokens(context.source, scheduled)
                missing = self._missing_tokens(context, computed)
                if missing:
                    steps = -(-missing // scheduled)
                else:
                    get_table = output.kv_connector_block_state.get_block_ids
                    table = partial(get_table, request_id)
                    yield from self._plan(context, computed, table, keeps_blocks=not self._slides)
            self._checks[self._step + steps][request_id] = None

    def filled_at_end(
        self, context: RequestContext, table: Sequence[Sequence[int]], *, goes_on: bool = False
    ) -> Iterator[Event]:
        """Yields the events for the last stores of a request that ends or is preempted.

        Only now is the window or state of an output stored: no later prompt needs an earlier one.
        If the request ``goes_on`` after a preemption, its deferred stores start at once. vLLM lacks
        room then, and would reuse the blocks before they could begin.
        """
        request, lazy = context.source, self._deferring()
        if context.request_id in self._core.filling:
            final = self._final_tokens(request)
            yield from self._plan(context, final, lambda: table, keeps_blocks=False)
        # The planned tokens include a hit on the GPU, whatever the request may store.
        most = min(context.planned_tokens, context.store_end_tokens)
        resumed = max(context.local_tokens, context.hit_end_tokens)
        if self._rules.has_last_checkpoint and most > resumed:
            checkpoints = self._checkpoints(context, (most, most))
            end, parts = self._rules.last_checkpoint_parts(request, table, most, checkpoints)
            if end > resumed:
                yield from self._store_checkpoint(context, end, parts, None if goes_on else lazy)
        if goes_on and lazy and self._core.may_store_again(context):
            parts = self._rules.filled_parts(request.block_hashes, table, 0, most)
            yield from lazy.early(block_id for part in parts for block_id in part.block_ids)

    def _checkpoints(self, context: RequestContext, span: tuple[int, int]) -> set[int]:
        """Returns the token positions at which this request's sliding windows must be stored.

        These are the prompt's checkpoints, and for some models those in the output tokens of
        ``span``. Regular checkpoints are not included.
        """
        checkpoints = self._rules.checkpoints
        if checkpoints is None:
            return set()
        prompt = min(context.source.num_prompt_tokens, context.store_end_tokens)
        # A pool that gives up full attention for room would lose more hits than questions gain.
        is_short = self._policy.is_exclusive and bool(self._full)
        own = prompt_checkpoints(checkpoints, context, with_question=not is_short)
        return own.union(checkpoints.of_output(max(prompt, span[0]), span[1]))

    def _store_checkpoint(
        self,
        context: RequestContext,
        end: int,
        parts: tuple[LeasePart, ...],
        lazy: LazyStores | None,
    ) -> Iterator[BoundaryOffered | StorePostponed]:
        """Plans a store of ``parts``: the states or windows that let a hit end at token ``end``.

        Yields ``BoundaryOffered`` to store now, ``StorePostponed`` to store later, or nothing if
        the core allows neither. With ``lazy``, yields nothing, and defers if the request may store.
        """
        core, count = self._core, sum(len(part.block_ids) for part in parts)
        if not count:
            return
        if lazy is not None:
            if core.decline_boundary(context, 0) != "declined_boundary":
                lazy.defer(parts)
        elif core.may_store_boundary(context, count):
            yield BoundaryOffered(context.request_id, end, end, parts)
        elif core.may_postpone(context):
            yield StorePostponed(context.request_id, end, end, parts)

    def left_behind(
        self, context: RequestContext, table: BlockTable, end_tokens: int
    ) -> StorePostponed | None:
        """Returns an event to store a preempted request's unstored blocks later.

        Only blocks before ``end_tokens`` count. Returns None if there are none, or the core allows
        no such store. The store pins nothing yet, and later takes only the blocks that vLLM still
        caches. Without it, the resumed request would find the blocks in vLLM's cache, and take them
        for stored.
        """
        span = self._core.unstored_span(context, end_tokens)
        if span is None or not self._core.may_postpone(context):
            return None
        parts = self._parts(context, span, lambda: table)
        return StorePostponed(context.request_id, *span, parts) if parts else None

    def resumed(self, room: int) -> StoreResumed:
        """Plans up to ``room`` blocks of the first store that is throttled by the pin limit.

        Drops the blocks that vLLM no longer caches. The event also lists the blocks that still
        wait.
        """
        parts, rest = [], []
        for part in self._core.postponed[0].parts:
            index, is_full = part.group_index, part.group_index in self._full
            blocks = list(zip(part.block_hashes[:room], part.block_ids[:room], strict=True))
            cached = [self._is_storable(index, *block) for block in blocks]
            if is_full and not all(cached):
                del cached[cached.index(False) :]  # The blocks after a gap are useless.
            elif room < len(part.block_ids):
                parent = blocks[-1][0] if is_full and blocks else part.parent_hash
                rest.append(
                    LeasePart(index, part.block_hashes[room:], part.block_ids[room:], parent)
                )
            if found := dict(itertools.compress(blocks, cached)):
                parts.append(LeasePart(index, list(found), list(found.values()), part.parent_hash))
                room -= len(found)
        return StoreResumed(tuple(parts), tuple(rest))

    def loaded_states(self, request: Request, table: BlockTable) -> Iterator[StateOffer]:
        """Yields the recurrent states that another connector has loaded for a starting request.

        vLLM offers them only when the load ends, and the request may then still wait for room.
        """
        tokens, rules = request.num_computed_tokens, self._rules
        hashes = request.block_hashes[: tokens // rules.hash_tokens]
        for group in rules.groups:
            count, inside = divmod(tokens, group.block_tokens)
            if (
                group.is_state
                and count
                and not inside
                and len(hashes) * rules.hash_tokens == tokens
            ):
                block_id = table[group.index][count - 1]
                if self._pins.is_cached(group.index, hashes[-1], block_id):
                    yield group.index, block_id, tokens

    def boundaries(
        self,
        context: RequestContext,
        offers: Sequence[tuple[int, int, int]],
        table: Sequence[Sequence[int]] | None,
        scheduled: int,
    ) -> Iterator[BoundaryOffered | StorePostponed]:
        """Yields events that store the recurrent states which vLLM offers, or defers these stores.

        An offer is (group, block id, boundary), and a boundary is the token position of a state.
        Each boundary has its own store, because several could exceed the pin limit. ``table`` is
        None if vLLM has freed the blocks, and nothing is stored then. ``scheduled`` counts the
        request's tokens in this step. Give each event to the core before you take the next.
        """
        if table is None:
            return
        # vLLM has the state at the beginning of the step, at its end, or at a checkpoint in
        # between. vLLM 0.31 offers a boundary again after the state has moved past it.
        begin = context.source.num_computed_tokens
        computed = begin + scheduled
        last, hashes = min(computed, context.store_end_tokens), context.source.block_hashes
        for end in sorted({boundary for _, _, boundary in offers if begin <= boundary <= last}):
            wanted = [offer for offer in offers if offer[2] == end]
            parts = self._rules.boundary_parts(hashes, table, wanted, computed)
            # vLLM also offers the state that the request has just loaded.
            is_loaded = context.local_tokens < begin == end == context.hit_end_tokens
            if (lazy := self._deferring()) or not is_loaded or context.skips_lookups:
                yield from self._store_checkpoint(context, end, parts, lazy)

    def _deferring(self) -> LazyStores | None:
        """Returns the ``LazyStores`` if new stores are deferred now, else None."""
        return self._lazy if self._lazy is not None and self._lazy.defers else None

    def _is_storable(self, group_index: int, block_hash: bytes, block_id: int) -> bool:
        """Returns whether a block still has the KV of this hash, and is no request's working state.

        Without a pin, the block may by now be another request's, even with the same hash.
        """
        is_cached = self._pins.is_cached(group_index, block_hash, block_id)
        return is_cached and not self._rules.is_working_state(group_index, block_id)

    def _missing_tokens(self, context: RequestContext, computed: int) -> int:
        """Returns how many tokens a request must still decode before umbp stores its next blocks.

        Returns 0 if some blocks of the prompt are not stored yet. For example, with blocks of 16
        tokens, a prompt of 1,024 that is stored, and 1,100 computed, 180 tokens are missing from a
        batch of 256.
        """
        size = self._block_tokens
        stored_blocks = context.planned_tokens // size
        if (stored_blocks + 1) * size <= context.source.num_prompt_tokens:
            return 0
        return max(0, (stored_blocks + self._batch_blocks) * size - computed)

    def _computed_tokens(self, request: Any, scheduled: int) -> int:
        """Returns how many tokens have KV after this step. Excludes tokens that vLLM may reject."""
        computed = int(request.num_computed_tokens) + scheduled
        if computed <= request.num_prompt_tokens:
            return computed
        # Positions past the prompt may hold draft tokens that vLLM rejects later.
        return max(int(request.num_prompt_tokens), self._final_tokens(request))

    def _final_tokens(self, request: Any) -> int:
        """Returns how many tokens have KV now. Excludes tokens that vLLM may reject."""
        return int(request.num_computed_tokens - request.num_output_placeholders)

    def _plan(
        self,
        context: RequestContext,
        computed: int,
        get_table: Callable[[], BlockTable | None],
        *,
        keeps_blocks: bool,
    ) -> Iterator[Event]:
        """Yields the events that store or defer a request's new blocks, up to ``computed`` tokens.

        Blocks beyond the pin limit get a ``StorePostponed``, unless the request ``keeps_blocks``.
        Such a request just tries again in a later step.
        """
        core, request_id = self._core, context.request_id
        # A block needs a hash to be stored. Hashes of decoded blocks come a step later.
        computed = min(computed, len(context.source.block_hashes) * core.limits.hash_tokens)
        if lazy := self._deferring():
            # A deferred store pins no blocks, so no limit applies.
            span = core.filled_span(context, computed)
            if span and (parts := self._parts(context, span, get_table)) is not None:
                lazy.defer(parts)
                yield BlocksDeferred(request_id, *span)
            return
        while span := core.storable(context, computed):
            begin, end = span
            if (parts := self._parts(context, span, get_table)) is None:
                break
            # Without full attention, most spans have no blocks to store.
            yield BlocksFilled(request_id, begin, end, parts)
            if not (
                (core.stores_keep_up or not parts) and context.planned_tokens == end < computed
            ):
                break
        span = None if keeps_blocks else core.unstored_span(context, computed)
        if span and core.may_postpone(context) and (parts := self._parts(context, span, get_table)):
            yield StorePostponed(request_id, *span, parts)

    def _parts(
        self,
        context: RequestContext,
        span: tuple[int, int],
        get_table: Callable[[], BlockTable | None],
    ) -> tuple[LeasePart, ...] | None:
        """Returns the blocks to store for a span of tokens, with one part for each cache group.

        None means that the span cannot be stored yet, and must go with later tokens.
        """
        if span[0] // self._block_tokens == span[1] // self._block_tokens:
            return None
        # Get the table only now: vLLM creates it on demand, and most steps fill no block.
        if (table := get_table()) is None:
            return None
        hashes, checkpoints = context.source.block_hashes, self._checkpoints(context, span)
        parts = self._rules.filled_parts(hashes, table, *span, checkpoints=checkpoints)
        return parts if parts or not self._full else None
