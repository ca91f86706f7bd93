# SPDX-License-Identifier: Apache-2.0
"""Explains a path through the search in words, with the state after each step."""

import itertools
from collections.abc import Sequence
from typing import Any

from core_engine import UNIT
from exhaustive import Action
from exhaustive_codec import Codec
from exhaustive_events import unfit_events
from exhaustive_world import World

from umbp.errors import UmbpError
from umbp.fsm import Event, LeaseState, RequestState, TransferLease

_PHRASES = {
    "ask": "the engine has {1} tokens of {0}, and starts a lookup for the rest",
    "skip": "the engine has {1} tokens of {0}, and skips the lookup",
    "answer": "the backend has found {0} up to token {1}",
    "load": "the engine admits {0} to load from token {1}",
    "compute": "the engine admits {0} to compute from token {1}",
    "fill": "{0} has filled its blocks up to token {1}, and stores them",
    "defer": "{0} has filled its blocks up to token {1}, and defers their store",
    "find_loss": "the pool has lost a block, and the engine stores it again",
    "near_reuse": "the engine is about to reuse a free block, and stores it",
    "offer_boundary": "{0} has reached a boundary, and stores its state",
    "preempt": "the engine preempts {0}",
    "finish": "the engine ends {0}",
    "send": "the workers receive {0}",
    "promise": "the workers receive {0}, whose objects they have pinned",
    "succeed": "a rank reports that {0} has succeeded",
    "fail": "a rank reports that {0} has failed",
    "stall": "a rank reports that {0} has stalled",
    "arrive": "a rank reports that {0} can no longer fail",
    "expire_request": "the deadline of {0} passes",
    "expire_lease": "the deadline of {0} passes",
    "expire_storing": "the deadline of {0}, which has ended, passes",
    "end_quarantine": "the quarantine ends",
    "wait": "time passes",
}
_OF_LEASES = ("send", "promise", "succeed", "fail", "stall", "arrive", "expire_lease")
_WITH_TOKENS = ("ask", "skip", "answer", "load", "compute", "fill", "defer")


class Story:
    """Replays a path in a new world, and describes each step.

    Args:
        world: The new world.
        codec: Sorts its requests and transfers as the search did, so that actions find them.
    """

    def __init__(self, world: World, codec: Codec) -> None:
        self._world = world
        self._codec = codec

    def lines(self, path: Sequence[Action]) -> list[str]:
        """Returns a numbered line for each step, followed by the state after it."""
        told = []
        for number, action in enumerate(path, 1):
            self._codec.encode(self._world)
            told.append(f"{number:3}. {self.phrase(action)}")
            told += [f"       {line}" for line in self._after(action)]
        return told

    def phrase(self, action: Action) -> str:
        """Describes an action."""
        kind, *arguments = action
        if kind == "reset":
            kept = "is kept" if arguments[0] else "is emptied"
            return f"an operator resets the store; the engine's own cache {kept}"
        if kind == "give":
            return f"the core receives {self._unfit(arguments[0])}"
        words: list[Any] = list(arguments)
        if kind in _OF_LEASES:
            words[0] = self._name_of(self._world.leases[words[0]])
        elif kind == "expire_storing":
            words[0] = self._world.storing[words[0]].identity
        elif kind not in ("wait", "end_quarantine", "near_reuse", "find_loss"):
            words[0] = self._world.names[words[0]]
        if kind in _WITH_TOKENS:
            words[1] *= UNIT
        phrase = _PHRASES[kind].format(*words)
        if kind == "load" and arguments[2]:
            phrase += ", synchronously"
        if kind == "fail" and not arguments[2]:
            phrase += " without having attempted it"
        return phrase

    def _unfit(self, number: int) -> Event:
        event, _ = next(itertools.islice(unfit_events(self._world), number, None))
        return event

    @staticmethod
    def _name_of(lease: TransferLease) -> str:
        return f"{lease.kind.value} {lease.job_id} of {lease.request_id or 'free blocks'}"

    def _after(self, action: Action) -> list[str]:
        try:
            if action[0] == "give":
                self._world.core.step(self._unfit(action[1]), self._world.now_s)
            else:
                self._world.do(action)
        except (UmbpError, AssertionError, LookupError) as error:
            return [f"{type(error).__name__}: {error}", *self.state()]
        return self.state()

    def state(self) -> list[str]:
        """Describes the present state, in one line for each request and transfer."""
        core = self._world.core
        lines = []
        for name, request in core.requests.items():
            facts = [f"{name} is {request.state.name}"]
            if request.state is RequestState.ANSWERED:
                facts.append(f"found up to token {request.hit_end_tokens}")
            if request.planned_tokens:
                facts.append(f"planned up to token {request.planned_tokens}")
            facts += [bar for bar in ("skips_lookups", "skips_stores") if getattr(request, bar)]
            lines.append(", ".join(facts))
        for transfer in self._world.transfers.values():
            lease = transfer.lease
            if lease.state is not LeaseState.RELEASED:
                text = f"{self._name_of(lease)} is {lease.state.name}, blocks {transfer.blocks}"
                if transfer.sent:
                    text += f", answered by ranks {sorted(transfer.answered)}"
                lines.append(text)
        lines.append(
            f"epoch {core.epoch}, pinned blocks: {core.pinned_blocks}, tables: {self._world.tables}"
        )
        return lines
