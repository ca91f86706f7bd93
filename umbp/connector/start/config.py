# SPDX-License-Identifier: Apache-2.0
"""Reads and checks the user's configuration, in the scheduler and in every worker."""

import hashlib
import os
from collections.abc import Callable, Mapping, Sequence
from fractions import Fraction
from pathlib import Path
from typing import Any, Final

import attrs

from umbp.backends.base import Backend, HostSite, PoolSite
from umbp.backends.lookup.ports import RemoteSocket
from umbp.backends.lookup.sockets import private_directory_of, socket_path
from umbp.backends.registry import find_backend, installed_backends
from umbp.connector.kv.topology import Topology
from umbp.connector.migration.translation import (
    DEFAULT_BACKEND,
    TRANSLATED_NAMES,
    Translation,
    translate,
)
from umbp.connector.vllm_compat.engine import is_one_of_several_servers
from umbp.connector.vllm_compat.numa_bind import binds_workers, worker_nodes
from umbp.errors import ConfigError
from umbp.fsm import CoreLimits
from umbp.keys import NAMESPACE_BYTES, KeySpace
from umbp.machine import checks
from umbp.machine.machine import Machine
from umbp.machine.pool_size import Size
from umbp.machine.rocm import is_rocm
from umbp.options import DEFAULT_WHERE, option, parse_options, show_refused
from umbp.utils.private_files import REPORTS, check_private_directory

ENGINE_DIGITS: Final = 8
"""Hex digits in the digest of an engine's id. Engines on one host need different digests."""

LOOKUP_OBJECT_S: Final = 10e-6
"""The time that a lookup may take for each object: several times what the slowest pool needs."""

STALL_LIMIT_MS: Final = 600_000
"""How long a copy inside the engine may run, unless the user has set ``timeout_ms``. AMD's driver
has paused GPUs for up to 545 s."""

_VLLM_KEYS: Final = {"kv_role", "kv_load_failure_policy", "kv_connector_module_path", "engine_id"}


@attrs.frozen
class ConnectorOptions:
    """Options of the connector. They are the same for every backend."""

    backend: str = option(
        DEFAULT_BACKEND, help="Where to keep KV. `umbp backends` lists the choices."
    )
    enable_lookup: bool = option(
        True, help="Look for stored KV. If false, umbp stores KV but never restores it."
    )
    load_overlap: bool | None = option(
        None,
        help="Let a request run while its KV is still being copied, in the load modes "
        "`in_step` and `head_start` (prefetch). The default is true on a GPU, and false on a CPU.",
    )
    lookup_async: bool = option(
        False,
        help="Let a request wait in vLLM's queue for its lookup. If false, the scheduling step "
        "waits for the lookup, for at most `lookup_timeout_ms`.",
    )
    lookup_timeout_ms: int = option(
        100,
        help="A lookup that takes longer is a miss. If you do not set this, the lookup of a very "
        "long prompt gets more time, but a step of the engine still waits only this long for it.",
        unit="ms",
        minimum=1,
    )
    load_async: bool = option(
        True,
        help="Load KV while other requests run. If false, the whole batch waits for each load, "
        "which is the load mode `sync`. Some engines ignore false, with a warning.",
    )
    save_decode_cache: bool = option(
        True,
        help="Store decode KV, the KV of output tokens, if the next turn of a conversation is "
        "likely to reuse it. If false, umbp stores only the KV of prompts.",
    )
    lazy_offload: bool = option(
        False,
        help="Store a block when vLLM is about to reuse its memory, not when it is computed. This "
        "saves copies of blocks that stay on the GPU. If vLLM reuses a block before umbp has "
        "stored it, the block is a miss.",
    )
    lost_prefix_wait_percent: int = option(
        150,
        help="Under overload, a request whose prefix was evicted lets cached conversations pass, "
        "so that these keep their hits. The default lets it wait about as long as it would without "
        "a pool. Set 0 to keep vLLM's order for clients with short timeouts. Set 300 for batch "
        "work, which raises the throughput and doubles the longest wait.",
        unit="%",
        minimum=0,
    )
    timeout_ms: int = option(
        30_000,
        help="umbp gives up a store or a load that takes longer, and vLLM recomputes the KV. The "
        "time that it waits for slow steps does not count. A copy that has begun keeps its blocks "
        "until it ends, unless it waits for MORI's server, master or nodes. If a copy inside the "
        "engine hangs, the engine stops: after ten minutes, or after this time if you set it.",
        unit="ms",
        minimum=1,
    )
    load_failure_quarantine_ms: int | None = option(
        None,
        help="After a block has failed to load, treat it as missing for this long. With 0, only "
        "the request whose load has failed stops using it. The default is 30000 with backend "
        "`distributed`, whose master still lists the blocks of a dead worker for that long, and 0 "
        "with umbp's other backends.",
        unit="ms",
        minimum=0,
    )
    keep_load_failure_policy: bool = option(
        False,
        help="Leave vLLM's `kv_load_failure_policy` as it is. With its default, `fail`, a request "
        "ends with an error if its KV cannot be loaded. If false, umbp sets it to `recompute`.",
    )
    max_pinned_percent: int = option(
        50,
        help=(
            "vLLM cannot reuse a block of its KV cache while umbp is storing it. This is the "
            "largest share of vLLM's blocks that running stores may occupy. Further stores wait, "
            "but the KV of one block of tokens always fits."
        ),
        unit="%",
        minimum=1,
        maximum=100,
    )
    key_namespace: str = option(
        "",
        help="Any text. Engines with different values never share KV. umbp asks you to set this if "
        "it cannot identify the weights by itself.",
    )
    disk_adopt: bool = option(
        False,
        help="Also restore the KV that releases before 0.16 have left on the disk. Set this only "
        "if you ran no plugin or program that changed the model.",
    )
    socket_dir: str = option(
        "",
        help="Where umbp creates a private directory for its lookup sockets. Default: vLLM's RPC "
        "base path.",
        unit="path",
    )
    report_dir: str = option(
        "",
        help="A directory for reports. Name a new one, which umbp creates for the engine's user "
        "alone. The engine writes a manifest there, which lists what must be equal for engines to "
        "share KV. `umbp explain` reads it. If this is empty, umbp writes no reports.",
        unit="path",
    )
    explain_lookups: int = option(
        0,
        help="Write at least this many of the last lookups to report_dir, for `umbp explain`. Each "
        "names the first block that it did not find. With 0, umbp writes none.",
        minimum=0,
        maximum=1_000_000,
    )
    trace_bytes: int = option(
        0,
        help="Write a trace of requests, stores and loads to report_dir, for `umbp trace`. The "
        "trace takes at most this much disk space. With 0, umbp writes none.",
        unit="bytes",
        minimum=0,
    )
    disk_restore: str = option(
        "auto",
        help="With `auto`, vLLM prefills a prompt if reading its KV from the disk or the store "
        "would raise its TTFT. With `always`, umbp restores all their KV, to save GPU time.",
        choices=("auto", "always"),
    )

    def __attrs_post_init__(self) -> None:
        for name in ("explain_lookups", "trace_bytes"):
            if getattr(self, name) and not self.report_dir:
                raise ConfigError(
                    f"option {name} is {getattr(self, name)}, but option report_dir is not set; "
                    "set report_dir to a directory"
                )


def own_options(
    raw: Mapping[str, Any],
    find: Callable[[str], type[Backend]] = find_backend,
    rank_count: int = 1,
) -> Translation:
    """Translates the options of vLLM's connectors in ``kv_connector_extra_config`` into umbp's.

    ``rank_count`` matters only for the size of a disk.
    """
    return translate(
        raw, lambda name: (ConnectorOptions, _backend(name, find).options_type), rank_count
    )


def read_options(
    raw: Mapping[str, Any],
    find: Callable[[str], type[Backend]] = find_backend,
    rank_count: int = 1,
) -> tuple[ConnectorOptions, type[Backend], Any]:
    """Checks ``kv_connector_extra_config``. Returns (common options, backend, backend options)."""
    translation = own_options(raw, find, rank_count)
    try:
        return _read_own_options(translation.options, find)
    except ConfigError as error:
        raise translation.explain(error) from None


def _backend(name: object, find: Callable[[str], type[Backend]]) -> type[Backend]:
    if not isinstance(name, str):
        raise ConfigError(
            f"option backend is {show_refused(name)}; give the name of a backend as a string"
        )
    return find(name)


def _read_own_options(
    raw: Mapping[str, Any], find: Callable[[str], type[Backend]]
) -> tuple[ConnectorOptions, type[Backend], Any]:
    name = raw.get("backend", DEFAULT_BACKEND)
    backend = _backend(name, find)
    for key in sorted(raw.keys() & _VLLM_KEYS - attrs.fields_dict(backend.options_type).keys()):
        raise ConfigError(
            f"{key} is vLLM's own, and no option of umbp; move it beside kv_connector"
        )
    _refuse_options_of_other_backends(raw, name, backend)
    options, backend_options = parse_options(raw, ConnectorOptions, backend.options_type)
    if options.lazy_offload and not options.load_async:
        # Lazy offload could store blocks that a synchronous load has not filled yet.
        raise ConfigError(
            "option lazy_offload is true and load_async is false, which do not work together; "
            "remove one of them"
        )
    if backend.pool_in_server and not options.load_async:
        raise ConfigError(
            f"option load_async is false, but the pool of backend {name!r} is another process: if "
            "that hangs, the engine would hang, too; remove load_async"
        )
    if options.disk_adopt and not backend.is_lasting(backend_options):
        raise ConfigError(
            "option disk_adopt is true, but there is no disk; give the backend one, or remove "
            "disk_adopt"
        )
    return options, backend, backend_options


def _refuse_options_of_other_backends(
    raw: Mapping[str, Any], name: str, backend: type[Backend]
) -> None:
    """Raises ``ConfigError`` for an option that only other backends of umbp have, naming those."""
    known = attrs.fields_dict(ConnectorOptions) | attrs.fields_dict(backend.options_type)
    for key in (key for key in raw if key not in known):
        own = [one.name for one in installed_backends() if one.distribution == "umbp"]
        if having := [
            one for one in own if key in attrs.fields_dict(find_backend(one).options_type)
        ]:
            raise ConfigError(
                f"{DEFAULT_WHERE} has no option {key!r} with backend {name!r}; remove it, or use "
                f"backend {' or '.join(having)}"
            )


def options_beside_connectors(extra: Mapping[str, Any], backend: type[Backend]) -> list[str]:
    """Returns umbp's options in the extra config of a ``MultiConnector``, which ignores them."""
    ours = attrs.fields_dict(ConnectorOptions) | attrs.fields_dict(backend.options_type)
    return sorted(extra.keys() & (ours.keys() | TRANSLATED_NAMES))


def check_backend(
    backend: type[Backend], options: Any, site: HostSite, nodes_of_workers: Sequence[int] = ()
) -> None:
    """Runs a backend's own checks, and then those of what it takes from the host."""
    backend.check_host(options, site)
    if site.has_workers:
        checks.require(backend.footprint(options, site), Machine.here(nodes_of_workers))


def kv_cache_access(
    raw: Mapping[str, Any], find: Callable[[str], type[Backend]] = find_backend
) -> str:
    """Returns how the backend reaches the GPU KV cache, as a name in vLLM's ``KVCacheAccess``."""
    _, backend, backend_options = read_options(raw, find)
    access = "IN_PROCESS" if backend.stages_kv(backend_options) else backend.kv_cache_access
    is_shuffled = os.environ.get("VLLM_ROCM_SHUFFLE_KV_CACHE_LAYOUT", "").lower() in ("1", "true")
    if access == "IN_PROCESS" and is_shuffled and is_rocm():
        # AITER then needs the layout LHBNC, which vLLM's extensible cache denies to connectors.
        # On ROCm, this value turns the extensible cache off.
        return "REGISTERS"
    return access


@attrs.frozen
class Addresses:
    """An engine's name, and the sockets of its ranks. ``pins`` is empty unless all ranks pin."""

    instance: str
    lookups: tuple[Path | RemoteSocket, ...]
    pins: tuple[Path, ...]
    # Who serves each of the ``lookups``. Empty: the ranks 0, 1, and so on.
    lookup_ranks: tuple[int, ...] = ()


@attrs.frozen
class ConnectorConfig:
    """What umbp needs from vLLM's configuration."""

    options: ConnectorOptions
    backend: type[Backend]
    backend_options: Any
    rank_count: int
    dp_index: int
    engine_id: str
    socket_directory: Path
    topology: Topology = attrs.Factory(lambda self: Topology(self.rank_count), takes_self=True)
    # Pools open before the weights are known, so the configuration alone names the engine.
    named_after: KeySpace | None = None
    # Only in the scheduler, which has these and the topology from the workers.
    addresses: Addresses | None = None
    block_bytes: int | None = None  # In the GPU KV cache of rank 0.
    # A time limit that the user has chosen holds for lookups of any length.
    has_lookup_timeout: bool = False
    # None: the user has set ``timeout_ms``, and a copy that hangs for so long stops the engine.
    stall_limit_ms: int | None = None
    # None: the user has sized the pool, or it is a server's.
    chosen_size: Size | None = None

    @classmethod
    def from_vllm(
        cls, vllm_config: Any, find: Callable[[str], type[Backend]] = find_backend
    ) -> "ConnectorConfig":
        transfer = vllm_config.kv_transfer_config
        raw = dict(transfer.kv_connector_extra_config or {})
        parallel = vllm_config.parallel_config
        options, backend, backend_options = read_options(raw, find, parallel.world_size)
        if options.lazy_offload and wants_kv_events(vllm_config):
            raise ConfigError(
                "option lazy_offload is true and vLLM publishes KV events, but lazy_offload stores "
                "free blocks, whose tokens are no longer known; remove lazy_offload, or turn KV "
                "events off"
            )
        config = cls(
            options=options,
            backend=backend,
            backend_options=backend_options,
            rank_count=parallel.world_size,
            dp_index=parallel.data_parallel_index or 0,
            engine_id=transfer.engine_id,
            socket_directory=_socket_directory(options.socket_dir),
            has_lookup_timeout="lookup_timeout_ms" in raw,
            stall_limit_ms=None if "timeout_ms" in raw else STALL_LIMIT_MS,
        )
        if config.needs_one_host and (nodes := _nodes_of_engine(parallel)) > 1:
            raise config.refusal_of_hosts(
                f"nnodes is {parallel.nnodes}, so this engine spans {nodes} nodes"
            )
        return config

    @property
    def needs_one_host(self) -> bool:
        """Whether lookups reach only ranks on the scheduler's host."""
        return self.backend.serves_one_host

    def refusal_of_hosts(self, reason: str) -> ConfigError:
        """Returns the error for an engine that ``needs_one_host`` and has several."""
        return ConfigError(
            f"option backend is {self.options.backend!r}, which works within one host, but "
            f'{reason}; run each engine on one host, or set option backend to "memory"'
        )

    def check_host(
        self, parallel: Any, *, has_started: bool = False, kv_copies: int | None = None
    ) -> None:
        """Checks that this host can run umbp.

        It checks only the options' values if the workers may run elsewhere, or may have started.
        """
        executors = (parallel.distributed_executor_backend, parallel.data_parallel_backend)
        nodes = _nodes_of_engine(parallel) if self.backend.pool_in_worker else 1
        # Each node of an engine runs a command of its own.
        is_local = (parallel.nnodes == 1 or nodes > 1) and "ray" not in executors
        # Each of several API servers makes a configuration of its own while the workers start.
        is_early = not has_started and not is_one_of_several_servers(parallel)
        has_workers = is_early and is_local and parallel.data_parallel_size_local > 0
        options = self.options
        site = HostSite(
            rank_count=self.rank_count,
            engine_count=max(1, parallel.data_parallel_size_local),
            has_workers=has_workers,
            load_async=options.load_async,
            pools=planned_pools(parallel, self.rank_count) if nodes > 1 else (),
            kv_copies=kv_copies,
        )
        nodes_of_workers = worker_nodes(parallel) if has_workers else ()
        check_backend(self.backend, self.backend_options, site, nodes_of_workers)
        if not has_workers:
            return
        if self.backend.pool_in_worker:
            self.socket_paths(KeySpace(bytes(NAMESPACE_BYTES)))  # They may be too long.
            check_private_directory(private_directory_of(self.socket_directory))
        if options.report_dir:
            check_private_directory(Path(options.report_dir), REPORTS)

    def check_host_of_worker(self, parallel: Any) -> None:
        """Checks that the backend can run its pools on this host, if the engine spans several."""
        topology, rank = self.topology, parallel.rank % self.rank_count
        if topology.host_count == 1:
            return
        if self.needs_one_host:
            raise self.refusal_of_hosts(f"this engine runs on {topology.host_count} hosts")
        if binds_workers(parallel):
            return  # This worker sees one NUMA node. Its host's command has checked all nodes.
        if self.backend.pool_in_worker and topology.is_first_on_host(rank):
            check_backend(self.backend, self.backend_options, self.site_of(rank))

    def site_of(self, rank: int, engine_count: int = 1) -> HostSite:
        """Describes a rank's host, once the topology is known."""
        topology = self.topology
        pools = tuple(one for one in topology.pools if one.host == topology.pool_of(rank).host)
        return HostSite(
            rank_count=self.rank_count,
            engine_count=engine_count,
            pools=pools,
            kv_copies=max(len(one.ranks) for one in pools),
        )

    @property
    def quarantine_ms(self) -> int:
        """For how many milliseconds an object counts as missing after it has failed to load."""
        chosen = self.options.load_failure_quarantine_ms
        return self.backend.load_failure_quarantine_ms if chosen is None else chosen

    def core_limits(
        self,
        *,
        hash_tokens: int,
        block_count: int,
        blocks_per_unit: float = 1.0,
        least_store_blocks: int = 1,
        pin_budget: int = 0,
    ) -> CoreLimits:
        """Returns the limits of ``umbp.fsm.Core``."""
        options = self.options
        pinned_share = block_count * options.max_pinned_percent // 100
        return CoreLimits(
            hash_tokens=hash_tokens,
            blocks_per_unit=blocks_per_unit,
            rank_count=self.rank_count,
            lookup_timeout_s=options.lookup_timeout_ms / 1000,
            lookup_block_s=0.0 if self.has_lookup_timeout else LOOKUP_OBJECT_S * self.rank_count,
            transfer_timeout_s=options.timeout_ms / 1000,
            quarantine_s=self.quarantine_ms / 1000,
            pinned_blocks_max=max(least_store_blocks, pinned_share),
            lazy_blocks_max=pin_budget,
        )

    def addresses_of(self, keyspace: KeySpace) -> Addresses:
        """Returns the engine's name and sockets, as the workers have told or will take them."""
        if self.addresses is not None:
            return self.addresses
        if not self.backend.pool_in_worker:
            return Addresses(self.instance(keyspace), (), ())
        lookups, pins = self.socket_paths(keyspace), self.pin_paths(keyspace)
        ranks = tuple(one.ranks[0] for one in self.topology.pools)
        return Addresses(self.instance(keyspace), tuple(lookups), tuple(pins), ranks)

    def instance(self, keyspace: KeySpace) -> str:
        """Returns this engine's name. No other running engine on this host has the same name."""
        return f"{self.report_name(self.named_after or keyspace)}-{self._engine_digest}"

    def report_name(self, keyspace: KeySpace) -> str:
        """Returns the prefix for this engine's report files. It is the same after a restart."""
        return f"{keyspace.namespace.hex()[:12]}-dp{self.dp_index}"

    @property
    def _engine_digest(self) -> str:
        """A short digest of the engine id. The id itself may be too long for a socket's name."""
        return hashlib.sha256(self.engine_id.encode()).hexdigest()[:ENGINE_DIGITS]

    def pin_paths(self, keyspace: KeySpace) -> list[Path]:
        """Returns the socket at which each rank pins objects, also if the ranks share one pool."""
        first = self.socket_paths(keyspace)[0]
        stem = first.stem.removesuffix("rank0")
        return [first.with_name(f"{stem}pin{rank}.sock") for rank in range(self.rank_count)]

    def socket_paths(self, keyspace: KeySpace) -> list[Path]:
        """Returns the paths of this engine's lookup sockets."""
        return [self.socket_of(keyspace, one.ranks[0]) for one in self.topology.pools]

    def socket_of(self, keyspace: KeySpace, rank: int) -> Path:
        """Returns the path of the lookup socket of a rank that manages a pool."""
        return socket_path(
            self.socket_directory,
            namespace=keyspace.namespace,
            dp_index=self.dp_index,
            instance=self._engine_digest,
            rank=rank,
        )


def planned_pools(parallel: Any, rank_count: int) -> tuple[PoolSite, ...]:
    """Returns one pool with a node's ranks and share of the capacity, or () on a single node."""
    nodes = _nodes_of_engine(parallel)
    return (PoolSite(tuple(range(rank_count // nodes)), Fraction(1, nodes)),) if nodes > 1 else ()


def _nodes_of_engine(parallel: Any) -> int:
    # A frontend without engines of its own does not know how many nodes one engine has.
    knows_nodes = parallel.nnodes > 1 and parallel.data_parallel_size_local > 0
    return parallel.nnodes_within_dp if knows_nodes else 1


def _socket_directory(socket_dir: str) -> Path:
    if socket_dir:
        return Path(socket_dir)
    from vllm import envs

    return Path(envs.VLLM_RPC_BASE_PATH)


def wants_kv_events(vllm_config: Any) -> bool:
    config = vllm_config.kv_events_config
    return config is not None and bool(config.enable_kv_cache_events)
