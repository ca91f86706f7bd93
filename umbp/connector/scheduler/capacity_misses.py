# SPDX-License-Identifier: Apache-2.0
"""Counts reused prefixes, and the prefill that a pool without a limit would have saved.

Each request that ends leaves *samples*, a few of its block hashes, in a ``History``, and a later
prompt looks for them. A sample is a *checkpoint* if a hit could end there. So the count covers
every tier, and also KV that umbp has not stored for lack of room.
"""

import bisect
import time
from collections import defaultdict
from collections.abc import Callable, Iterable, Iterator
from typing import Final, NamedTuple

from umbp.backends.history import FoundSamples, History
from umbp.connector.kv.groups import GroupRules
from umbp.connector.reporting.metric_table import CAUSES, PAUSES_S, RESULTS, prefilled, returned
from umbp.connector.scheduler import facts
from umbp.connector.scheduler.admission_options import AdmissionOptions
from umbp.connector.scheduler.request_limits import store_limit
from umbp.connector.scheduler.stores import prompt_checkpoints
from umbp.connector.scheduler.views import BlockTable, Request, StateOffer
from umbp.fsm import RequestContext

_EVEN_SAMPLES: Final = 32
"""How many evenly spaced samples cover the tokens that a request has computed. A capacity miss is
undercounted by at most one gap: about 1,000 of 32,000 computed tokens."""

_NEAR_HASHES: Final = 64
"""How many hashes before a hit's end a search of the history begins, so that a long hit costs
little. Earlier hashes are searched only if that finds nothing."""

_POOLS_SPANNED: Final = 2
"""How many pools' worth of tokens the history must cover, to see what a larger pool restores."""

_RECENT_REQUESTS: Final = 4096
"""About how many recent requests are averaged to estimate the samples for each computed token."""

_LIMITS_S: Final = tuple(PAUSES_S.values())


class _Ended(NamedTuple):
    """The block hashes that a finished request will add to the history once its stores have ended.

    ``are_checkpoints`` says for each hash whether a hit could end there.
    """

    hashes: list[bytes]
    are_checkpoints: list[bool]
    epoch: int


class CapacityMisses:
    """Counts the prefill tokens that a pool without a limit would have saved, for metrics and logs.

    It records a few block hashes of each finished request in ``history``, and looks for them in
    each new prompt. Without ``looks_up``, it counts no reuse, and records only for other engines.
    ``pool_blocks`` is the pool's capacity, or 0 if it is unknown.

    All positions are in tokens. With a drafter, a hit also needs the block after its end, so the
    recorded hash lies one block further.
    """

    def __init__(  # noqa: PLR0913 - keyword-only
        self,
        rules: GroupRules,
        options: AdmissionOptions,
        history: History,
        *,
        looks_up: bool,
        pool_blocks: int = 0,
        clock: Callable[[], float] = time.monotonic,
    ) -> None:
        self.counters = {returned(result, pause): 0 for result in RESULTS for pause in PAUSES_S}
        self.counters |= {prefilled(cause): 0 for cause in CAUSES}
        # The rest of the prompts. vLLM has metrics of it, but only in its frontend.
        self.cached_tokens = {"tokens_on_gpu": 0, "tokens_loaded": 0}
        self._rules, self._options, self._history = rules, options, history
        self._looks_up = looks_up
        self._clock = clock
        self._block_tokens = max(group.block_tokens for group in rules.groups)
        self._draft_tokens = self._block_tokens * any(one.drops_unit for one in rules.groups)
        # Whether a hit can end after any block.
        self._is_dense = not rules.has_state and rules.checkpoints is None
        self._has_full = any(group.needs_all_blocks for group in rules.groups)
        self._window_tokens = max(group.reach_tokens for group in rules.groups)
        # The checkpoints that each running request has passed so far.
        self._passed: defaultdict[RequestContext, set[int]] = defaultdict(set)
        self._storing: dict[RequestContext, _Ended] = {}
        # Only full attention takes room for each token.
        full_count = sum(group.needs_all_blocks for group in rules.groups)
        self._pool_tokens = pool_blocks * self._block_tokens / max(1, full_count)
        # Decaying sums: the tokens that recent requests have computed, and the samples among them.
        self._new_tokens = self._new_samples = 0.0
        self._ranks_without_disk: set[int] = set()

    # ------------------------------------------------------------ what a pool could have

    def offered(self, context: RequestContext, offers: Iterable[StateOffer]) -> None:
        """Remembers the positions of the recurrent states that vLLM offers to store for a request.

        ``finished`` records them in the history as checkpoints, where a later hit could end.
        """
        ends = {one.index: one.step * self._rules.hash_tokens for one in self._rules.groups}
        stored = (at for index, _, at in offers if at % ends[index] == 0)
        self._passed[context].update(at + self._draft_tokens for at in stored)

    def finished(self, context: RequestContext, table: BlockTable) -> None:
        """Chooses sample hashes of a finished request, and records them once its stores have ended.

        The samples cover what a pool without a limit would have got. Each says whether a hit could
        end there.
        """
        request = context.source
        # A step that is under way may compute the last token, but umbp does not wait for it.
        computed = min(request.num_computed_tokens, request.num_tokens - 1)
        hashed = len(request.block_hashes) * self._rules.hash_tokens
        end = min(self._storable_tokens(context), computed, hashed)
        prompt = min(end, request.num_prompt_tokens)
        resumed = max(context.local_tokens, context.hit_end_tokens)
        seen = set(map(self._floor, self._sample_positions(resumed, prompt, end)))
        if not (self._has_full or self._is_dense):
            # The pool has only the blocks of windows, so it cannot see other prefixes diverge.
            seen = {at for at in seen if prompt - self._window_tokens < at <= prompt}
        checkpoints = {resumed and resumed + self._draft_tokens, *self._passed.pop(context, ())}
        checkpoints.update(
            seen if self._is_dense else self._checkpoints(context, table, resumed, end)
        )
        unit = self._rules.hash_tokens
        if sampled := [at for at in seen | checkpoints if 0 < at <= end and at % unit == 0]:
            hashes = [request.block_hashes[at // unit - 1] for at in sampled]
            self._storing[context] = _Ended(
                hashes, [at in checkpoints for at in sampled], context.epoch
            )
            self._publish(context)
            kept = 1 - 1 / _RECENT_REQUESTS
            self._new_tokens = kept * self._new_tokens + max(0, end - resumed)
            self._new_samples = kept * self._new_samples + sum(at > resumed for at in sampled)

    def transfers_ended(self) -> None:
        """Records in the history the samples of finished requests whose stores have now ended."""
        for context in list(self._storing):
            self._publish(context)

    def _publish(self, context: RequestContext) -> None:
        """Records a finished request's samples in the history, unless it still has stores to make.

        A next turn on another engine may overtake these stores, and its miss needs no larger pool.
        """
        if not (context.open_leases or context.postponed_stores):
            self._history.record(*self._storing.pop(context), self._clock())

    def _storable_tokens(self, context: RequestContext) -> int:
        """Returns how many of a request's tokens a pool without a limit would store.

        That includes decode KV which umbp has left out only for lack of room.
        """
        request, end = context.source, context.store_end_tokens
        if context.skips_stores:
            return 0
        is_limited = store_limit(request) is not None
        if self._options.save_decode_cache and end >= request.num_prompt_tokens and not is_limited:
            return int(request.num_tokens)
        return end

    def _sample_positions(self, begin: int, prompt: int, end: int) -> Iterator[int]:
        """Yields the token positions at which to sample a request, possibly with repeats.

        Some are evenly spaced over the computed tokens, from ``end`` back to ``begin``. The others
        go back from the prompt's end, ``prompt``, in growing gaps, because prompts about one
        document diverge near their end.
        """
        yield from range(end, begin, -max(self._block_tokens, (end - begin) // _EVEN_SAMPLES))
        back = 0
        while back < prompt:
            yield prompt - back
            back += max(self._block_tokens, back // 2)

    def _checkpoints(
        self, context: RequestContext, table: BlockTable, begin: int, end: int
    ) -> Iterator[int]:
        """Yields the token positions at which a request's windows or last state let a hit end.

        The request has computed the tokens from ``begin`` to ``end``. With a drafter, each position
        lies one block after the hit's end.
        """
        rules, checkpoints, own = self._rules, self._rules.checkpoints, set()
        if checkpoints is not None:
            own = prompt_checkpoints(checkpoints, context)
        if checkpoints is not None and not rules.has_state:
            ends = *own, *checkpoints.regular(begin, end)
            yield from (at + self._draft_tokens for at in ends if at > begin)
        if rules.has_last_checkpoint and end > begin:
            last, _ = rules.last_checkpoint_parts(context.source, table, end, own)
            yield last + self._draft_tokens
        elif checkpoints is not None and checkpoints.is_dense_in_outputs:
            yield self._floor(end)

    # ------------------------------------------------------------ what a prompt has missed

    def admitted(self, context: RequestContext, *, was_answered: bool) -> None:
        """Counts a starting prompt's prefill tokens by cause: capacity, other or unknown.

        The cause is capacity for the tokens that a pool without a limit would have restored.
        ``was_answered`` is false if the request's lookup or load has failed, or if it had no
        lookup. Those tokens then count as unknown. Call this once vLLM has set the request's hit.
        """
        request = context.source
        # A request that has ended meanwhile has left only a small copy.
        if not context.is_admitted or facts.is_loading(request):
            return
        if request.num_tokens > request.num_prompt_tokens:
            return
        prefill = request.num_tokens - request.num_computed_tokens
        on_gpu = min(context.load_begin_tokens, request.num_computed_tokens)
        self.cached_tokens["tokens_on_gpu"] += on_gpu
        self.cached_tokens["tokens_loaded"] += request.num_computed_tokens - on_gpu
        capacity = unknown = 0
        if self._may_load(request):
            reach = self._count_reuse(context)
            # A hit that the request has left unused needs no larger pool.
            missed = max(0, reach - max(request.num_computed_tokens, context.hit_end_tokens))
            capacity = missed if was_answered else 0
            unknown = (missed if self.sees_all() else prefill) - capacity
        counts = capacity, prefill - capacity - unknown, unknown
        for cause, count in zip(CAUSES, counts, strict=True):
            self.counters[prefilled(cause)] += count

    def sees_all(self) -> bool:
        """Returns whether the history is complete enough that a prompt which it lacks must be new.

        That needs all engines of the pool to write to the history, and the history to reach back
        about twice as far as the pool does. A disk that cannot be read may have any prompt.
        """
        samples = (
            _POOLS_SPANNED * self._pool_tokens * self._new_samples / max(1.0, self._new_tokens)
        )
        return self._history.is_complete and self._history.spans(samples) and not self.lacks_disk

    def note_disk(self, rank: int, *, is_readable: bool) -> None:
        (self._ranks_without_disk.discard if is_readable else self._ranks_without_disk.add)(rank)

    @property
    def lacks_disk(self) -> bool:
        """Whether the pool has a disk that some rank cannot read now."""
        return bool(self._ranks_without_disk)

    @property
    def sees_all_stores(self) -> bool:
        """Whether this engine has planned the stores of all prefixes in the history."""
        return self._history.is_only_user

    @property
    def storing(self) -> Iterable[RequestContext]:
        """The finished requests that the history still lacks, because their stores are open."""
        return self._storing

    def known_tokens(
        self, context: RequestContext, epoch: int, begin: int, limit: int
    ) -> tuple[int, int]:
        """Searches the history of an epoch for a prompt's prefixes of more than ``begin`` tokens.

        Returns two token positions, both at most ``limit``: where a hit could end, and how far an
        earlier request has shared the prompt. Both are 0 if the history has no such prefix.
        """
        samples = self._find(context, epoch, begin, context.source.num_tokens)
        if not samples.indexes.size:
            return 0, 0
        shared = self._tokens(samples.indexes.item(-1)) - self._draft_tokens
        return self._last_checkpoint(samples, limit), min(shared, limit)

    def _may_load(self, request: Request) -> bool:
        is_free = not facts.limits_loads(request)
        return self._looks_up and is_free and not self._options.why_no_load(request)

    def _count_reuse(self, context: RequestContext) -> int:
        """Returns where the request's hit would end, in tokens, if the pool had no limit.

        If the history knows a prefix of the prompt, also counts the found and the missed tokens by
        the time since its last use, and remembers that prefix's end as a checkpoint of this
        request.
        """
        request, rules = context.source, self._rules
        found: int = request.num_computed_tokens
        near = max(0, found - _NEAR_HASHES * rules.hash_tokens)
        samples = self._find(context, context.epoch, near, request.num_tokens)
        if near and not samples.indexes.size:
            samples = self._find(context, context.epoch, 0, near)
        if not samples.indexes.size:
            return found
        # Where two prefixes diverge, the second request stores what the third needs.
        self._passed[context].add(self._floor(self._tokens(samples.indexes.item(-1))))
        limit = rules.hit_limit(request.num_tokens, len(request.block_hashes))
        reach = max(found, self._last_checkpoint(samples, limit))
        pause_s = self._clock() - samples.used_s.item(-1)
        pause = list(PAUSES_S)[bisect.bisect(_LIMITS_S, pause_s)]
        for result, count in zip(RESULTS, (found, reach - found), strict=True):
            self.counters[returned(result, pause)] += count
        return reach

    def _last_checkpoint(self, samples: FoundSamples, limit: int) -> int:
        """Returns the last token position up to ``limit`` at which a hit could end, or 0."""
        for index in reversed(samples.indexes[samples.are_checkpoints].tolist()):
            if (tokens := self._tokens(index) - self._draft_tokens) <= limit:
                return tokens
            if self._is_dense:
                return self._floor(limit)
        return 0

    def _find(self, context: RequestContext, epoch: int, begin: int, end: int) -> FoundSamples:
        """Returns the history's samples of a request between two token positions.

        Their indexes are into the request's ``block_hashes``.
        """
        first, last = begin // self._rules.hash_tokens, end // self._rules.hash_tokens
        samples = self._history.find(context.source.block_hashes[first:last], epoch)
        return samples._replace(indexes=samples.indexes + first)

    def _tokens(self, index: int) -> int:
        """Returns the length in tokens of the prefix that ends with ``block_hashes[index]``."""
        return (index + 1) * self._rules.hash_tokens

    def _floor(self, tokens: int) -> int:
        return tokens - tokens % self._block_tokens
