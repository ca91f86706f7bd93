# SPDX-License-Identifier: Apache-2.0
"""Gives umbp's disk its modelled time.

The real writer, index and prefetcher make all decisions, but the clock runs them in place of their
threads, and no bytes reach a data file. Reads share the disk's read rate, in the order in which
they begin. Writes take the rate that ``disk_write_bytes_per_s`` allows, and do not slow reads.
"""

import contextlib
import math
import shutil
import tempfile
import threading
import time
from collections.abc import Callable, Iterator, Sequence
from functools import partial
from types import SimpleNamespace
from typing import Any, Final
from unittest import mock

import attrs

from benchmarks.hits.clock.cases import Disk
from benchmarks.hits.clock.models import Model
from benchmarks.hits.clock.times import Times
from benchmarks.hits.connectors import Umbp, epoch_at_once
from benchmarks.hits.reports import Report
from umbp.backends.cache import prefetch
from umbp.backends.cache.disk import bounce, formats, health, probe, tier, writer
from umbp.backends.cache.disk.read_rate import ReadRate
from umbp.backends.host.pool import HostPool
from umbp.connector.metadata import WorkerMetadata
from umbp.errors import BackendError

_CALL_BYTES: Final = 64 << 20
"""The real bytes of one simulated read or write, unless a block is larger."""

_LOAD_S: Final = 15.0
"""A load from the disk fails after this time, which is half of the default ``timeout_ms``."""

_BUSY: Final = object()
"""Stands for a load among those of the prefetcher, which then stops after its present piece."""


def nothing(*_: Any, **__: Any) -> None:
    """Replaces a function. A mock would keep the arguments of every call."""


def _no_checksum(*_: Any) -> bytes:
    return bytes(16)


class NoThread:
    __init__ = start = join = nothing

    def is_alive(self) -> bool:
        return False


class Reads:
    """Takes the place of a disk's files. ``end_s`` is when the reads so far will have ended."""

    def __init__(
        self, bytes_per_s: float, on_busy: Callable[[], None], latency_s: float = 0.0
    ) -> None:
        self.latency_s = latency_s
        self.end_s = self.now_s = 0.0
        self._bytes_per_s, self._on_busy = bytes_per_s, on_busy
        self._lock = threading.Lock()

    def read(self, _: object, pages: Sequence[memoryview], offset: int) -> None:
        with self._lock:
            if self.end_s > self.now_s + _LOAD_S:
                raise BackendError("the disk is late")
            self.end_s += sum(map(len, pages)) / self._bytes_per_s
            if self.end_s >= self.now_s:
                self._on_busy()

    write = nothing


class TimedDisk(Umbp):
    """umbp's ``memory`` with a disk. A simulated byte stands for ``scale`` real ones."""

    def __init__(
        self, blocks: int, block_bytes: int, scale: float, disk: Disk, **options: Any
    ) -> None:
        rate = max(1, round(1e9 * disk.write_gb_per_s / scale))
        super().__init__(blocks, block_bytes, disk_write_bytes_per_s=rate, **options)
        self._scale, self._disk = scale, disk
        self._reads = Reads(1e9 * disk.read_gb_per_s / scale, self._stop_prefetch)
        self._write_s = self._due_s = 0.0
        self._load_ends_s: dict[int, float] = {}
        self._requests: dict[int, str] = {}

    @property
    def written_bytes(self) -> float:
        """The real bytes that the disk has written."""
        return float(self._writer.written_bytes * self._scale)

    def open(self, engine: Any) -> None:
        """See ``Connector``."""
        with mock.patch.object(tier, "ReadRate", partial(ReadRate, lambda: self._reads.end_s)):
            self._open_pool(engine)
        self._writer = self._tier._writer
        self._writer.store._io = self._reads
        with self._on_writer_time():
            self._writer._open()
        if self._disk.budget is not None:
            self._give_budget(self._disk.budget)

    def _open_pool(self, engine: Any) -> None:
        one_at_a_time, reads = threading.Lock(), self._reads

        def load(pool: HostPool, kind: Any, job: Any) -> Any:
            with one_at_a_time:
                result = plain(pool, kind, job)
                end_s = reads.end_s + reads.latency_s
                self._load_ends_s[job.job_id] = min(end_s, reads.now_s + _LOAD_S)
            return result

        plain = HostPool._run_from_tier
        with mock.patch.object(HostPool, "_run_from_tier", load):
            Umbp.open(self, engine)
        manager = self.workers[0].worker_side._pool._manager
        self._tier, self._prefetcher = manager.tier, manager._prefetcher

    def _give_budget(self, share: float) -> None:
        """Turns the budget on, after an earlier engine has left this share of it."""
        from umbp.backends.cache.disk import budget  # The judge's last release may lack it.

        folder, store = self._writer._share.folder, self._writer.store
        spent_bytes = (1 - share) * budget.daily_bytes(folder.path)
        budget.Budget(folder, store, is_on=True).allows(int(spent_bytes), is_closing=True)
        self._writer.budget = budget.Budget(folder, store, is_on=True)

    def pass_time(self, now_s: float) -> None:
        """Lets the disk write and prefetch until this time."""
        self._write_until(now_s)
        reads, prefetcher = self._reads, self._prefetcher
        reads.end_s, reads.now_s = max(reads.end_s, reads.now_s), now_s
        prefetcher._loads.discard(_BUSY)
        with contextlib.suppress(BackendError):
            while reads.end_s < now_s and (request := prefetcher._next()):
                prefetcher._serve(request)
        reads.end_s = max(reads.end_s, now_s)

    def execute(self, metadata: Any) -> tuple[list[Any], set[str]]:
        """See ``Connector``."""
        self._requests = {plan.job_id: plan.request_id for plan in metadata.loads}
        return super().execute(metadata)

    def split(self, report: Report) -> tuple[Report, list[Report]]:
        """Returns a step's report without the loads from the disk, and a report for each."""
        ends_s, self._load_ends_s = self._load_ends_s, {}
        if not ends_s:
            return report, []
        (message,), late = report.answers, []
        for answer in message.results:
            if answer.job_id in ends_s:
                name, due_s = {self._requests[answer.job_id]}, ends_s[answer.job_id]
                alone = [WorkerMetadata([answer])], report.received & name, report.failed & name
                late.append(Report(max(report.due_s, due_s), *alone))
        on_time = [a for a in message.results if a.job_id not in ends_s]
        rest = attrs.evolve(message, results=on_time)
        names = {self._requests[job_id] for job_id in ends_s}
        return Report(report.due_s, [rest], report.received - names, report.failed - names), late

    def _stop_prefetch(self) -> None:
        self._prefetcher._loads.add(_BUSY)

    def _write_until(self, now_s: float) -> None:
        if self._writer._has_news.is_set() or self._due_s <= now_s:
            self._writer._has_news.clear()
            with self._on_writer_time():
                while (due_s := self._writer._step(self._tier._bounce, False)) <= now_s:
                    self._write_s = max(self._write_s, due_s)
            self._due_s = due_s
        self._write_s = now_s

    @contextlib.contextmanager
    def _on_writer_time(self) -> Iterator[None]:
        # ``mock.patch`` would take too long for each step.
        vars(writer)["time"] = SimpleNamespace(
            monotonic=lambda: self._write_s, time_ns=time.time_ns
        )
        try:
            yield
        finally:
            vars(writer)["time"] = time


@contextlib.contextmanager
def open_disks(
    disk: Disk, pool: float, model: Model, times: Times, engine_count: int
) -> Iterator[list[TimedDisk]]:
    """Gives each engine a disk, and a pool of this many times its GPU's KV cache."""
    blocks, block_bytes = model.block_count, model.block_bytes
    scale = model.blocks.tokens * times.token_bytes / block_bytes

    capacity_bytes = int(disk.size * blocks * block_bytes)

    def volume(_: object) -> SimpleNamespace:
        return SimpleNamespace(total=capacity_bytes, used=0, free=math.inf)

    def objects_per_call(object_bytes: int, *_: int) -> int:
        return max(1, int(_CALL_BYTES / scale / object_bytes))

    with contextlib.ExitStack() as stack:
        folder = stack.enter_context(tempfile.TemporaryDirectory(prefix="umbp-hits-"))
        for patch in (
            epoch_at_once(),
            *(mock.patch.object(one, "Thread", NoThread) for one in (tier, prefetch, health)),
            *(
                mock.patch.object(one, "objects_per_call", objects_per_call)
                for one in (tier, writer)
            ),
            mock.patch.object(tier, "_START_S", 0.0),
            mock.patch.object(tier.logger, "disabled", True),
            mock.patch.object(tier.DiskTier, "is_late", False),
            mock.patch.object(probe.Probe, "run", nothing),
            mock.patch.object(bounce, "_copy", nothing),
            mock.patch.object(shutil, "disk_usage", volume),
            mock.patch.object(formats, "checksum", _no_checksum),
        ):
            stack.enter_context(patch)
        yield [
            TimedDisk(
                int(pool * blocks),
                block_bytes,
                scale,
                disk,
                disk_path=f"{folder}/{number}",
                disk_capacity_bytes=capacity_bytes,
                key_namespace="hits",
            )
            for number in range(engine_count)
        ]
