# SPDX-License-Identifier: Apache-2.0
"""Follows the engine past the requests that are set aside. It only gathers facts.

The row ``lost_prefix`` in ``waits`` decides who gives way, and ``aside_limits`` for how long.
"""

import math
from collections.abc import Sequence
from typing import TYPE_CHECKING, Final

from umbp.fsm.commands import Delay
from umbp.fsm.events import AdmissionAsked
from umbp.fsm.request import RequestContext, Wait
from umbp.fsm.waits import ASIDE_MAX

if TYPE_CHECKING:
    from umbp.fsm.core import Core

SEARCHED_BLOCKS: Final = 4096
"""The engine searches its own cache for each request that it passes, which takes about 3 ms for so
many blocks of a system prompt. For each such amount, it leaves out one step's pass."""

# Before Python 3.12, access to the members of an enum is slow.
_LOST_PREFIX: Final = Wait.LOST_PREFIX
_TAKES_NO_TURN: Final = (Wait.LOST_PREFIX, Wait.LORA_SLOT)
_FOR_ROOM: Final = (Wait.ROOM, Wait.RESERVED)


class AsidePass:
    """The part of a step's pass that lies behind a request which has given way.

    Attributes:
        newest_generation: That of the last request to arrive.
    """

    def __init__(self, core: "Core") -> None:
        self._core = core
        self.newest_generation = 0
        # See ``AdmissionAsked``. It holds unless the last pass was in vain.
        self._left_generation = 0
        self._was_in_vain = False
        # The priority of those that have given way in this step.
        self._priority = math.inf
        # The requests behind them that the last such pass has reached, and that may pass.
        self._reached: list[RequestContext] = []
        # The free blocks and the engine's own hit when it last asked.
        self._free_blocks = self._local_tokens = 0
        self._has_more_room = False
        # The tokens that the engine has searched, less those that its steps since allow.
        self._searched_tokens = 0

    def gather(self, request: RequestContext, facts: AdmissionAsked, now_s: float) -> None:
        """Writes into ``facts`` whom the engine has passed, and whom it has left waiting."""
        self._has_more_room |= facts.free_blocks > self._free_blocks
        self._free_blocks, self._local_tokens = facts.free_blocks, facts.local_tokens
        if request.standing.until_s > now_s:
            facts.asked_s = now_s
        if self._priority < math.inf:
            if request.priority > self._priority or len(self._core.aside) >= ASIDE_MAX:
                facts.is_behind = True
            elif request.priority == self._priority and not facts.is_behind_aside:
                facts.is_behind_aside = True
                self._reached.append(request)
        elif request.standing.until_s > now_s and not self._was_in_vain:
            facts.left_generation = self._left_generation
            is_stuck = bool(self._reached) and self._reached[-1].wait in _FOR_ROOM
            facts.spares_pass = self._searched_tokens > 0 or (is_stuck and not self._has_more_room)

    def note(self, delay: Delay) -> None:
        """Records that the request which the engine has just asked about waits."""
        if delay.wait in _TAKES_NO_TURN and self._reached[-1:] == [delay.request]:
            self._reached.pop()
        if delay.wait is _LOST_PREFIX and delay.may_pass:
            if self._priority == math.inf:
                self._priority, self._reached = delay.request.priority, []
            self._searched_tokens += self._local_tokens

    def end(self, passed: Sequence[RequestContext]) -> None:
        """Ends a step. ``passed`` has the requests that it could not start yet, as for a lookup."""
        newest = min(one.generation - 1 for one in passed) if passed else self.newest_generation
        if newest > self._left_generation:
            self._left_generation = newest
        # The engine may never get to a request that waits, such as one without a LoRA slot.
        self._was_in_vain = self._priority < math.inf and not self._reached
        self._priority, self._has_more_room = math.inf, False
        if self._reached and not self._core.aside:
            self._reached = []
        if self._searched_tokens:
            step_tokens = SEARCHED_BLOCKS * self._core.limits.hash_tokens
            self._searched_tokens = max(0, self._searched_tokens - step_tokens)
