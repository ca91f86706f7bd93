# SPDX-License-Identifier: Apache-2.0
"""The ``embedded`` backend: MORI's client in each worker, with a pool in host memory.

Workers do not see each other's pools. MORI copies between the GPU KV cache and the pool.
"""

from collections.abc import Sequence
from typing import Final

import attrs

from umbp.backends.base import (
    BACKEND_API,
    Footprint,
    HostSite,
    JobResult,
    Prefix,
    TransferJob,
    WorkerSite,
)
from umbp.backends.history import History
from umbp.backends.host.options import PoolOptions
from umbp.backends.job_runner import JobLanes, TransferKind
from umbp.backends.mori.client import MoriClient, pool_config
from umbp.backends.mori.library import MoriLibrary, load_mori
from umbp.backends.mori.options import (
    MoriBackend,
    device_staging_option,
    log_level_option,
    put_retries_option,
    require_device,
    with_mori_pages,
)
from umbp.backends.mori.pages import OWN_ROOM, plan_pool
from umbp.backends.mori.pool import ClientPool
from umbp.backends.mori.refresh import names_to_refresh
from umbp.errors import ConfigError
from umbp.keys import GROUP_AND_RANK
from umbp.options import option

_READ_LEASE_MS: Final = 1
"""How long MORI protects an object from eviction after a read: the shortest time that MORI accepts.

umbp does not need this protection, because ``MoriClient`` never runs gets and puts at the same
time. With a longer lease, MORI would evict newer objects instead of the protected object."""


@attrs.frozen(kw_only=True)
class EmbeddedOptions(PoolOptions):
    """Options of the ``embedded`` backend."""

    high_watermark: float | None = option(
        None,
        help="Eviction starts when this share of the pool is in use. The rest stays free for new "
        "blocks, because MORI never evicts to make room for the block that it is storing. The "
        "default keeps 256 MiB free on each rank, but from 1 to 5 % of its pool. umbp lowers this "
        "value if one block needs more free room.",
        minimum=0.05,
        maximum=1.0,
    )
    low_watermark: float | None = option(
        None,
        help="Eviction ends when only this share of the pool is in use. It must be less than "
        "high_watermark. The default lies below that by the room that umbp keeps free by default.",
        minimum=0.01,
        maximum=1.0,
    )
    page_size_bytes: int | None = option(
        None,
        help="The page size of the pool. Each rank's KV of a block takes whole pages. The default "
        "is the largest size that wastes at most 5 % of any block.",
        unit="bytes",
        minimum=64,
    )
    use_hugepages: bool = option(
        False,
        help="Use huge pages of 2 MiB for the pool. If too few are free, MORI uses normal pages "
        "and logs a warning.",
    )
    device_staging: bool | None = device_staging_option()
    put_retries: int = put_retries_option()
    log_level: str | None = log_level_option()

    def __attrs_post_init__(self) -> None:
        super().__attrs_post_init__()
        if (self.low_watermark or 0) >= (self.high_watermark or 1):
            raise ConfigError(
                f"option low_watermark is {self.low_watermark}, expected less than high_watermark, "
                f"which is {self.high_watermark or 'below 1'}; lower it"
            )

    def footprint(self, site: HostSite) -> Footprint:
        return with_mori_pages(super().footprint(site), use_hugepages=self.use_hugepages)


class EmbeddedPool(ClientPool):
    """The pool of one worker. It takes at most ``capacity_bytes``."""

    def __init__(
        self, options: EmbeddedOptions, site: WorkerSite, capacity_bytes: int, library: MoriLibrary
    ) -> None:
        runner = JobLanes.by_kind(
            self._run,
            thread_count=options.transfer_threads,
            queue_limit=options.queue_limit,
            timeout_ms=site.transfer_timeout_ms,
            limit_ms=site.stall_limit_ms,
            name=f"umbp-embedded-{site.rank}",
        )
        super().__init__(
            runner,
            library,
            capacity_bytes=capacity_bytes,
            thread_count=options.transfer_threads,
            device_staging=options.device_staging,
        )
        self._options = options
        # MORI's names include the size of the object, which a key does not tell. So the pool notes
        # the sizes that it has stored under each group and rank of a key: usually one.
        self._sizes: set[tuple[bytes, int]] = set()

    def _run(self, kind: TransferKind, job: TransferJob) -> JobResult:
        columns = self._require_open().columns
        for part in job.parts if kind is TransferKind.STORE else ():
            if group := columns.get(part.group_index):
                self._sizes |= {(key[GROUP_AND_RANK], group.object_bytes) for key in part.keys}
        return super()._run(kind, job)

    def contains(self, keys: Sequence[bytes]) -> Sequence[bool]:
        return list(map(bool, self._find(keys)))

    def _refresh(self, prefix: Prefix) -> Sequence[bool]:
        names = self._find(prefix.keys)
        found = list(map(bool, names))
        self._require_open().client.refresh(names_to_refresh(prefix, names, found))
        return found

    def _find(self, keys: Sequence[bytes]) -> list[str]:
        """Returns the name of each key's object, or "" if there is no such object."""
        opened = self._require_open()
        asked = {key[GROUP_AND_RANK] for key in keys}
        found = [""] * len(keys)
        for object_bytes in {size for prefix, size in self._sizes.copy() if prefix in asked}:
            names = opened.client.names(keys, object_bytes)
            rows = zip(names, opened.client.contains(names), found, strict=True)
            found = [name if exists else before for name, exists, before in rows]
        return found

    def _open_client(self, object_sizes: Sequence[int]) -> MoriClient:
        options = self._options
        given = options.high_watermark, options.low_watermark
        high, low = OWN_ROOM.watermarks(self._capacity_bytes, *given)
        plan = plan_pool(
            self._capacity_bytes,
            object_sizes,
            page_bytes=options.page_size_bytes,
            high_watermark=high,
            low_watermark=low,
        )
        self._capacity_bytes = plan.capacity_bytes
        config = pool_config(
            self._library,
            plan,
            numa_node=options.numa_node,
            prefault=options.prefault,
            use_hugepages=options.use_hugepages,
        )
        return MoriClient(
            self._library,
            config,
            put_retries=options.put_retries,
            objects_per_put=plan.objects_per_put,
        )


class EmbeddedBackend(MoriBackend):
    """Opens an ``EmbeddedPool``."""

    api = BACKEND_API
    options_type = EmbeddedOptions
    follows_sleep_mode = True
    restores_canonical_kv = True
    kv_cache_access = "REGISTERS"
    default_read_lease_ms = _READ_LEASE_MS

    @classmethod
    def restorable_bytes(cls, options: EmbeddedOptions, rank_count: int) -> int:
        return options.share_bytes(rank_count) * rank_count

    @classmethod
    def open_history(cls, options: EmbeddedOptions, namespace: bytes) -> History:
        """Returns a private table of the block hashes that this engine's requests have used."""
        return History(is_only_user=True)

    @classmethod
    def open_worker(cls, options: EmbeddedOptions, site: WorkerSite) -> EmbeddedPool:
        """Opens a worker's pool. Checks the options before it imports MORI."""
        require_device("embedded", site)
        options.require_numa_node()
        capacity_bytes = options.capacity_at(site)
        library = load_mori(options.log_level, default_read_lease_ms=_READ_LEASE_MS)
        return EmbeddedPool(options, site, capacity_bytes, library)
