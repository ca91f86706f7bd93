# SPDX-License-Identifier: Apache-2.0
"""Cores that write a trace."""

from pathlib import Path

from umbp.fsm import (
    BlocksFilled,
    ComputeAdmitted,
    Core,
    CoreLimits,
    LeasePart,
    LeaseSent,
    LookupAnswered,
    LookupAsked,
    RankSucceeded,
    RequestFinished,
)
from umbp.trace.recorder import ObservedCore, TraceFile

PARTS = (LeasePart(0, (b"",) * 4, (4, 5, 6, 9)),)

LARGE = 1 << 20


def traced(path: Path, bytes_max: int = LARGE, epoch: int = 0) -> Core:
    return ObservedCore(
        CoreLimits(
            hash_tokens=16,
            rank_count=2,
            lookup_timeout_s=1.0,
            transfer_timeout_s=5.0,
            lazy_blocks_max=8,
        ),
        epoch,
        file=TraceFile(path, bytes_max),
    )


def store(core: Core, request_id: str, now_s: float) -> int:
    """Lets a request miss, run and store; returns the job."""
    core.step(LookupAsked(request_id, object(), 0, 64, 64), now_s)
    question_id = core.requests[request_id].question_id
    assert question_id is not None
    core.step(LookupAnswered(request_id, question_id, 0, hit=object()), now_s + 0.1)
    core.step(ComputeAdmitted(request_id, 0), now_s + 0.2)
    (command,) = core.step(BlocksFilled(request_id, 0, 64, PARTS), now_s + 0.3)
    job_id: int = command.lease.job_id  # type: ignore[union-attr]
    core.step(LeaseSent(job_id), now_s + 0.4)
    return job_id


def whole_life(core: Core, request_id: str, now_s: float) -> None:
    job_id = store(core, request_id, now_s)
    core.step(RequestFinished(request_id), now_s + 0.5)
    core.step(RankSucceeded(job_id, 0), now_s + 0.6)
    core.step(RankSucceeded(job_id, 1), now_s + 0.7)
