# SPDX-License-Identifier: Apache-2.0
"""Runs one job of a pool to its end."""

import time
from collections.abc import Callable

from umbp.backends.base import TransferJob, TransferOutcome, TransferPart, WorkerPool


def transfer(pool: WorkerPool, start: Callable[[TransferJob], None], part: TransferPart) -> float:
    """Returns how long the job has taken."""
    begun_s = time.monotonic()
    start(TransferJob(0, (part,), begun_s + 60))
    while not (results := pool.poll()):
        pool.wait(0.01)
    assert results[0].outcome is TransferOutcome.DONE, results[0].reason
    return time.monotonic() - begun_s
