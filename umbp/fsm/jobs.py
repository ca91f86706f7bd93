# SPDX-License-Identifier: Apache-2.0
"""The lifecycle of a job, as a table. A job is one rank's part of a transfer.

A worker reports to vLLM and to umbp's scheduler side:

* It sends vLLM at most one report about each load, and none about stores.
* It sends the scheduler side one *result* for each job, after the backend has stopped using the
  job's blocks. The scheduler side frees the blocks only when it has the result of every rank.

The worker may report a load to vLLM while the backend still works on it. A load that takes too long
is *stalled*, and reported as failed. A load whose copies are queued on the GPU is *arriving*. It is
reported as finished, and the GPU waits for the copies. In both cases, the worker also sends the
scheduler side an early notice, which keeps the blocks pinned until the result comes.
A load that the scheduler side has promised to vLLM starts as ``REPORTED``.

If an event has no row for a state, the worker raises ``IllegalTransition`` and changes nothing.
"""

import enum
from collections.abc import Mapping
from typing import Any, Final

import attrs

from umbp.fsm.compile import build_machine, compile_dispatch
from umbp.fsm.table import STAY, Row


class JobState(enum.Enum):
    """State of one rank's part of a load or store. A job starts in one of ``JOB_STARTS``."""

    STORING = "storing"
    """A store runs, so the backend may read its GPU blocks."""
    LOADING = "loading"
    """A load may write its GPU blocks. A request waits for them, but no forward pass does."""
    SYNC_LOADING = "sync_loading"
    """A load may write its GPU blocks, and a forward pass waits for them."""
    ARRIVING = "arriving"
    """All copies of a load are queued on the GPU, and vLLM has no report yet."""
    REPORTED = "reported"
    """vLLM believes that the load has finished. The GPU waits for its last bytes."""
    STALLED = "stalled"
    """vLLM believes that the load has failed. The backend may still write the blocks."""
    ENDED = "ended"
    """The backend no longer uses the blocks, and the scheduler side gets the result."""
    UNSAFE = "unsafe"
    """vLLM may compute with blocks that the load did not fill, so the engine must stop."""


class JobSucceeded:
    """The backend has copied every byte of the job."""


class JobOutdated:
    """The backend has loaded every byte, but the cache was reset after the load was planned."""


class JobFailed:
    """The backend gave up on the job, or never started it."""


class JobStalled:
    """The backend cannot finish the job in time, and may still use the blocks."""


class JobArriving:
    """The backend has queued every copy of a load on the GPU, so only the GPU can fail."""


class EngineIdled:
    """vLLM computes nothing in this step, so an arriving load is reported as finished at once."""


class RestHidden:
    """The rest of an arriving load is short enough to overlap with the step that reads it."""


class LoadReport(enum.Enum):
    """What the worker tells vLLM about a load. The values name fields of ``KVConnectorOutput``."""

    FINISHED = "finished_recving"
    FAILED = "finished_recving, failed_recving"
    INVALID = "invalid_block_ids"


class JobStatus(enum.Enum):
    """What the worker tells the scheduler side of umbp about a job."""

    SUCCEEDED = "succeeded"
    FAILED = "failed"
    STALLED = "stalled, result follows"
    ARRIVING = "arriving, result follows"


@attrs.frozen
class Report:
    """What a worker tells vLLM and the scheduler side about a job. None: vLLM is told nothing."""

    to_vllm: LoadReport | None
    to_scheduler: JobStatus


_S = JobState
_SUCCEED_QUIETLY: Final = Report(None, JobStatus.SUCCEEDED)
_FAIL_QUIETLY: Final = Report(None, JobStatus.FAILED)
_FINISH: Final = Report(LoadReport.FINISHED, JobStatus.SUCCEEDED)
_FAIL: Final = Report(LoadReport.FAILED, JobStatus.FAILED)
_FAIL_SYNC: Final = Report(LoadReport.INVALID, JobStatus.FAILED)
_FAIL_EARLY: Final = Report(LoadReport.FAILED, JobStatus.STALLED)
_FINISH_EARLY: Final = Report(LoadReport.FINISHED, JobStatus.ARRIVING)

JOB_TABLE: Final = (
    # Stores.
    Row(JobSucceeded, (_S.STORING,), _S.ENDED, _SUCCEED_QUIETLY),
    Row(JobFailed, (_S.STORING,), _S.ENDED, _FAIL_QUIETLY),
    Row(JobStalled, (_S.STORING,), STAY),
    # Loads between steps.
    Row(JobSucceeded, (_S.LOADING, _S.ARRIVING), _S.ENDED, _FINISH),
    Row(JobOutdated, (_S.LOADING, _S.ARRIVING), _S.ENDED, _FAIL),
    Row(JobFailed, (_S.LOADING, _S.ARRIVING), _S.ENDED, _FAIL),
    Row(JobStalled, (_S.LOADING, _S.ARRIVING), _S.STALLED, _FAIL_EARLY),
    Row(JobArriving, (_S.LOADING,), _S.ARRIVING),
    Row(EngineIdled, (_S.ARRIVING,), _S.REPORTED, _FINISH_EARLY),
    Row(RestHidden, (_S.ARRIVING,), _S.REPORTED, _FINISH_EARLY),
    # vLLM believes that the load has finished. A reset since then has emptied vLLM's cache, too.
    Row(JobSucceeded, (_S.REPORTED,), _S.ENDED, _SUCCEED_QUIETLY),
    Row(JobOutdated, (_S.REPORTED,), _S.ENDED, _SUCCEED_QUIETLY),
    Row(JobFailed, (_S.REPORTED,), _S.UNSAFE),
    Row(JobStalled, (_S.REPORTED,), STAY),
    # vLLM believes that the load has failed.
    Row(JobSucceeded, (_S.STALLED,), _S.ENDED, _SUCCEED_QUIETLY),
    Row(JobOutdated, (_S.STALLED,), _S.ENDED, _FAIL_QUIETLY),
    Row(JobFailed, (_S.STALLED,), _S.ENDED, _FAIL_QUIETLY),
    Row(JobArriving, (_S.STALLED,), STAY),
    # Loads that a forward pass waits for. If one has stalled, the pass can neither read nor
    # recompute its blocks.
    Row(JobSucceeded, (_S.SYNC_LOADING,), _S.ENDED, _SUCCEED_QUIETLY),
    Row(JobOutdated, (_S.SYNC_LOADING,), _S.ENDED, _FAIL_SYNC),
    Row(JobFailed, (_S.SYNC_LOADING,), _S.ENDED, _FAIL_SYNC),
    Row(JobStalled, (_S.SYNC_LOADING,), _S.UNSAFE),
)  # fmt: skip


def unheard_report(*, is_awaited: bool) -> Report:
    """Returns the report that fails a job of a dropped step.

    vLLM hears of the failure only if the job ``is_awaited``, as only loads between steps are.
    """
    return _FAIL if is_awaited else _FAIL_QUIETLY


JOB_STARTS: Final = (_S.STORING, _S.LOADING, _S.SYNC_LOADING, _S.REPORTED)

_BACKEND_LIMIT: Final = (
    "The backend drops a job that has not begun within `timeout_ms`. If a running job takes "
    "longer, the backend reports a stall. A copy inside the engine stops the engine after ten "
    "minutes, or after `timeout_ms` if the user has set that."
)

JOB_BOUNDS: Final = {
    _S.STORING: _BACKEND_LIMIT,
    _S.LOADING: _BACKEND_LIMIT,
    _S.SYNC_LOADING: (
        "The worker stops the engine after ten minutes, or after twice `timeout_ms` if the user "
        "has set that."
    ),
    _S.ARRIVING: "As for LOADING.",
    _S.REPORTED: "As for LOADING.",
    _S.STALLED: (
        "As for LOADING. Nothing waits for the job, and its blocks stay pinned until it ends."
    ),
}
"""What limits the time that a job spends in each state, except the final states."""

JOB_MACHINE: Final = build_machine(JobState, JOB_TABLE)

JOB_STEPS: Final[Mapping[JobState, Mapping[type[Any], tuple[JobState, Report | None]]]] = {
    state: {event: (dest, row.effect) for event, (dest, row) in rows.items()}
    for state, rows in compile_dispatch(JOB_MACHINE, JobState).items()
}
"""``JOB_STEPS[state][event] -> (next state, report)``"""
