# SPDX-License-Identifier: Apache-2.0
"""The ``distributed`` backend: each worker is a node with a pool, and a master lists the objects.

A worker stores objects in its own pool and reports them to the master, so that other nodes can find
them. It loads its own objects from this pool, and objects of other nodes over RDMA. The scheduler
asks the master through a client of its own (``umbp.backends.mori.lookup``).

umbp handles these faults:

* If the master hangs, stores do not return. The first fails after its timeout, which frees its
  blocks, and no other store starts until it returns. Loads run on other threads. They continue,
  because a node can load its own objects without the master. A load that hangs fails, too.
* If the master dies, umbp attempts no stores. Loads continue. The nodes tell a new master which
  objects they hold.
* After a stall, MORI may return wrong bytes. The load then fails its checksum
  (``mori.checksums``), and umbp removes the object (``master.wrong_copies``).
* If the master has forgotten a running node, the node lists its objects again (``master.listing``).
* If an RDMA connection breaks, a second client takes over (``master.detour``). The pool stays.
"""

import functools
import logging
from collections.abc import Sequence

import attrs

from umbp.backends.base import (
    BACKEND_API,
    JobResult,
    KVMemory,
    PoolStats,
    Prefix,
    SchedulerSite,
    SharedBackend,
    TransferJob,
    TransferOutcome,
    WorkerSite,
)
from umbp.backends.job_runner import JobLanes, StallPolicy, TransferKind
from umbp.backends.mori.client import MoriClient
from umbp.backends.mori.columns import GroupColumns
from umbp.backends.mori.library import MoriLibrary, load_mori
from umbp.backends.mori.lookup import MoriLookup
from umbp.backends.mori.master.address import MasterAddress
from umbp.backends.mori.master.detour import Detour
from umbp.backends.mori.master.epochs import EpochMarkers, MasterEpoch
from umbp.backends.mori.master.index_size import allow_for_index
from umbp.backends.mori.master.link import MasterLink
from umbp.backends.mori.master.listing import Listing
from umbp.backends.mori.master.node import (
    READ_LEASE_MS,
    NodePlan,
    join_as_node,
    join_to_ask,
    node_identity,
    node_read_lease_ms,
    owner_of_objects,
    plan_node,
)
from umbp.backends.mori.master.options import DistributedOptions
from umbp.backends.mori.master.refresh import refresh_on_nodes
from umbp.backends.mori.master.small_pages import warn_of_small_pages
from umbp.backends.mori.master.standby import open_standby
from umbp.backends.mori.master.watch import Watch
from umbp.backends.mori.master.wrong_copies import WrongCopies
from umbp.backends.mori.options import MoriBackend, require_device
from umbp.backends.mori.pool import ClientPool
from umbp.backends.mori.refresh import LeaseBudget
from umbp.backends.mori.rpc import RpcChannel
from umbp.backends.mori.transfers import ObjectClient, Transfers, open_checked_transfers
from umbp.backends.own_epoch import OwnEpoch
from umbp.errors import BackendUnavailable

logger = logging.getLogger(__name__)


class DistributedPool(ClientPool):
    """One worker's pool, a node of MORI's cluster. It also loads the objects of other nodes."""

    def __init__(
        self,
        options: DistributedOptions,
        site: WorkerSite,
        capacity_bytes: int,
        library: MoriLibrary,
    ) -> None:
        runner = JobLanes.by_kind(
            self._run,
            thread_count=options.transfer_threads,
            queue_limit=options.queue_limit,
            timeout_ms=site.transfer_timeout_ms,
            name=f"umbp-distributed-{site.rank}",
            on_stall=StallPolicy.GIVE_UP,
        )
        super().__init__(
            runner,
            library,
            capacity_bytes=capacity_bytes,
            thread_count=options.transfer_threads,
            device_staging=options.device_staging,
        )
        self._options = options
        self._site = site
        self._identity = node_identity(f"rank{site.rank}", site.instance)
        self._budget = LeaseBudget(capacity_bytes * site.rank_count, node_read_lease_ms(), site)
        self._master: RpcChannel | None = None
        self._detour: Detour | None = None
        self._markers: EpochMarkers | None = None
        self._watch = Watch()
        self._wrong = WrongCopies(self._identity)

    def register(self, memory: KVMemory) -> None:
        super().register(memory)
        if self._detour is not None and (transfers := self._require_open().transfers):
            self._detour.set_regions(transfers.regions)

    def unregister(self) -> None:
        if self._detour is not None:
            self._detour.set_regions(())
        super().unregister()

    def contains(self, keys: Sequence[bytes]) -> Sequence[bool]:
        """Returns, for each key, whether any node has the object. Blocks while the master hangs."""
        client = self._require_open().client
        return client.contains(client.names(keys))

    def stats(self) -> PoolStats:
        return attrs.evolve(super().stats(), checksum_failures=self._wrong.count)

    def _refresh(self, prefix: Prefix) -> Sequence[bool]:
        columns = self._require_open().columns
        client = self._link.client().client
        names = client.names(prefix.keys)
        found = client.contains(names)
        chosen = self._budget.choose(prefix, names, self._wrong.usable(names, found), columns)
        self._master = self._master or RpcChannel(str(self._options.master()))
        refresh_on_nodes(self._master, client, self._identity, chosen)
        return found

    def _open_client(self, object_sizes: Sequence[int]) -> MoriClient:
        plan = plan_node(self._options, self._capacity_bytes, object_sizes)
        self._capacity_bytes = plan.capacity_bytes
        owner = owner_of_objects(self._options, self._site.instance)
        allow_for_index(plan.page_count, plan.page_bytes, object_sizes, owner)
        client, self._wrong.own_address = join_as_node(
            self._library, self._options, self._site, plan, self._identity
        )
        self._link = MasterLink(self._options.master(), client)
        self._start_watching(client, plan)
        return client

    def _start_watching(self, client: MoriClient, plan: NodePlan) -> None:
        try:
            self._master = master = RpcChannel(str(self._options.master()))
        except BackendUnavailable as error:
            logger.warning("this worker cannot recover from faults of the network: %s", error)
            return
        listing = Listing(master, self._identity, client.publish)
        self._watch.start(listing.check, "list this worker's KV again")
        remove = functools.partial(self._wrong.remove, master, client.contains)
        self._watch.start(remove, "remove objects with wrong bytes")
        if self._options.io_engine_host:
            opener = functools.partial(
                open_standby, self._library, self._options, self._site, plan, master
            )
            self._detour = Detour(client, self._identity, self._link, master, opener)
            self._watch.start(self._detour.check, "fix a broken RDMA connection")
            self._markers = EpochMarkers(master, self._identity)
            self._watch.start(self._markers.check, "record resets at the master")

    def _client_for_jobs(self, client: MoriClient) -> ObjectClient:
        return self._detour or client

    def _open_transfers(self, memory: KVMemory, columns: dict[int, GroupColumns]) -> Transfers:
        return open_checked_transfers(
            memory,
            self._wrong,
            reaches_device=False,
            device_staging=self._device_staging,
            thread_count=self._thread_count,
        )

    def _close_client(self, client: MoriClient, *, is_busy: bool) -> None:
        """Removes the node from the master's list, and frees the pool.

        If the master hangs or a call still runs, the pool stays allocated until the process ends.
        The master notices later that the node is gone.
        """
        is_idle = self._watch.close()
        if self._detour is not None:
            self._detour.close()
        self._link.close(is_busy=is_busy or not is_idle)
        if self._master is not None:
            self._master.close()

    def _run(self, kind: TransferKind, job: TransferJob) -> JobResult:
        self._require_open()
        if kind is TransferKind.LOAD:
            self._note_epoch(job, waits=False)  # The node keeps a copy of what it loads.
            return super()._run(kind, job)
        try:
            linked = self._link.client()
        except BackendUnavailable as error:
            return JobResult(job.job_id, TransferOutcome.NOT_ATTEMPTED, reason=str(error))
        self._note_epoch(job, waits=True)
        result = super()._run(kind, job)
        # Also after a failure: the master refuses all puts until it hears that this node has room.
        linked.client.publish()
        if len(result.failed_keys) == job.object_count:
            self._link.check_server(linked)
        return result

    def _note_epoch(self, job: TransferJob, *, waits: bool) -> None:
        if self._markers is not None and (keys := [one.keys[0] for one in job.parts if one.keys]):
            self._markers.note(keys[0], waits=waits)


class DistributedBackend(MoriBackend, SharedBackend):
    """Opens a ``DistributedPool`` in each worker, and a lookup client in the scheduler."""

    api = BACKEND_API
    options_type = DistributedOptions
    finds_replicated_groups = follows_shards = True
    kv_cache_access = "REGISTERS"
    default_read_lease_ms = READ_LEASE_MS
    hit_source = "p2p"
    """Metrics count all hits as hits on other hosts, because only the master knows a hit's host."""
    load_failure_quarantine_ms = 30_000
    """About how long the master, by default, still lists the objects of a dead node."""

    @classmethod
    def keeps_one_copy(cls, options: DistributedOptions) -> bool:
        return options.dedup_tp_replicated_kv and bool(options.io_engine_host)

    @classmethod
    def master_of(cls, options: DistributedOptions) -> MasterAddress:
        """See ``HasMaster``."""
        return options.master()

    @classmethod
    def open_worker(cls, options: DistributedOptions, site: WorkerSite) -> DistributedPool:
        """Opens a worker's node. Checks the options before it imports MORI."""
        require_device("distributed", site)
        options.require_numa_node()
        capacity_bytes = options.capacity_at(site)
        # With Ray or several nodes, no check has seen this host.
        warn_of_small_pages(options, site)
        library = load_mori(options.log_level, default_read_lease_ms=READ_LEASE_MS)
        return DistributedPool(options, site, capacity_bytes, library)

    @classmethod
    def record_resets(cls, options: DistributedOptions, namespace: bytes) -> OwnEpoch:
        """Without RDMA, an engine finds only its own objects, and these end with it."""
        if options.io_engine_host:
            return MasterEpoch(str(options.master()), namespace)
        return OwnEpoch()

    @classmethod
    def open_lookup(cls, options: DistributedOptions, site: SchedulerSite) -> MoriLookup:
        """Opens the scheduler's lookup client, which asks the master and has no pool."""
        library = load_mori(options.log_level, default_read_lease_ms=READ_LEASE_MS)
        client = join_to_ask(library, options, site.instance)
        link = MasterLink(options.master(), client)
        owner = owner_of_objects(options, site.instance)
        return MoriLookup(link, site, asked="the master", owner=owner)
