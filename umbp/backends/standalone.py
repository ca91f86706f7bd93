# SPDX-License-Identifier: Apache-2.0
"""The ``standalone`` backend: MORI's server has one pool of host memory for all engines of a host.

``umbp_standalone_server`` owns the pool. Workers share their bounce buffers with it, and it copies
between these buffers and its pool. It never maps the GPU KV cache. The scheduler asks the server
through a client of its own (``umbp.backends.mori.lookup``).

umbp handles these faults:

* If the server hangs, calls to it do not return. The job fails after its timeout, which frees its
  blocks. It keeps its bounce buffers, and no other job starts until the call returns.
* If the server dies, calls fail at once. umbp attempts no jobs until a server listens again. The
  worker then shares its buffers again (``umbp.backends.mori.server.link``).
* If a worker dies, another process frees its memory (``umbp.backends.mori.server.client_ids``).
* If the server returns wrong bytes, the load fails its checksum (``umbp.backends.mori.checksums``).
  No client can delete an object, so the worker stops reading it, and lets the server evict it.
"""

import contextlib
import logging
import time
from collections.abc import Sequence
from functools import partial
from itertools import compress
from typing import Final

from umbp.backends.base import (
    BACKEND_API,
    Footprint,
    HostSite,
    JobResult,
    KVMemory,
    MemoryRegion,
    PoolStats,
    Prefix,
    SchedulerSite,
    SharedBackend,
    TransferJob,
    TransferOutcome,
    WorkerSite,
)
from umbp.backends.job_runner import JobLanes, StallPolicy, TransferKind
from umbp.backends.mori.checksums import NAME_PREFIX, WrongObjects
from umbp.backends.mori.client import MoriClient, server_config
from umbp.backends.mori.columns import GroupColumns, group_columns
from umbp.backends.mori.library import MoriLibrary, load_mori
from umbp.backends.mori.link import LinkedClient
from umbp.backends.mori.lookup import MoriLookup
from umbp.backends.mori.options import DEVICE_TYPES, MoriBackend, require_device
from umbp.backends.mori.pool import RefreshingPool
from umbp.backends.mori.probe import prove_server_transfers
from umbp.backends.mori.refresh import LeaseBudget
from umbp.backends.mori.server import checks
from umbp.backends.mori.server.address import ServerAddress
from umbp.backends.mori.server.client_ids import ClientId, release_dead_clients
from umbp.backends.mori.server.facts import DEFAULT_CAPACITY_BYTES, ServerFacts
from umbp.backends.mori.server.link import MoriLink
from umbp.backends.mori.server.options import StandaloneOptions
from umbp.backends.mori.server.process import (
    ServerSettings,
    ensure_started,
    require_plausible,
    server_read_lease_ms,
    wait_until_listening,
)
from umbp.backends.mori.transfers import Transfers, move_job, open_checked_transfers
from umbp.backends.shared_epoch import SharedEpoch
from umbp.errors import BackendError, BackendUnavailable
from umbp.machine.finding import Finding
from umbp.options import format_size
from umbp.utils.timeouts import bounded_call

logger = logging.getLogger(__name__)

_BYTES_PER_PUT: Final = 16 << 20
"""Maximum size of one put. A larger object gets a put of its own. A put fails if the pool has too
little free space. With MORI's watermarks, a pool of at least 160 MiB keeps this much free."""

_RECONNECT_TIMEOUT_MS: Final = 2000
"""How long to wait for a restarted server, or for a server that must give back the buffers."""

_WRONG_S: Final = 600.0
"""How long a worker does not read a wrong object, unless it sees that the object is gone. Another
engine may have stored it again by then."""


class StandalonePool(RefreshingPool):
    """One worker's connection to the server."""

    def __init__(self, options: StandaloneOptions, site: WorkerSite, library: MoriLibrary) -> None:
        runner = JobLanes.by_kind(
            self._run,
            thread_count=options.transfer_threads,
            queue_limit=options.queue_limit,
            timeout_ms=site.transfer_timeout_ms,
            name=f"umbp-standalone-{site.rank}",
            on_stall=StallPolicy.GIVE_UP,
        )
        super().__init__(runner)
        self._options = options
        self._site = site
        self._library = library
        self._address = options.server_address()
        self._connect_timeout_ms = options.startup_timeout_ms
        self._columns: dict[int, GroupColumns] = {}
        self._transfers: Transfers | None = None
        self._client_id = ClientId(self._address)
        self._facts = ServerFacts()
        self._budget = LeaseBudget(0, 0, site)
        self._size_problem: tuple[str, str] | None = None
        self._link = MoriLink(self._address, self._connect, self._share)
        self._wrong = WrongObjects(_WRONG_S)

    def register(self, memory: KVMemory) -> None:
        """Shares the bounce buffers with the server.

        The first call also connects, frees what crashed engines left in the server, and tests a
        transfer. After a later call, the next job shares the memory.
        """
        if self._transfers is not None:
            raise BackendError("KV memory is already registered")
        is_first = not self._columns
        self._columns = group_columns(memory)
        _require_devices(memory)
        self._transfers = transfers = open_checked_transfers(
            memory,
            self._wrong,
            reaches_device=True,
            device_staging=self._options.device_staging,
            thread_count=self._options.transfer_threads,
        )
        if not is_first:
            # The next job gives the server access, so an engine can wake up without its server.
            self._link.prepare_again()
            return
        try:
            release_dead_clients(self._address)
        except BackendUnavailable as error:
            logger.warning("the server keeps the buffers of engines that have crashed: %s", error)
        # If the server hangs, the calls do not return.
        bounded_call(
            lambda: prove_server_transfers(self._link.client().client, transfers.regions),
            2 * self._options.startup_timeout_ms / 1000,
            f"the server at {self._address} did not register KV memory",
        )
        self._connect_timeout_ms = min(self._connect_timeout_ms, _RECONNECT_TIMEOUT_MS)

    def unregister(self) -> None:
        """Ends the server's access to the bounce buffers. Objects stay in the server.

        If the server does not answer, logs a warning.
        """
        if self._transfers is not None:
            self._take_back(_RECONNECT_TIMEOUT_MS / 1000)

    def _take_back(self, timeout_s: float) -> bool:
        """Makes the server unmap all memory of this worker. Returns whether it did in time."""
        # Keep the buffers allocated until the server has unmapped them.
        _transfers, self._transfers = self._transfers, None
        client = self._link.current
        if client is None or self._address.listener() is None:
            return False
        try:
            bounded_call(
                # MORI drops all registrations of a client together.
                lambda: client.deregister(client.sink),
                timeout_s,
                f"the server at {self._address} did not give KV memory back",
            )
        except (BackendError, RuntimeError) as error:
            logger.warning("%s; the server may keep this memory until the engine has ended", error)
            return False
        return True

    def contains(self, keys: Sequence[bytes]) -> Sequence[bool]:
        """Returns, for each key, whether the server has it. Waits while the server hangs."""
        client = self._link.client().client
        return client.contains(client.names(keys))

    def stats(self) -> PoolStats:
        """Returns this rank's share of the pool's capacity, or 0 if that is unknown.

        The capacity is that of the last connected server, or else the option's. This method does
        not ask the server.
        """
        # The shares of all ranks add up to the whole.
        share_bytes = (self._pool_bytes + self._site.rank) // self._site.rank_count
        return PoolStats(share_bytes, checksum_failures=self._wrong.count)

    @property
    def _pool_bytes(self) -> int:
        return self._facts.capacity_bytes or self._options.capacity_bytes or 0

    def close(self, timeout_s: float) -> None:
        """Ends the server's access to memory, and the connection. Objects stay in the server."""
        give_up_s = time.monotonic() + timeout_s
        self._refresher.close(timeout_s)
        is_clean = False
        if self._runner.close(max(0.0, give_up_s - time.monotonic())):
            left_s = max(0.0, give_up_s - time.monotonic())
            is_clean = self._take_back(min(left_s, _RECONNECT_TIMEOUT_MS / 1000))
        else:
            logger.warning("a transfer still runs; its KV memory stays allocated")
        self._link.close()
        self._client_id.give_up(is_clean=is_clean)

    def _refresh(self, prefix: Prefix) -> Sequence[bool]:
        client = self._link.client().client
        names = client.names(prefix.keys)
        found = client.contains(names)
        usable = self._wrong.usable(names, found)
        client.refresh(self._budget.choose(prefix, names, usable, self._columns))
        return found

    def _connect(self, address: str) -> MoriClient:
        # A new server may have other settings.
        self._facts = facts = ServerFacts.read(self._address)
        # Another engine may have been first, with a size that it has chosen.
        problem = None if self._site.has_chosen_size else self._options.size_problem(facts)
        if problem and problem != self._size_problem and self._site.rank == 0:
            logger.warning("%s; %s", *problem)
        self._size_problem = problem
        self._budget = LeaseBudget(
            self._pool_bytes or DEFAULT_CAPACITY_BYTES,
            server_read_lease_ms(self._address)
            or facts.read_lease_ms
            or self._options.read_lease_ms,
            self._site,
        )
        return self._client_id.claim(
            lambda: MoriClient(
                self._library,
                server_config(self._library, address, timeout_ms=self._connect_timeout_ms),
                put_retries=self._options.put_retries,
                objects_per_put=lambda object_bytes: max(1, _BYTES_PER_PUT // object_bytes),
                is_shared=True,
                owner=NAME_PREFIX,
            )
        )

    def _share(self, client: MoriClient) -> None:
        """Gives the server access to all memory that transfers and refreshes use."""
        transfers = self._transfers
        if transfers is not None:
            transfers.share(partial(self._require, client), partial(self._offer, client))
            self._require(client, client.sink)

    def _offer(self, client: MoriClient, region: MemoryRegion) -> bool:
        """Shares a bounce buffer on a GPU with the server. Returns False if that is impossible."""
        index = region.device_index
        if index is None:
            return False
        if self._facts.has_gpu(index) and client.share(region):
            return True
        logger.info(
            "the server at %s cannot reach this worker's GPU as its GPU %d; KV goes through host "
            "memory, which takes more CPU time",
            self._address,
            index,
        )
        return False

    def _require(self, client: MoriClient, region: MemoryRegion) -> None:
        if client.share(region):
            return
        if self._address.listener() is None:
            raise BackendUnavailable(f"no server listens at {self._address}")
        raise BackendError(
            f"{format_size(region.size_bytes)} of {region.device_type} memory at "
            f"{region.address:#x} cannot be shared with the server: its log says why"
        )

    def _run(self, kind: TransferKind, job: TransferJob) -> JobResult:
        """Executes one job, on a thread of the runner. Without a server, it is not attempted.

        If all objects fail and the server may have restarted, it tries once more.
        """
        if kind is TransferKind.STORE:
            self._refresher.catch_up()
        try:
            if self._runner.is_stalled:  # Loads and stores wait for the same server.
                raise BackendUnavailable("another transfer has stalled")
            linked = self._link.client()
        except BackendUnavailable as error:
            return JobResult(job.job_id, TransferOutcome.NOT_ATTEMPTED, reason=str(error))
        result = self._move(linked, kind, job)
        if 0 < len(result.failed_keys) == job.object_count and self._link.check_server(linked):
            # If there is no second try, the first result counts, because it may have moved bytes.
            with contextlib.suppress(BackendUnavailable):
                result = self._move(self._link.client(), kind, job)
        return result

    def _move(self, linked: LinkedClient, kind: TransferKind, job: TransferJob) -> JobResult:
        if self._transfers is None:
            raise BackendError("the pool has no KV memory")
        if kind is TransferKind.STORE:
            self._forget_evicted(linked.client, job)
        return move_job(
            kind,
            job,
            linked.client,
            self._columns,
            self._transfers,
            access=self._runner.access(kind, job),
            announce=self._announce_job(job),
        )

    def _forget_evicted(self, client: MoriClient, store: TransferJob) -> None:
        """Lets loads read the wrong objects again that are gone, and that this store replaces."""
        if not self._wrong.count:
            return
        names = client.names([key for part in store.parts for key in part.keys])
        if wrong := [name for name in names if name in self._wrong]:
            self._wrong.forget(set(wrong).difference(compress(wrong, client.contains(wrong))))


def _require_devices(memory: KVMemory) -> None:
    kinds = {region.device_type for region in memory.regions}
    if not kinds <= set(DEVICE_TYPES):
        raise BackendError(f"MORI does not move memory of device type {', '.join(sorted(kinds))}")


class StandaloneBackend(MoriBackend, SharedBackend):
    """Opens a ``StandalonePool`` in each worker, and a lookup client in the scheduler."""

    api = BACKEND_API
    options_type = StandaloneOptions
    finds_replicated_groups = follows_shards = True
    serves_one_host = True

    @classmethod
    def check_host(cls, options: StandaloneOptions, site: HostSite) -> None:
        super().check_host(options, site)
        if not site.has_workers:
            return
        address = options.server_address()
        if options.auto_start and address.listener() is None:
            address.check_private()
            if options.capacity_bytes is not None:
                require_plausible(_settings(options))
        elif address.path.parent.exists():
            address.require_private()

    @classmethod
    def footprint(cls, options: StandaloneOptions, site: HostSite) -> Footprint:
        return checks.footprint(options, site)

    @classmethod
    def check_server(cls, options: StandaloneOptions) -> Finding:
        """See ``HasServer``."""
        return checks.check_server(options)

    @classmethod
    def try_server(
        cls, options: StandaloneOptions, size_bytes: int, stack: contextlib.ExitStack
    ) -> StandaloneOptions:
        """See ``HasServer``."""
        return checks.try_server(options, size_bytes, stack)

    @classmethod
    def stages_kv(cls, options: StandaloneOptions) -> bool:
        """Returns True on every device, whatever option ``device_staging`` says."""
        return True

    @classmethod
    def keeps_one_copy(cls, options: StandaloneOptions) -> bool:
        return options.dedup_tp_replicated_kv

    @classmethod
    def restorable_bytes(cls, options: StandaloneOptions, rank_count: int) -> int:
        return options.pool_bytes()

    @classmethod
    def open_worker(cls, options: StandaloneOptions, site: WorkerSite) -> StandalonePool:
        """Opens a worker's connection to the server. With ``auto_start``, may start the server."""
        require_device("standalone", site)
        library = load_mori(options.log_level)
        _find_server(options)
        return StandalonePool(options, site, library)

    @classmethod
    def open_lookup(cls, options: StandaloneOptions, site: SchedulerSite) -> MoriLookup:
        """Opens the scheduler's lookup client. This client does not register the GPU KV cache."""
        library = load_mori(options.log_level)
        address = _find_server(options)
        timeouts_ms = iter((options.startup_timeout_ms,))

        def connect(spelled: str) -> MoriClient:
            timeout_ms = next(timeouts_ms, _RECONNECT_TIMEOUT_MS)
            return MoriClient(
                library,
                server_config(library, spelled, timeout_ms=timeout_ms),
                put_retries=0,
                is_shared=True,
            )

        link = MoriLink(address, connect, lambda _: None)
        try:
            bounded_call(
                link.client,
                2 * options.startup_timeout_ms / 1000,
                f"the server at {address} did not answer",
            )
        except BaseException:
            link.close()  # The call may still create a client.
            raise
        return MoriLookup(link, site, owner=NAME_PREFIX)

    @classmethod
    def open_epoch(cls, options: StandaloneOptions) -> SharedEpoch:
        """Opens the epoch file, which is beside the server's socket."""
        return SharedEpoch(options.server_address().beside(".epoch"))


def _settings(options: StandaloneOptions) -> ServerSettings:
    """Returns the settings of the server that ``auto_start`` starts."""
    return ServerSettings(
        address=options.server_address(),
        capacity_bytes=options.capacity_bytes or DEFAULT_CAPACITY_BYTES,
        read_lease_ms=options.read_lease_ms,
        log_level=options.log_level,
    )


def _find_server(options: StandaloneOptions) -> ServerAddress:
    """Waits for a server and returns its address. With ``auto_start``, starts a missing server."""
    address = options.server_address()
    give_up_s = time.monotonic() + options.startup_timeout_ms / 1000
    if options.auto_start:
        ensure_started(_settings(options), give_up_s)
    wait_until_listening(address, give_up_s)
    address.require_private()
    return address
