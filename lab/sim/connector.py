# SPDX-License-Identifier: Apache-2.0
"""The real connector with simulated time, pools and lookups. vLLM imports it from this module.

Everything else is the production code: checks, options, namespace, state machine, and both the
scheduler's and the workers' side.
"""

import functools
from collections.abc import Mapping, Sequence
from types import SimpleNamespace
from typing import Any

from vllm.distributed.kv_transfer.kv_connector.v1.base import KVConnectorRole

from lab.sim.layers import SimPinner
from lab.sim.lookup import SimLookupClient
from lab.sim.site import SimSite, current_site
from umbp.backends.base import Backend, EpochSource, LookupClient
from umbp.backends.lookup.pins import PinTable
from umbp.backends.memory import MemoryBackend, MemoryOptions
from umbp.connector.connector import UMBPConnector
from umbp.connector.identity.handshake import Greeting
from umbp.connector.kv.topology import RankKV
from umbp.connector.scheduler.side import SchedulerSide
from umbp.connector.setup import open_scheduler_side
from umbp.connector.start.config import ConnectorConfig, wants_kv_events
from umbp.connector.start.support import frees_wait_for_steps, loads_may_arrive
from umbp.connector.worker.parts import WorkerParts
from umbp.connector.worker.side import WorkerSide
from umbp.keys import KeySpace
from umbp.trace.spans import SpanLog


class _SimBackend(MemoryBackend):
    @classmethod
    def open_epoch(cls, options: MemoryOptions) -> EpochSource | None:  # type: ignore[override]
        return current_site().world.epoch


class SiteConnector(UMBPConnector):
    """``UMBPConnector`` in an engine that has no weights, and no executor to reach its workers."""

    _has_weights = False

    def __init__(self, vllm_config: Any, role: KVConnectorRole, kv_cache_config: Any) -> None:
        self._site = current_site()
        super().__init__(vllm_config, role, kv_cache_config)

    def register_kv_caches(self, kv_caches: dict[str, Any]) -> None:
        super().register_kv_caches(kv_caches)
        self._site.greetings.append(self.greeting)

    def _configure(self, vllm_config: Any, _: Any) -> tuple[ConnectorConfig, dict[str, Any]]:
        # Real ranks exchange their manifests, and all take that of rank 0.
        return super()._configure(vllm_config, self._site.world.model.kv_cache_config)

    def _ranks(self, config: ConnectorConfig) -> Sequence[RankKV]:
        return self._site.world.ranks

    def _ask_workers(self, config: ConnectorConfig) -> Sequence[Greeting]:
        return self._site.greetings

    def _open_scheduler_side(self, config: ConnectorConfig, keyspace: KeySpace) -> SchedulerSide:
        if self._spans is not None:  # Its thread would start with the first span.
            sink: Any = SimpleNamespace(put=self._site.spans.append, close=lambda _: None)
            self._spans = SpanLog(sink)
        return self._open_side(config, keyspace)

    def _open_side(self, config: ConnectorConfig, keyspace: KeySpace) -> SchedulerSide:
        return super()._open_scheduler_side(config, keyspace)


class SimStoreConnector(SiteConnector):
    """``UMBPConnector`` in a simulated engine. If the core refuses an event, it raises an error."""

    @staticmethod
    def _find_backend(name: str) -> type[Backend]:
        return _SimBackend

    def _configure(
        self, vllm_config: Any, kv_cache_config: Any
    ) -> tuple[ConnectorConfig, dict[str, Any]]:
        # Done once per model, because tests make thousands of engines.
        known, name = self._site.world.model.notes, f"configured {self.role.name}"
        if name not in known:
            known[name] = super()._configure(vllm_config, kv_cache_config)
        configured: tuple[ConnectorConfig, dict[str, Any]] = known[name]
        return configured

    def _size_pool(self, config: ConnectorConfig) -> ConnectorConfig:
        return config  # A simulated pool counts objects, and must not depend on this host.

    def bind_kv_cache_manager(self, kv_cache_manager: Any) -> None:
        super().bind_kv_cache_manager(kv_cache_manager)
        if self._kv_events is not None:
            self._kv_events._clock = self._site.world.clock.now

    def _open_side(self, config: ConnectorConfig, keyspace: KeySpace) -> SchedulerSide:
        is_observed = self._spans is not None or config.options.trace_bytes
        return open_scheduler_side(
            config,
            keyspace,
            self._vllm_config,
            self._kv_cache_config,
            strict=True,
            reports=self._report_files,
            spans=self._spans,
            pinner=SimPinner(self._site.layers),
            open_lookup=functools.partial(_open_lookup, self._site),
            clock=self._site.world.clock.now,
            make_core=None if is_observed else self._site.world.make_core,
            prefaults=False,
        )

    def _open_worker_parts(self, config: ConnectorConfig, keyspace: KeySpace) -> WorkerParts:
        return _SimParts(config, keyspace, self._vllm_config, self._site)


def _open_lookup(site: SimSite, config: ConnectorConfig, keyspace: KeySpace) -> LookupClient:
    return SimLookupClient(
        pools={
            rank: config.topology.for_lookups(site.pools[rank].contains, rank)
            for rank in (pool.ranks[0] for pool in config.topology.pools)
        },
        stores=site.world.stores,
        keyspace=keyspace,
        clock=site.world.clock,
        faults=site.world.faults,
        timeout_s=config.options.lookup_timeout_ms / 1000,
    )


class _SimParts(WorkerParts):
    """A worker's parts on a simulated pool: no memory to register, no lookups to serve."""

    def __init__(
        self, config: ConnectorConfig, keyspace: KeySpace, vllm_config: Any, site: SimSite
    ) -> None:
        rank = vllm_config.parallel_config.rank
        super().__init__(config, keyspace, rank, site.pools[rank], vllm_config=vllm_config)
        self._clock = site.world.clock
        self._shared_epoch = site.world.epoch
        self._stall_limit_ms = site.world.model.options.stall_limit_ms
        self._layers = site.layers[rank] if site.layers else None
        self._make_fence = site.memories[rank].stream.make_fence

    def register(self, kv_caches: Mapping[str, Any], kv_cache_config: Any) -> WorkerSide:
        is_ordered = frees_wait_for_steps(self._vllm_config, kv_cache_config)
        side = WorkerSide(
            self._pool,
            keyspace=self._keyspace,
            rank=self._rank,
            topology=self._config.topology,
            timeout_ms=self._config.options.timeout_ms,
            stall_limit_ms=self._stall_limit_ms,
            loads_are_essential=self._failed_loads_fail_requests,
            make_fence=self._make_fence,
            make_load_fence=None if is_ordered else self._make_fence,
            shared_epoch=self._shared_epoch,
            tell_evictions=wants_kv_events(self._vllm_config),
            loads_may_arrive=loads_may_arrive(self._vllm_config, kv_cache_config),
            clock=self._clock.now,
            sleep=self._clock.rest,
            overlaps=self._layers is not None,
        )
        if (layers := self._layers) is not None:
            layers.table = PinTable(layers, side.keys_to_pin)
            side.open_layers(layers.table, layers.stages(), lambda: layers.kind)
        return side
