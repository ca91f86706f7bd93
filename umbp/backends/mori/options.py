# SPDX-License-Identifier: Apache-2.0
"""Options and device checks for all backends that use MORI."""

import importlib.util
from typing import Any, ClassVar, Final

import attrs

from umbp.backends.base import Backend, HostSite, KVMemory, WorkerSite
from umbp.backends.host.options import PoolOptions
from umbp.backends.mori.library import LOG_LEVELS, MoriLibrary, load_mori
from umbp.errors import ConfigError
from umbp.machine.footprint import SET_HUGE_PAGES, Footprint
from umbp.machine.huge_pages import huge_pages_of
from umbp.options import option

DEVICE_TYPES: Final = ("cpu", "cuda")
"""Device types whose memory MORI can copy. PyTorch uses "cuda" for ROCm, too."""


def put_retries_option() -> Any:
    """Declares the option ``put_retries``."""
    return option(
        5,
        help="How many times umbp tries again to store a block if the pool has no room for it. "
        "With the default, this takes up to 15 ms.",
        minimum=0,
        maximum=16,
    )


def log_level_option(further: str = "") -> Any:
    """Declares the option ``log_level``. Appends ``further`` to the help text."""
    return option(
        None,
        help="Log level of MORI, which logs to standard output. null: the environment variable "
        "MORI_UMBP_LOG_LEVEL decides. If a process opens several pools, the first one sets it for "
        f"all.{further}",
        choices=LOG_LEVELS,
    )


def device_staging_option() -> Any:
    """Declares the option ``device_staging``."""
    return option(
        None,
        help="Collect the pieces of each block in a buffer on the GPU, so that MORI copies the "
        "block in one piece. This takes 128 MiB of GPU memory and 320 MiB of host memory, and more "
        "with several transfer_threads or blocks above 32 MiB. The default is true on NVIDIA GPUs, "
        "which cannot run MORI's own gather kernel.",
    )


def unused_device_staging_option() -> Any:
    """Declares the option ``device_staging`` for a backend with checksums."""
    return option(
        None,
        help="Has no effect. This backend always uses the buffers that the option turns on for "
        "backend `embedded`, because its checksums need them.",
    )


def uses_bounce_buffer(device_staging: bool | None, library: MoriLibrary, memory: KVMemory) -> bool:
    """Returns whether to copy KV through a buffer on the device.

    ``device_staging`` decides. If it is None, only KV on an NVIDIA GPU takes a buffer.
    """
    if device_staging is not None:
        return device_staging
    return library.is_on_cuda and all(region.device_type != "cpu" for region in memory.regions)


class MoriBackend(Backend):
    """Base class of all backends that use MORI."""

    default_read_lease_ms: ClassVar[int | None] = None

    @classmethod
    def check_available(cls) -> None:
        load_mori(default_read_lease_ms=cls.default_read_lease_ms)

    @classmethod
    def check_host(cls, options: Any, site: HostSite) -> None:
        if site.has_workers and importlib.util.find_spec("mori") is None:
            cls.check_available()
        if isinstance(options, PoolOptions):
            options.share_bytes(site.rank_count)  # Refuses a pool that is too small.

    @classmethod
    def footprint(cls, options: Any, site: HostSite) -> Footprint:
        pools: Footprint = options.footprint(site)
        return pools

    @classmethod
    def stages_kv(cls, options: Any) -> bool:
        """Returns whether to copy KV through a buffer on the device. Does not load MORI."""
        if options.device_staging is not None:
            return bool(options.device_staging)
        import torch  # umbp's own modules load without it.

        return torch.version.cuda is not None


def with_mori_pages(pools: Footprint, *, use_hugepages: bool) -> Footprint:
    """Adds how MORI takes huge pages: whole ones for each rank, if its node has enough."""
    count = pools.site.worker_count
    return attrs.evolve(
        pools,
        use_hugepages=None if use_hugepages else False,
        to_huge_pages=SET_HUGE_PAGES,
        huge_page_count=huge_pages_of([pools.size_bytes // count] * count),
        needs_node=True,
    )


def require_device(backend: str, site: WorkerSite) -> None:
    """Raises ``ConfigError`` if MORI cannot copy KV on the worker's type of device."""
    if site.device_type not in DEVICE_TYPES:
        raise ConfigError(
            f"backend {backend} cannot copy KV on device type {site.device_type!r}, only on "
            f'{" and ".join(DEVICE_TYPES)}; set option backend to "memory"'
        )
