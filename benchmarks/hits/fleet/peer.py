# SPDX-License-Identifier: Apache-2.0
"""vLLM's ``OffloadingConnector`` with its real tiering manager, over an ideal shared tier.

That tier has no limit, and its lookups and files cost nothing. Only its link has umbp's rate.
"""

import contextlib
import heapq
import math
from collections.abc import Callable, Iterator
from types import SimpleNamespace
from typing import Any
from unittest import mock

from vllm.v1.kv_offload.base import LookupResult
from vllm.v1.kv_offload.tiering import factory, spec
from vllm.v1.kv_offload.tiering.base import JobResult
from vllm.v1.kv_offload.tiering.example.manager import ExampleSecondaryTierManager

from benchmarks.hits.clock.run import Run
from benchmarks.hits.connectors import CONNECTORS, Counted
from benchmarks.hits.fleet.store import LATENCY_S


class _Tier(ExampleSecondaryTierManager):  # type: ignore[misc]
    """One replica's tier. ``files`` says when each key shows, and ``block_s`` is a block's time."""

    run: Run
    files: dict[Any, float]
    block_s: float

    def __init__(self, *arguments: Any, **named: Any) -> None:
        super().__init__(*arguments, **named)
        self._number = len(self.run.engines)
        self._due: list[tuple[float, int]] = []
        self._read_end_s = self._write_end_s = 0.0

    def lookup(self, key: Any, _: object) -> Any:
        is_there = self.files.get(key, math.inf) <= self.run.now_s
        return LookupResult.HIT if is_there else LookupResult.MISS

    def submit_store(self, job: Any) -> None:
        end_s = self.run.now_s
        for key in job.keys:
            if key not in self.files:
                self._write_end_s = max(self._write_end_s, self.run.now_s) + self.block_s
                end_s = self.files[key] = self._write_end_s + LATENCY_S
        heapq.heappush(self._due, (end_s, job.job_id))

    def submit_load(self, job: Any) -> None:
        run, count = self.run, len(job.keys) if job.materialize() else 0
        self._read_end_s = max(self._read_end_s, run.now_s) + count * self.block_s
        end_s = self._read_end_s + LATENCY_S if count else run.now_s
        heapq.heappush(self._due, (end_s, job.job_id))
        # It needs a few steps to see the load's end, which the clock would run as one.
        for pause_s in (0, 0.01, 0.02):
            run.after(end_s - run.now_s + pause_s, self._wake)

    def get_finished_jobs(self) -> list[Any]:
        done = []
        while self._due and self._due[0][0] <= self.run.now_s:
            job_id = heapq.heappop(self._due)[1]
            done.append(JobResult(job_id=job_id, success=True, transfer_time=0.0))
        return done

    def _wake(self) -> None:
        self.run.engines[self._number]._wake(self.run.now_s)


def _region(*, num_chunks: int, **_: object) -> SimpleNamespace:
    view = memoryview(bytearray(8 * num_chunks)).cast("B", (num_chunks, 8))
    return SimpleNamespace(create_kv_memoryview=lambda: view, cleanup=lambda: None)


@contextlib.contextmanager
def tiered(
    run: Run, blocks: int, block_bytes: int, block_s: float
) -> Iterator[Callable[[], Counted]]:
    """Gives a function that makes the connector of the next replica."""
    tier = type("Tier", (_Tier,), {"run": run, "files": {}, "block_s": block_s})
    options = {"spec_name": "TieringOffloadingSpec", "tier_poll_interval_s": 0}
    with (
        mock.patch.object(spec, "SharedOffloadRegion", _region),
        mock.patch.dict(factory.SecondaryTierFactory._registry, example=lambda: tier),
    ):
        yield lambda: CONNECTORS["offloading-answers"](
            blocks, block_bytes, secondary_tiers=[{"type": "example"}], **options
        )
