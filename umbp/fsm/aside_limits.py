# SPDX-License-Identifier: Apache-2.0
"""Sets the deadline of a request that may give way. ``waits`` decides whether it does."""

import itertools
from collections.abc import Callable, Hashable
from typing import TYPE_CHECKING, Final

import attrs

from umbp.fsm.request import RequestContext

if TYPE_CHECKING:
    from umbp.fsm.core import Core

MISSING_SHARE: Final = 0.25
"""A request counts as cached if at most this share of its prompt has no KV. Its prefix counts as
lost if more than this share has had KV, and has none now."""

_LOST_WEIGHT: Final = 4
"""A limit counts at most this many times the lost prefixes. A few come from long pauses."""

_SERVED_WEIGHT: Final = 8
"""It counts at most this many times the prefixes that the engine serves, so requests that are set
aside cannot go on lengthening each other's limit."""

_PROMPTS_KEPT: Final = 1024


@attrs.define(eq=False)
class AsideLimits:
    """Estimates how long a request would wait without a pool, and allows a ``share`` of that.

    ``prefill_s`` gives the time between two positions. ``name_prefix`` names a request's first
    tokens, or returns something false if they are too few.
    """

    _core: "Core"
    _share: float
    _prefill_s: Callable[[int, int], float]
    _name_prefix: Callable[[RequestContext, int], Hashable]
    # The deadlines of the last prompts that have got one and no answer, by name and length.
    _known_s: dict[tuple[Hashable, int], float] = attrs.field(factory=dict, init=False)

    def until_s(
        self, request: RequestContext, tokens: int, now_s: float, *, is_lost: bool
    ) -> float:
        """Returns until when cached conversations may pass a request with a prompt of ``tokens``.

        It keeps its place behind those that are set aside, so its deadline is not before theirs.
        A retry keeps the deadline of its first try, or a client with a timeout would never start.
        """
        name = self._name_prefix(request, tokens)
        if (name, tokens) in self._known_s:
            return self._known_s[name, tokens]
        earlier = (one for one in self._core.aside if one.priority == request.priority)
        own_s = now_s + self._limit_s(request) if is_lost else now_s
        until_s = max([own_s, *(one.standing.until_s for one in earlier)])
        if name and until_s > now_s:
            self._known_s[name, tokens] = until_s
            if len(self._known_s) > _PROMPTS_KEPT:
                del self._known_s[next(iter(self._known_s))]
        return until_s

    def note_answer(self, request: RequestContext, tokens: int) -> None:
        """Records that a prompt of ``tokens`` has had an answer, so an equal one is no retry."""
        if self._known_s:
            self._known_s.pop((self._name_prefix(request, tokens), tokens), None)

    def _limit_s(self, request: RequestContext) -> float:
        """Returns the share of the time to prefill what the earlier requests reuse.

        New prompts do not count, because no order saves their prefill.
        """
        # A system prompt stays on the GPU, and equal prefixes are computed once.
        begin, core = request.local_tokens, self._core
        prefixes: dict[Hashable, tuple[int, int, int]] = {}
        for one in itertools.takewhile(lambda one: one is not request, core.requests.values()):
            lost = one.standing.lost_tokens
            end = one.hit_end_tokens + lost
            if end > begin and one.priority <= request.priority:
                served = 0 if one in core.aside else end - max(begin, one.local_tokens)
                prefixes.setdefault(self._name_prefix(one, end), (end - begin, served, lost))
        if not prefixes:
            return 0.0
        lengths, serving, losses = zip(*prefixes.values(), strict=True)
        # The mean length of the prefix that a token is in.
        length = sum(one * one for one in lengths) // sum(lengths)
        tokens = min(sum(lengths), _LOST_WEIGHT * sum(losses), _SERVED_WEIGHT * sum(serving))
        return float(self._share * tokens / length * self._prefill_s(begin, begin + length))
