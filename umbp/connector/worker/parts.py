# SPDX-License-Identifier: Apache-2.0
"""The lifetime of umbp in a worker: registering the GPU KV cache, sleep, and shutdown."""

import logging
import math
from collections.abc import Callable, Mapping, Sequence
from functools import partial
from typing import Any

import attrs
import torch

import umbp
from umbp.backends.base import (
    KVMemory,
    ObjectLayout,
    WorkerPool,
    implements,
)
from umbp.backends.copying.streams import sleeping_event
from umbp.backends.disk_state import DiskState
from umbp.backends.layered import SPAN_ALIGNMENT_BYTES
from umbp.backends.lookup.local import tiers_in
from umbp.backends.lookup.pins import PinServer, PinTable
from umbp.backends.lookup.server import LookupServer
from umbp.backends.shared_epoch import FollowsEpochs
from umbp.connector.identity.engine import Identity
from umbp.connector.identity.epoch_watch import open_epoch
from umbp.connector.identity.handshake import Greeting
from umbp.connector.identity.other_pools import OwnPool
from umbp.connector.identity.stored import while_held
from umbp.connector.kv.kinds import has_state
from umbp.connector.kv.layout import kv_memory, layer_spans
from umbp.connector.kv.pool_sizes import PoolSizes, block_bytes
from umbp.connector.overlap.engine import (
    describe_loads,
    hooked_layers,
    pass_kind,
    why_no_overlap,
    why_unhooked,
)
from umbp.connector.start.config import ConnectorConfig, wants_kv_events
from umbp.connector.start.host_pools import small_lasting_pool, start_line_advice
from umbp.connector.start.hosts import this_host
from umbp.connector.start.support import (
    fails_requests,
    frees_wait_for_steps,
    loads_may_arrive,
    recomputes_failed_loads,
)
from umbp.connector.vllm_compat.gpu_memory import is_integrated
from umbp.connector.vllm_compat.groups import largest_block_bytes
from umbp.connector.vllm_compat.host_engines import host_engines
from umbp.connector.vllm_compat.running import of_each_rank
from umbp.connector.worker.disk_speed import DiskSpeedWatch
from umbp.connector.worker.side import WorkerSide
from umbp.connector.worker.stages import LayerStages
from umbp.keys import NAMESPACE_BYTES, KeySpace
from umbp.machine.pool_size import Size
from umbp.options import format_size
from umbp.utils.threads import on_this_gpu

logger = logging.getLogger(__name__)


@attrs.define(eq=False, slots=False)
class WorkerParts:
    """What umbp opens in a worker: the backend's pool, a lookup server, and a ``WorkerSide``."""

    _config: ConnectorConfig
    _keyspace: KeySpace
    _rank: int
    _pool: WorkerPool
    _vllm_config: Any
    _server: LookupServer | None = attrs.field(default=None, init=False)
    _pin_server: PinServer | None = attrs.field(default=None, init=False)
    _memory: KVMemory = attrs.field(default=KVMemory((), ()), init=False)
    _side: WorkerSide | None = attrs.field(default=None, init=False)
    disk_speed: DiskSpeedWatch | None = attrs.field(default=None, init=False)
    # The pool's capacity in bytes, and the layouts of objects, for each rank.
    _capacities: Sequence[int] = attrs.field(default=(), init=False)
    _layouts: Sequence[Sequence[ObjectLayout]] = attrs.field(default=(), init=False)
    _identity_summary: str = attrs.field(default="", init=False)
    _own_pool: OwnPool | None = attrs.field(default=None, init=False)

    def identify_as(self, identity: Identity) -> Identity:
        """Makes the worker use the keys of ``identity``. Call it before ``register``.

        The pool also adopts the identity's earlier namespaces. If it cannot, the first of these is
        used instead. Returns the identity in use.
        """
        if identity.earlier and implements(self._pool, "adopt_namespaces"):
            takes_epochs = isinstance(self._pool, FollowsEpochs)
            earlier = [
                one for one in identity.earlier if takes_epochs or len(one) == NAMESPACE_BYTES
            ]
            self._pool.adopt_namespaces(identity.keyspace.namespace, tuple(earlier))
        elif identity.earlier:
            first = identity.earlier[0][:NAMESPACE_BYTES]
            identity = attrs.evolve(identity, keyspace=KeySpace(first))
        self._keyspace, self._identity_summary = identity.keyspace, identity.summary
        self._own_pool = identity.pool
        return attrs.evolve(identity, pool=None)

    def register(self, kv_caches: Mapping[str, Any], kv_cache_config: Any) -> WorkerSide:
        """Registers the GPU KV cache, starts any lookup and pin servers, and returns the side."""
        self._memory = memory = attrs.evolve(
            kv_memory(kv_caches, kv_cache_config), namespace=self._keyspace.namespace
        )
        self._pool.register(memory)
        if self._own_pool is not None:
            self._own_pool.announce()
        if self._config.backend.pool_in_worker and self._config.topology.manages_pool(self._rank):
            has_disk = self._config.backend.has_disk(self._config.backend_options)
            self._server = LookupServer(
                self._config.topology.for_lookups(
                    partial(tiers_in, self._pool) if has_disk else self._pool.contains, self._rank
                ),
                keyspace=self._keyspace,
                rank=self._rank,
                path=self._config.socket_of(self._keyspace, self._rank),
                contains_is_local=self._config.backend.contains_is_local,
            )
        if memory.regions[0].device_type == "cpu":
            _allow_amx()
        make_fence = _fence_maker(memory.regions[0].device_type)
        is_ordered = frees_wait_for_steps(self._vllm_config, kv_cache_config)
        engine = self._config.options, self._vllm_config, kv_cache_config
        obstacle = why_no_overlap(*engine, self._config.topology.host_count)
        self._side = WorkerSide(
            self._pool,
            keyspace=self._keyspace,
            rank=self._rank,
            topology=self._config.topology,
            timeout_ms=self._config.options.timeout_ms,
            stall_limit_ms=self._config.stall_limit_ms,
            loads_are_essential=self._failed_loads_fail_requests,
            make_fence=make_fence,
            make_load_fence=None if is_ordered else make_fence,
            shared_epoch=open_epoch(self._config, self._keyspace.namespace),
            tell_evictions=wants_kv_events(self._vllm_config),
            overlaps=obstacle is None,
            pool_in_server=self._config.backend.pool_in_server,
            loads_may_arrive=loads_may_arrive(self._vllm_config, kv_cache_config),
        )
        obstacle = obstacle or self._open_layers(self._side, kv_caches, kv_cache_config)
        stats = self._side.pool_stats()
        own = stats.capacity_bytes, memory.layouts, stats.disk.get(DiskState.HELD.gauge)
        self._capacities, self._layouts, are_held = zip(
            *of_each_rank(own, self._config.rank_count), strict=True
        )
        self.disk_speed = self._watch_disk(self._side)
        if self._rank == 0:
            summary = self._summary(kv_cache_config, describe_loads(*engine, obstacle))
            stored = self._identity_summary
            logger.info("%s%s", summary, while_held(stored) if any(are_held) else stored)
        return self._side

    @property
    def _failed_loads_fail_requests(self) -> bool:
        keeps_policy = self._config.options.keep_load_failure_policy
        return fails_requests(self._vllm_config, keeps_policy=keeps_policy)

    def greeting(self, identity: Identity, kv_cache_config: Any) -> Greeting:
        """Returns what the scheduler must know of this rank. Call it after ``register``."""
        return Greeting(
            rank=self._rank,
            host=this_host(),
            lookup_socket=self._server.path if self._server else None,
            pin_socket=self._pin_server.path if self._pin_server else None,
            block_bytes=largest_block_bytes(kv_cache_config),
            disks=(self.disk_speed.at_start(),) if self.disk_speed else (),
            identity=identity,
            topology=self._config.topology,
            instance=self._config.instance(self._keyspace),
            chosen_size=self._chosen_size(),
        )

    def _open_layers(
        self, side: WorkerSide, kv_caches: Mapping[str, Any], kv_cache_config: Any
    ) -> str | None:
        """Lets ``side`` load layer by layer, and starts the server that pins objects for that.

        Returns None, or the reason why that is impossible.
        """
        spans = layer_spans(kv_caches, kv_cache_config)
        known = hooked_layers(self._vllm_config, spans)
        if not known:
            return why_unhooked(self._vllm_config) or "no plain attention layer has KV to load"
        if any(span.end % SPAN_ALIGNMENT_BYTES for span in spans.values()):
            return f"a layer's block is no multiple of {SPAN_ALIGNMENT_BYTES} bytes"
        if (pin_objects := self._pool.open_pins()) is None:
            return "the backend cannot overlap loads here"
        pins = PinTable(pin_objects, side.keys_to_pin)
        path = self._config.pin_paths(self._keyspace)[self._rank]
        self._pin_server = PinServer(pins, keyspace=self._keyspace, rank=self._rank, path=path)
        stages = LayerStages(spans, known, tails_first=has_state(kv_cache_config))
        side.open_layers(pins, stages, pass_kind)
        return None

    def _watch_disk(self, side: WorkerSide) -> DiskSpeedWatch | None:
        topology, rank, sizes = self._config.topology, self._rank, {}
        if self._server is None or not side.pool_stats().disk:
            return None
        for layout in self._memory.layouts:
            own = topology.shard(layout.group_index, rank) is not None
            shard_count = own + len(topology.shards_beside(layout.group_index, rank))
            sizes[layout.group_index] = shard_count * layout.object_bytes
        return DiskSpeedWatch(rank, sizes, side.pool_stats)

    def _summary(self, kv_cache_config: Any, loads: str) -> str:
        """Returns the line that umbp logs when the engine is ready. May warn of a small pool."""
        summary = f"umbp {umbp.__version__}: {self._config.options.backend}"
        topology, ranks = self._config.topology, self._config.rank_count
        sizes = PoolSizes.of_ranks(self._layouts, topology, self._vllm_config, kv_cache_config)
        if capacity_bytes := self._capacity_bytes:
            hosts = f" of {topology.host_count} hosts" if topology.host_count > 1 else ""
            room = sizes.room(capacity_bytes, "tokens of this model")
            summary += (
                f", {format_size(capacity_bytes)} on {ranks} "
                f"rank{'s' if ranks > 1 else ''}{hosts} = {room}"
            )
            if sizes.state_bytes:
                summary += f" ({sizes})"
            if on_host := self._describe_host():
                summary += f", {on_host}"
        self._warn_of_small_pool(capacity_bytes, kv_cache_config)
        if sizes.has_recurrent_state:
            summary += f", blocks of {sizes.block_tokens:,} tokens"
        if unit := sizes.finer_unit_tokens:
            summary += f" (with --prefix-match-unit {unit}, a hit can end inside a block)"
        recomputes = recomputes_failed_loads(
            self._vllm_config, keeps_policy=self._config.options.keep_load_failure_policy
        )
        advice = start_line_advice(self._config, self._vllm_config)
        if chosen := self._chosen_size():
            advice = f"; the size is {chosen.reason}{advice}"
        return f"{summary}, {loads}, {'recompute' if recomputes else 'error'} on failure{advice}"

    @property
    def _capacity_bytes(self) -> int:
        return sum(self._capacities[one.ranks[0]] for one in self._config.topology.pools)

    def _chosen_size(self) -> Size | None:
        """Returns the size that umbp has chosen, or that of the running server in its place."""
        chosen = self._config.chosen_size
        if chosen and self._config.backend.pool_in_server and (found := self._capacity_bytes):
            is_own = math.isclose(chosen.size_bytes, found, rel_tol=0.01)
            return chosen if is_own else Size(found, "that of the running server")
        return chosen

    def _describe_host(self) -> str:
        config = self._config
        site = config.site_of(self._rank, host_engines(self._vllm_config))
        # Not the pools' real sizes, which a backend rounds to whole blocks or pages.
        return config.backend.footprint(config.backend_options, site).total

    def _warn_of_small_pool(self, capacity_bytes: int, kv_cache_config: Any) -> None:
        """Warns if the pool will hold little more than copies of the GPU KV cache.

        A pool that can avoid such copies, by lazy offload or the exclusive mode, gets no warning.
        """
        config = self._config
        backend, options = config.backend, config.backend_options
        may_be_exclusive = (
            backend.exclusive_bytes(options, config.rank_count) and config.options.load_async
        )
        if may_be_exclusive or config.options.lazy_offload:
            return
        kv_bytes = kv_cache_config.num_blocks * min(
            block_bytes(self._layouts, config.topology).values(), default=0
        )
        if backend.is_lasting(options):
            if advice := small_lasting_pool(config, self._vllm_config, kv_cache_config, kv_bytes):
                logger.warning("%s", advice)
        elif 0 < capacity_bytes < 1.25 * kv_bytes and not is_integrated(self._vllm_config):
            logger.warning(
                "the pool will restore little: it has %s, and copies of vLLM's own KV cache take "
                "up to %s; raise total_capacity_bytes",
                format_size(capacity_bytes),
                format_size(kv_bytes),
            )

    def unregister(self) -> None:
        """Ends all transfers and releases the GPU KV cache, before vLLM unmaps it. Idempotent.

        vLLM unmaps it when the engine sleeps and, since 0.34, to make room for new weights.
        """
        if self._side is None or self._side.is_asleep:
            return
        self._side.fall_asleep()
        self._pool.unregister()

    def restore(self) -> None:
        """Registers the GPU KV cache after vLLM has mapped it again, and allows transfers.

        Does nothing unless ``unregister`` has released it.
        """
        if self._side is None or not self._side.is_asleep:
            return
        self._pool.register(self._memory)
        self._side.wake_up()

    def close(self, timeout_s: float) -> None:
        """Closes the lookup and pin servers, which use the pool, and then the pool."""
        if self._server is not None:
            self._server.close()
        if self._pin_server is not None:
            self._pin_server.close()
            self._pin_server = None
        if self._side is not None and not self._side.open_jobs:
            self._side.layers = None  # It keeps the pool's memory allocated.
        self._pool.close(timeout_s)


def _allow_amx() -> None:
    """Asks Linux to let this process use AMX. Does nothing on a CPU without it.

    vLLM's attention uses AMX without asking, and only the other kernels of a long step ask. After
    a restore, the first step may be short, and Linux would end the worker for that instruction.
    """
    torch.cpu._init_amx()


def _fence_maker(device_type: str) -> Callable[[], Callable[[], None]] | None:
    """Returns a function that creates a fence, or None on a CPU.

    A fence is a function that waits for the GPU work submitted before its creation.
    """
    if device_type == "cpu":
        return None

    def make_fence() -> Callable[[], None]:
        event = sleeping_event(device_type)
        event.record()
        return on_this_gpu(event.synchronize)  # A backend may wait on a plain thread of its own.

    return make_fence
