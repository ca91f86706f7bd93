# SPDX-License-Identifier: Apache-2.0
"""Decides how much of a hit on disk a request restores. It computes the rest.

A read *pays* if it takes about as long as computing the same tokens, or less. A longer one delays
the first token, so there are only two reasons to allow it:

* The read is short, together with all that the disk must read before it.
* Other requests wait, and the engine can compute them meanwhile. The read may then take a few times
  as long as computing, if it ends before the engine would have computed the queue. An engine that
  is busy with prefill also counts the queue that it will soon have.

Until both rates are known, every read pays. While a request waits, the pool reads its blocks ahead,
so the choice is made again before the request starts.
"""

from collections.abc import Sequence
from typing import Final

import attrs

from umbp.fsm.core import Core
from umbp.fsm.request import RequestContext, RequestState, Wait

SHORT_S: Final = 0.1
"""Seconds by which a read may delay a first token. A request's choice lasts at least as long."""

_EVEN: Final = 1.15
"""A read still pays if it takes this many times as long as computing. It frees the GPU."""

_SLOWEST: Final = 4.0
"""With a full queue, a read may take at most this many times as long as computing."""

_TIMEOUT_SHARE: Final = 0.4
"""The share of a transfer's timeout that one read may take. A pool gives up a read after half of
the timeout, and all of the read is then in vain."""

_BEFORE_COMPUTING: Final = (RequestState.ANSWERED, RequestState.LOADING)


@attrs.frozen
class Reach:
    """A possible end of a hit, with the seconds to read that hit from disk, and to compute it."""

    end_tokens: int
    read_s: float
    compute_s: float


@attrs.frozen
class Room:
    """How busy the engine is, to judge whether other requests can run while one reads the disk.

    Attributes:
        running: How many requests run.
        seq_slots: How many may run. A loading request keeps others with a hit from its slot.
        share: The part of the GPU KV cache that this request takes.
        prefill_share: The part of the recent time that the engine has spent on prefill.
    """

    running: int = 0
    seq_slots: int = 0
    share: float = 1.0
    prefill_share: float = 0.0

    @property
    def coming(self) -> float:
        """How many requests a prefill would delay: the mean queue of a server with this load."""
        return min(self.running, self.prefill_share / max(0.01, 1 - self.prefill_share))


@attrs.frozen
class _Choice:
    answered_s: float
    read_s: float
    share: float
    left_tokens: int


class DiskReads:
    """Chooses how much of each hit to read from disk, where computing may be faster.

    It keeps each request's choice until the request starts to compute.

    Attributes:
        left_tokens: Tokens that requests have computed although the disk had them.
    """

    def __init__(self, core: Core) -> None:
        self.left_tokens = 0
        self._core = core
        self._choices: dict[RequestContext, _Choice] = {}
        self._last_read_s = 0.0

    @property
    def longest_s(self) -> float:
        """How long one read may take."""
        return _TIMEOUT_SHARE * self._core.limits.transfer_timeout_s

    def choose(
        self, request: RequestContext, reaches: Sequence[Reach], room: Room, now_s: float
    ) -> Reach:
        """Returns the longest hit in ``reaches`` that is worth its disk read, and records it.

        ``reaches`` is sorted by length, and the first one needs no read. A read may take longer
        than computing if ``room`` lets waiting requests run meanwhile.
        """
        self._choices = {
            one: choice for one, choice in self._choices.items() if one.state in _BEFORE_COMPUTING
        }
        self.forget(request)
        reading = [one for one in self._choices.values() if one.read_s]
        backlog_s = sum(one.read_s for one in reading)
        waiting = max(0, len(self._core.requests) - room.running - len(reading) - 1)
        coming = room.coming
        if len(reading) >= room.seq_slots or room.share + sum(one.share for one in reading) > 1 / 2:
            waiting, coming = 0, 0.0  # The loads would leave no room for them.
        best = reaches[0]
        for reach in reaches[1:]:
            read_s, compute_s = reach.read_s - best.read_s, reach.compute_s - best.compute_s
            end_s = backlog_s + reach.read_s
            others = waiting + (coming if end_s <= self.longest_s else 0.0)
            hidden_s = others * compute_s if read_s <= _SLOWEST * compute_s else 0.0
            is_in_time = reach.read_s <= self.longest_s and end_s <= 2 * self.longest_s
            if is_in_time and (
                not is_slow(read_s, compute_s)
                or backlog_s + read_s <= compute_s + hidden_s + SHORT_S
            ):
                best = reach
        left_tokens = reaches[-1].end_tokens - best.end_tokens
        self._choices[request] = _Choice(now_s, best.read_s, room.share, left_tokens)
        return best

    def forget(self, request: RequestContext) -> None:
        """Drops a request's choice, because a new lookup answer replaces the old one."""
        self._choices.pop(request, None)

    def note_read(self, now_s: float) -> None:
        """Records the time of a disk's read, after which earlier choices may be outdated."""
        self._last_read_s = now_s

    def is_outdated(self, request: RequestContext, now_s: float) -> bool:
        """Returns whether to look up a shortened hit again, because the disk has read since."""
        choice = self._choices.get(request)
        return (
            choice is not None
            and choice.left_tokens > 0
            and request.state is RequestState.ANSWERED
            and choice.answered_s < min(self._last_read_s, now_s - SHORT_S)
            # It must use a repeated answer once. Otherwise, slow steps would outdate each one.
            and not (request.is_asked_again and request.wait is Wait.TURN)
        )

    def left_of(self, request: RequestContext) -> int:
        """Returns how many tokens the disk has beyond a request's hit."""
        return self._choices[request].left_tokens if request in self._choices else 0

    def admitted(self, request: RequestContext) -> None:
        """Adds to ``left_tokens`` the tokens on disk that an admitted request computes instead."""
        if choice := self._choices.get(request):
            self.left_tokens += choice.left_tokens
            self._choices[request] = attrs.evolve(choice, left_tokens=0)


def is_slow(read_s: float, compute_s: float) -> bool:
    return read_s > _EVEN * compute_s
