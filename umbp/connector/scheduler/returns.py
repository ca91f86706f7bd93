# SPDX-License-Identifier: Apache-2.0
"""Counts the tokens that come back in a later prompt: after which pause, and whether they hit.

The count comes from requests alone, so it covers every tier of every backend. It decides nothing.
"""

import bisect
import itertools
import mmap
import sys
import time
from collections.abc import Callable, Iterable, Iterator, Sequence
from typing import Final

from umbp.connector.kv.groups import GroupRules
from umbp.connector.reporting.metric_table import PAUSES_S, RESULTS, returned
from umbp.connector.scheduler import facts
from umbp.connector.scheduler.views import Request
from umbp.fsm import RequestContext

_SAMPLES_MAX: Final = 32
"""A request's work does not grow with its length. The count is too low by at most a 16th of it."""

_SLOTS: Final = 1 << 20
"""They take up to 8 MiB. A sample is overwritten after some 50,000 requests, on average."""

_HALF: Final = 32
_LOW: Final = (1 << _HALF) - 1

_LIMITS_S: Final = tuple(PAUSES_S.values())


def _numbers(samples: Iterable[bytes], context: RequestContext) -> Iterator[int]:
    """A prompt from before a reset has not come back too late."""
    # Unlike that of bytes, the hash of a number is the same in every run.
    numbers = map(hash, map(int.from_bytes, samples, itertools.repeat(sys.byteorder)))
    return map(hash(context.epoch).__xor__, numbers)


class Returns:
    """Remembers some block hashes of each request that has ended.

    A slot has the upper half of a sample's number, and the second at which its request ended.
    """

    def __init__(
        self,
        rules: GroupRules,
        may_load: Callable[[Request], bool],
        clock: Callable[[], float] = time.monotonic,
    ) -> None:
        self.counters = {returned(result, pause): 0 for result in RESULTS for pause in PAUSES_S}
        self._rules = rules
        self._may_load = may_load
        self._clock = clock
        # NumPy would ask for huge pages, so the first request would take all of the memory.
        self._slots = memoryview(mmap.mmap(-1, 8 * _SLOTS, mmap.MAP_PRIVATE)).cast("q")
        # Samples lie where a hit can end in all groups.
        self._block_tokens = max(group.block_tokens for group in rules.groups)
        self._draft_tokens = self._block_tokens * any(one.drops_unit for one in rules.groups)

    def finished(self, context: RequestContext) -> None:
        """Remembers the tokens of a request that umbp was meant to store."""
        request, now_s = context.source, int(self._clock()) & _LOW
        end = 0 if context.skips_stores else context.store_end_tokens
        _, samples = self._samples(request, min(end, request.num_computed_tokens))
        for number in _numbers(samples, context):
            self._slots[number % _SLOTS] = (number & ~_LOW) | now_s

    def admitted(self, context: RequestContext) -> None:
        """Counts a prompt that begins to compute. Call it once vLLM has set the request's hit."""
        request = context.source
        # A request that has ended meanwhile has left only a small copy.
        if not context.is_admitted or facts.is_loading(request):
            return
        if request.num_tokens > request.num_prompt_tokens or not self._may_load(request):
            return
        if facts.limits_loads(request):
            return
        limit = self._rules.hit_limit(request.num_tokens, len(request.block_hashes))
        gap_tokens, samples = self._samples(request, limit)
        for unknown, number in enumerate(_numbers(reversed(samples), context)):
            if (slot := self._slots[number % _SLOTS]) >> _HALF == number >> _HALF:
                tokens = (len(samples) - unknown) * gap_tokens - self._draft_tokens
                self._count(request, tokens, (int(self._clock()) - slot) & _LOW)
                return

    def _samples(self, request: Request, end_tokens: int) -> tuple[int, Sequence[bytes]]:
        """Returns the tokens between two samples, and their hashes.

        The gaps double with the length, so prompts of any two lengths have samples in common.
        """
        doublings = (max(0, end_tokens - 1) // (_SAMPLES_MAX * self._block_tokens)).bit_length()
        gap_tokens, unit = self._block_tokens << doublings, self._rules.hash_tokens
        step = gap_tokens // unit
        return gap_tokens, request.block_hashes[step - 1 : end_tokens // unit : step]

    def _count(self, request: Request, tokens: int, pause_s: int) -> None:
        # No pool has a state or a window at the place where a prompt first leaves an earlier one.
        found = min(tokens, max(request.num_computed_tokens, request.shared_prefix_boundary))
        pause = list(PAUSES_S)[bisect.bisect(_LIMITS_S, pause_s)]
        for result, count in zip(RESULTS, (found, tokens - found), strict=True):
            self.counters[returned(result, pause)] += count
