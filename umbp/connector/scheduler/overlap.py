# SPDX-License-Identifier: Apache-2.0
"""Chooses how each load runs: inside its step, with a head start, or between steps."""

from collections.abc import Callable, Sequence
from typing import Final

import attrs

from umbp.backends.base import LookupPart, LookupQuestion
from umbp.backends.lookup.pins import Pinner
from umbp.connector.metadata import Overlap, RankAnswer, StepMetadata, unpack_ids
from umbp.connector.scheduler.rates import DELAY_S, CopyRate, StepTimes
from umbp.fsm import LeasePart, TransferLease

NO_OVERLAP: Final = {"loads_in_step": 0, "loads_head_start": 0, "overlap_pauses": 0}
"""The counters of an engine without overlap."""


@attrs.define(eq=False)
class OverlapPlanner:
    """The scheduler's part of overlap.

    Args:
        allows_in_step: Whether vLLM may run a request in the step that starts its load.
        step_tokens_max: The most tokens that one request computes in a step.
        pin_wait_s: How long the planning of a step may wait for pins, in all.
    """

    _pinner: Pinner | None
    _steps: StepTimes
    _allows_in_step: bool
    _step_tokens_max: int
    _pin_wait_s: float
    _clock: Callable[[], float]
    rate: CopyRate = attrs.field(factory=CopyRate, init=False)
    _last_pin_id: int = attrs.field(default=0, init=False)
    _open: list[TransferLease] = attrs.field(factory=list, init=False)
    _counts: dict[str, int] = attrs.field(factory=NO_OVERLAP.copy, init=False)
    # Of the step that vLLM is planning.
    _planned: dict[int, Overlap] = attrs.field(factory=dict, init=False)
    _waited_s: float = attrs.field(default=0.0, init=False)

    @property
    def is_active(self) -> bool:
        """Whether loads may overlap now. Only workers that can overlap report a rate."""
        return self.rate.is_usable(self._clock())

    def in_step(self, parts: Sequence[LeasePart], epoch: int, new_tokens: int) -> Overlap | None:
        """Pins the objects of a load if it can hide behind the step that vLLM is planning."""
        if not self._allows_in_step:
            return None
        copy_s, hide_s = self._predict(parts, new_tokens)
        total_s = copy_s + sum(one.copy_s for one in self._planned.values() if one.in_step)
        # Background loads take half of the bus until they end.
        beside = sum(lease.block_count for lease in self._open if lease.ranks_silent)
        total_s += min(total_s, self.rate.predict_s(beside))
        if total_s > hide_s or total_s * self.rate.early_share > DELAY_S:
            return None
        return Overlap(self._last_pin_id, copy_s, hide_s, True) if self._pin(parts, epoch) else None

    def follow(self, lease: TransferLease, new_tokens: int, promised: Overlap | None) -> None:
        """Takes note of a new load. Unless it is ``promised``, tries to pin its objects now."""
        self._open.append(lease)
        if promised is not None:
            self._planned[lease.job_id] = promised
            self._counts["loads_in_step"] += 1
        elif self.is_active and self._pin(lease.parts, lease.epoch):
            copy_s, hide_s = self._predict(lease.parts, new_tokens)
            self._planned[lease.job_id] = Overlap(self._last_pin_id, copy_s, hide_s, False)
            self._counts["loads_head_start"] += 1

    def finish_step(self, metadata: StepMetadata, tokens: int, *, starts_requests: bool) -> None:
        """Completes the message of a step that computes ``tokens``."""
        metadata.last_pin_id, self._waited_s = self._last_pin_id, 0.0
        if self._open:
            planned, self._planned = self._planned, {}
            for plan in metadata.loads:
                plan.overlap = planned.get(plan.job_id)
            self._open = [lease for lease in self._open if lease.is_open]
            metadata.unread = [
                lease.job_id
                for lease in self._open
                if not _may_read(metadata, lease, starts_requests=starts_requests)
            ]
            if len(metadata.unread) < len(self._open):
                tokens = 0
        self._steps.note(tokens, self._clock())

    def note_answer(self, lease: TransferLease, answer: RankAnswer) -> None:
        """Learns from a load that a rank has timed."""
        if answer.early_share is None:
            self.rate.note_plain(lease.block_count, answer.seconds)
        else:
            self.rate.early_share = answer.early_share
            self.rate.note_layered(lease.block_count, answer.seconds, self._clock())

    def counters(self) -> dict[str, int]:
        return self._counts | {"overlap_pauses": self.rate.pauses}

    def close(self) -> None:
        if self._pinner is not None:
            self._pinner.close()

    def _predict(self, parts: Sequence[LeasePart], new_tokens: int) -> tuple[float, float]:
        """Returns how long a load takes, and how much of that its step may hide."""
        copy_s = self.rate.predict_s(sum(len(part.block_ids) for part in parts))
        return copy_s, self._steps.predict_s(min(new_tokens, self._step_tokens_max)) + DELAY_S

    def _pin(self, parts: Sequence[LeasePart], epoch: int) -> bool:
        # A pool in this process is asked even if the step may wait for no other process.
        if self._pinner is None or self._waited_s > max(self._pin_wait_s, DELAY_S):
            return False
        self._last_pin_id += 1
        asked = tuple(LookupPart(part.group_index, part.block_hashes) for part in parts)
        begun_s = self._clock()
        is_pinned = self._pinner.pin(
            LookupQuestion(self._last_pin_id, epoch, asked), self._pin_wait_s - self._waited_s
        )
        self._waited_s += self._clock() - begun_s
        return is_pinned


def _may_read(metadata: StepMetadata, lease: TransferLease, *, starts_requests: bool) -> bool:
    """Returns whether a step may be the first to read the blocks of an open load.

    vLLM hands the blocks out only after every rank has reported, and only to requests that start.
    Later steps of these requests run after the first one, which has waited for the whole load.
    """
    if lease.ranks_silent:
        return False
    if starts_requests or not metadata.stores:
        return starts_requests
    loaded = {block_id for part in lease.parts for block_id in part.block_ids}
    return any(
        not loaded.isdisjoint(unpack_ids(part.block_ids).tolist())
        for plan in metadata.stores
        for part in plan.parts
    )
