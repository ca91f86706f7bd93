# SPDX-License-Identifier: Apache-2.0
"""Base classes for the pools of MORI's backends.

MORI does not report which objects it evicts, how many objects it holds, or how full the pool is.
"""

import abc
import logging
from collections.abc import Sequence
from concurrent.futures import Future

import attrs

from umbp.backends.base import JobResult, KVMemory, PoolStats, Prefix, TransferJob
from umbp.backends.job_runner import JobPool, JobQueue, TransferKind
from umbp.backends.mori.client import MoriClient
from umbp.backends.mori.columns import GroupColumns, group_columns
from umbp.backends.mori.library import MoriLibrary
from umbp.backends.mori.probe import prove_transfers
from umbp.backends.mori.refresh import RefreshQueue
from umbp.backends.mori.transfers import ObjectClient, Transfers, move_job, open_transfers
from umbp.errors import BackendError

logger = logging.getLogger(__name__)


@attrs.frozen
class Opened:
    """The state of an open pool. ``transfers`` is None while no GPU KV cache is registered."""

    client: MoriClient
    columns: dict[int, GroupColumns]
    transfers: Transfers | None = None


class RefreshingPool(JobPool):
    """A pool that refreshes prefixes on a thread. Subclasses must close ``_refresher``."""

    def __init__(self, runner: JobQueue) -> None:
        super().__init__(runner)
        self._refresher = RefreshQueue(self._refresh)

    def refresh(self, prefix: Prefix) -> Future[Sequence[bool]]:
        return self._refresher.submit(prefix)

    @abc.abstractmethod
    def _refresh(self, prefix: Prefix) -> Sequence[bool]:
        """Refreshes objects, and returns which of them exist. May block."""


class ClientPool(RefreshingPool):
    """Keeps objects in the pool of a MORI client, and registers the GPU KV cache with it."""

    def __init__(
        self,
        runner: JobQueue,
        library: MoriLibrary,
        *,
        capacity_bytes: int,
        thread_count: int,
        device_staging: bool | None,
    ) -> None:
        super().__init__(runner)
        self._library = library
        self._capacity_bytes = capacity_bytes
        self._thread_count = thread_count
        self._device_staging = device_staging
        self._opened: Opened | None = None

    @abc.abstractmethod
    def _open_client(self, object_sizes: Sequence[int]) -> MoriClient:
        """Creates the client for these object sizes. Sets ``_capacity_bytes`` to the pool size."""

    def _close_client(self, client: MoriClient, *, is_busy: bool) -> None:
        """Frees the pool. If a call still runs, the pool stays allocated until the call returns."""
        client.close()

    def _client_for_jobs(self, client: MoriClient) -> ObjectClient:
        """Returns the client through which jobs load and store: by default ``client``."""
        return client

    def _open_transfers(self, memory: KVMemory, columns: dict[int, GroupColumns]) -> Transfers:
        return open_transfers(
            memory,
            columns,
            self._library,
            device_staging=self._device_staging,
            thread_count=self._thread_count,
        )

    def register(self, memory: KVMemory) -> None:
        """Registers the GPU KV cache with the client. Creates the client on the first call."""
        if self._opened is not None and self._opened.transfers is not None:
            raise BackendError("KV memory is already registered")
        columns = group_columns(memory)
        if self._opened is None:
            prove_transfers(self._library, memory)
            client = self._open_client([group.object_bytes for group in columns.values()])
            self._opened = Opened(client, columns)
            client.register(client.sink)
        transfers = self._open_transfers(memory, columns)
        for region in transfers.regions:
            self._opened.client.register(region)
        self._opened = attrs.evolve(self._opened, columns=columns, transfers=transfers)

    def unregister(self) -> None:
        opened = self._opened
        if opened is not None and opened.transfers is not None:
            for region in opened.transfers.regions:
                opened.client.deregister(region)
            self._opened = attrs.evolve(opened, transfers=None)

    def stats(self) -> PoolStats:
        return PoolStats(self._capacity_bytes)

    def close(self, timeout_s: float) -> None:
        is_idle = self._refresher.close(timeout_s)
        has_ended = self._runner.close(timeout_s)
        opened, self._opened = self._opened, None
        if opened is None:
            return
        if not has_ended:
            logger.warning("a transfer still runs; its pool and KV memory stay allocated")
        self._close_client(opened.client, is_busy=not (has_ended and is_idle))

    def _require_open(self) -> Opened:
        if self._opened is None:
            raise BackendError("the pool has no KV memory, or is closed")
        return self._opened

    def _run(self, kind: TransferKind, job: TransferJob) -> JobResult:
        """Executes one job. Transfer threads call this method."""
        if kind is TransferKind.STORE:
            self._refresher.catch_up()
        opened = self._require_open()
        if opened.transfers is None:
            raise BackendError("KV memory is not registered")
        client = self._client_for_jobs(opened.client)
        return move_job(
            kind,
            job,
            client,
            opened.columns,
            opened.transfers,
            access=self._runner.access(kind, job),
            announce=self._announce_job(job),
        )
