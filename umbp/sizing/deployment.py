# SPDX-License-Identifier: Apache-2.0
"""Reads the deployment for ``umbp size`` from the engine's configuration and from the log."""

import sys
from typing import NamedTuple

import attrs

from umbp.backends.servers import pool_settings
from umbp.connector.kv.pool_sizes import PoolSizes
from umbp.doctor.plan import EnginePlan
from umbp.errors import ConfigError
from umbp.machine import limits
from umbp.machine.amd_driver import Registrations, amd_driver
from umbp.machine.pool_size import CACHE_TIMES
from umbp.options import format_size
from umbp.sizing.fleet import Eviction
from umbp.sizing.forecast import DISTRIBUTED, SHARED, Deployment
from umbp.sizing.log import Lives, Log, ReplicaField


class EngineCount(NamedTuple):
    """How many engines serve a log, and what says so."""

    engines: int
    source: str
    follows_log: bool = False
    lives: Lives | None = None


def count_engines(plan: EnginePlan, log: Log, flag: int | None) -> EngineCount:
    """``--replicas`` takes precedence. The log gets a warning for each assumption."""
    field, warn = log.replicas, log.notes.warn
    each = _server_engines(plan)
    if field is None or (field.count == 1 and not field.names_engines):
        found = EngineCount(each, "data-parallel-size" if each > 1 else "")
    else:
        found = _in_log(field, each, log.lives)
    if flag is not None and flag != found.engines:
        follows = field is not None and 1 < field.count == flag
        if log.lives and not follows:
            warn(f"with --replicas {flag}, the result leaves out that replicas start and stop")
        if found.engines > 1:
            warn(
                f"--replicas {flag} counts all engines, in place of the {found.engines:,} that "
                f"follow from {found.source}"
            )
        return EngineCount(flag, "--replicas", follows)
    if field is None or not found.follows_log:
        return found
    count = log.lives.usual if log.lives else field.count
    if flag is None and found.engines > count:
        warn(
            f"counted {each} data-parallel engines for each of the {field.count:,} values of "
            f"{field.name}, and kept each conversation on one of them; if these values are "
            f"engines, give --replicas {field.count}"
        )
    elif flag is None and each > 1 and not field.names_engines:
        warn(
            f"took the {each} values of {field.name} for the data-parallel engines; if each is a "
            f"server with {each} engines, give --replicas {each * each}"
        )
    if log.lives:
        warn(
            f"replicas start, stop or restart within the log, and usually {count:,} of its "
            f"{field.count:,} run at once; {_when_replaced(plan)}; if all ran throughout, give "
            "--replicas with the number of all engines"
        )
    elif field.at_once < field.count:
        warn(
            f"at most {field.at_once:,} of the {field.count:,} replicas have requests at the same "
            "time; if some replaced others, give --replicas"
            + "; if the log lists one after the other, give each line its time"
            * (not log.span_s)
        )
    return found


def _when_replaced(plan: EnginePlan) -> str:
    if plan.is_shared:
        return "each starts with an empty GPU, and the shared pool stays"
    if plan.backend_name == DISTRIBUTED and plan.option("io_engine_host"):
        return "the result keeps the pool of a stopped one, so it is too high"
    return "each starts with an empty GPU, pool and disk"


def _in_log(field: ReplicaField, each: int, lives: Lives | None) -> EngineCount:
    count = lives.usual if lives else field.count
    if each == 1 or field.names_engines or (count == each and not field.names_servers):
        return EngineCount(count, field.name, field.count > 1, lives)
    return EngineCount(count * each, f"{field.name} and data-parallel-size", True, lives)


def _server_engines(plan: EnginePlan) -> int:
    """Returns how many data-parallel engines answer at one address."""
    file = plan.file
    if file.is_on("data-parallel-external-lb", False) or "data-parallel-rank" in file.flags:
        return 1
    if file.is_on("data-parallel-hybrid-lb", False):
        return max(plan.local_engines, 1)
    return file.count("data-parallel-size")


def pool_option(plan: EnginePlan, name: str) -> int:
    """Returns a size or a rate, or 0. An engine that only joins a server has the server's."""
    options = plan.works.backend_options
    server = pool_settings(plan.works.backend, options)
    if (value := getattr(server or options, name, None) or 0) > sys.maxsize:
        raise ConfigError(f"option {name} is more than {format_size(sys.maxsize)}; correct it")
    return value


def joins_server(plan: EnginePlan) -> bool:
    """Returns whether ``umbp serve shared`` has the disk, and not the engine's options."""
    return not getattr(plan.works.backend_options, "starts_server", True)


def warn_of_hosts(plan: EnginePlan, log: Log, engines: int) -> None:
    """Warns if a shared pool is unlikely to reach all engines that the result counts for it."""
    if plan.is_shared and engines > plan.local_engines > 1:
        log.notes.warn(
            f"counted one pool for all {engines:,} engines, but backend {plan.backend_name} has "
            "one for each host; with several hosts, give the requests of one, and --replicas "
            f"{plan.local_engines}"
        )


def warn_of_integrated_gpu(log: Log) -> None:
    """The result takes the pool for more memory, and there it is not."""
    if (memory := limits.memory_limits()) and memory.has_integrated_gpu:
        log.notes.warn(
            f"{limits.NO_ROOM}; for an engine on this host, lower --gpu-tokens by what the pool "
            "holds, and compare a small --pool with --disk auto"
        )


class DriverLimit(NamedTuple):
    """The largest pools that AMD's driver allows on this host. None: it allows any.

    Attributes:
        own_bytes: The pool of the configured backend.
        shared_bytes: One pool of backend shared for all engines.
    """

    own_bytes: int | None = None
    shared_bytes: int | None = None


def driver_limit(plan: EnginePlan, engines: int) -> DriverLimit:
    driver = amd_driver(limits.memory_limits())
    if (limit := driver.limit_bytes) is None:
        return DriverLimit()

    def most(counted: Registrations, pool_count: int = 1) -> int | None:
        size_bytes = driver.capped(limit, counted) // pool_count
        return None if counted.processes == 1 else size_bytes >> 30 << 30 or size_bytes

    pools, site = plan.footprint, plan.site
    # The result counts one shared pool for all engines, so they are on one host.
    shared = most(driver.of_shared_pool(attrs.evolve(site, engine_count=engines)))
    if pools.is_mapped:
        return DriverLimit(shared, shared)
    own = most(pools.registrations, site.engine_count)
    return DriverLimit(own and own * plan.hosts, shared)


def read_deployment(
    plan: EnginePlan, kv: PoolSizes, gpu_tokens: int, count: EngineCount
) -> Deployment:
    pools = plan.footprint
    pool_option(plan, "capacity_bytes")  # Refuses a size that is too large to replay.
    pool_bytes = pools.engine_bytes
    if pools.needs_size and (plan.option("disk_path") or plan.option("store_url")):
        # The tier needs a pool above it. This is what an engine takes if its host has the room.
        caches = plan.site.engine_count if pools.in_server else 1
        pool_bytes = int(CACHE_TIMES * caches * gpu_tokens * kv.gpu_scale * kv.token_bytes)
    sharing = SHARED if plan.is_shared else ""
    if plan.backend_name == DISTRIBUTED:
        # Without RDMA, each engine restores only its own KV.
        sharing = DISTRIBUTED if plan.option("io_engine_host") else ""
    # The alternative to a shared pool is backend memory, with its defaults.
    is_exclusive = bool(sharing) or plan.may_be_exclusive
    is_lru = not is_exclusive and plan.option("eviction_policy") != "prefix"
    gpu_tokens = int(gpu_tokens * kv.gpu_scale)
    return Deployment(
        kv=kv,
        gpu_tokens=gpu_tokens,
        engines=count.engines,
        follows_log=count.follows_log,
        lives=count.lives,
        pool_bytes=pool_bytes,
        sharing=sharing,
        eviction=Eviction(is_lru=is_lru, beside_tokens=gpu_tokens if is_exclusive else 0),
    )
