# SPDX-License-Identifier: Apache-2.0
"""Decides which requests with a lost prefix give way to later ones, and for how long.

If more conversations are active than the GPU and the pool hold, each prefill of a lost prefix
evicts another one. So such a request is *set aside*, and the cached conversations keep their hits.
"""

import itertools
import math
from collections import deque
from collections.abc import Callable, Hashable, Iterable
from typing import Final

from umbp.fsm.events import AdmissionAsked
from umbp.fsm.request import RequestContext, Wait

ASIDE_MAX: Final = 128
"""While this many requests are set aside, none gives way. That bounds the cost of a step."""

SEARCHED_BLOCKS: Final = 4096
"""The engine searches its own cache for each request that it passes, which takes about 3 ms for so
many blocks of a system prompt. For each such amount, it leaves out one step's pass."""

LOST_SHARE: Final = 0.25
"""A prefix counts as lost if more than this share of the prompt has had KV, and has none now."""

_LOSS_WEIGHT: Final = 8 / 3
"""With the default share, a request gives way for at most four times the prefill of earlier lost
prefixes. So waits lengthen each other only while such prefills take over a quarter of the time."""

_OVERLOAD_LOSSES: Final = 6
"""Overload begins with so many lost prefixes ahead of a request, and lasts while one is set aside.
Fewer come from long pauses. Giving way would then lengthen their waits, and save no prefill."""

_FOR_ROOM: Final = (Wait.ROOM, Wait.RESERVED)


class GivingWay:
    """Follows the engine through its queue while requests are set aside.

    Attributes:
        until_s: The requests that are set aside, and the time until which each may be passed.
    """

    def __init__(self, hash_tokens: int) -> None:
        self._step_tokens = SEARCHED_BLOCKS * hash_tokens
        # The tokens that the engine has searched, less those that its steps since allow.
        self._searched_tokens = 0
        self.until_s: dict[RequestContext, float] = {}
        # The lost tokens of the last requests to end, with the newest arrival's generation by then.
        self._ended: deque[tuple[int, int]] = deque(maxlen=ASIDE_MAX)
        self._newest = 0
        # False once the engine has passed these requests in vain, until another one arrives.
        self._has_takers = True
        # The priority of those that have given way in this step.
        self._priority = math.inf
        # The last request that the engine has reached behind them, and the free blocks since.
        self._taker: RequestContext | None = None
        self._free_blocks = 0
        self._is_taken = False

    def note_arrival(self, request: RequestContext) -> None:
        """Records that a request has arrived, which may be able to pass."""
        self._has_takers, self._newest = True, request.generation

    def note_end(self, request: RequestContext) -> None:
        """Records the lost prefix of a request that has ended, if it had one."""
        if request.lost_tokens:
            self._ended.append((self._newest, request.lost_tokens))

    def is_aside(self, request: RequestContext, now_s: float) -> bool:
        """Returns whether a request is set aside, and may still be passed."""
        return self.until_s.get(request, -math.inf) > now_s

    def gather(self, request: RequestContext, facts: AdmissionAsked, now_s: float) -> None:
        """Finds out whether a request gives way, or must stay behind one that has."""
        if facts.is_idle or not self.is_aside(request, now_s):
            facts.is_behind = request.priority > self._priority
        elif not self._has_takers or len(self.until_s) >= ASIDE_MAX:
            facts.is_behind = request.priority >= self._priority
        elif request.priority > self._priority or self._stops_here(facts.free_blocks):
            facts.is_behind = True
        else:
            facts.gives_way = True

    def _stops_here(self, free_blocks: int) -> bool:
        """Returns whether the engine should save itself the way past the requests that give way.

        It should after a costly pass, and while the next in line lacks room and no block is freed.
        """
        if self._priority < math.inf:
            return False
        if self._searched_tokens > 0:
            return True
        last, self._free_blocks, taker = self._free_blocks, free_blocks, self._taker
        return taker is not None and taker.wait in _FOR_ROOM and free_blocks <= last

    def note(self, request: RequestContext, facts: AdmissionAsked) -> None:
        """Records the core's verdict on a request."""
        if request.wait is Wait.LOST_PREFIX:
            self._priority = min(self._priority, request.priority)
            self._searched_tokens += facts.local_tokens
        elif request.priority <= self._priority < math.inf and request.wait is not Wait.LORA_SLOT:
            self._taker, self._is_taken, self._free_blocks = request, True, facts.free_blocks

    def end_pass(self) -> None:
        """Records whether giving way in this step has let the engine reach another request."""
        if self._searched_tokens:
            self._searched_tokens = max(0, self._searched_tokens - self._step_tokens)
        if self._priority < math.inf:
            self._has_takers = self._is_taken
            self._priority, self._is_taken = math.inf, False

    def longest_wait_s(
        self,
        request: RequestContext,
        requests: Iterable[RequestContext],
        share: float,
        prefill_s: Callable[[int, int], float],
        name_prefix: Callable[[RequestContext, int], Hashable],
    ) -> float:
        """Returns for how long later requests may pass one whose prefix is lost. 0: not at all.

        That is at most a ``share`` of its wait without a pool: the time to prefill what the earlier
        ones in ``requests`` reuse. New prompts do not count, because no order saves their prefill.
        ``prefill_s`` gives the time between two positions, and ``name_prefix`` names a prefix.
        """
        # A system prompt stays on the GPU, and equal prefixes are computed once.
        begin = request.local_tokens
        prefixes: dict[Hashable, tuple[int, int]] = {}
        is_overloaded = False
        for one in itertools.takewhile(lambda one: one is not request, requests):
            end = one.hit_end_tokens + one.lost_tokens
            if end > begin and one.priority <= request.priority:
                is_overloaded = is_overloaded or one in self.until_s
                prefixes.setdefault(name_prefix(one, end), (end - begin, one.lost_tokens))
        if not prefixes:
            return 0.0
        lengths, losses = zip(*prefixes.values(), strict=True)
        # The mean length of the prefix that a token is in.
        length = sum(one * one for one in lengths) // sum(lengths)
        # A small batch holds few losses at a time, so those that it has waited behind count, too.
        ended = sum(lost for newest, lost in self._ended if newest >= request.generation)
        if not is_overloaded and sum(losses) + ended < _OVERLOAD_LOSSES * length:
            return 0.0
        tokens = share * min(sum(lengths), _LOSS_WEIGHT * sum(losses))
        return float(tokens / length * prefill_s(begin, begin + length))
