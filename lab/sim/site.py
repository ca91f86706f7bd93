# SPDX-License-Identifier: Apache-2.0
"""What engines share, and what the simulation passes to the connectors that vLLM creates."""

import contextlib
import itertools
from collections.abc import Iterator, Sequence

import attrs

from lab.sim.clock import VirtualClock
from lab.sim.faults import FaultSource
from lab.sim.layers import SimLayers
from lab.sim.memory import PAGE_BYTES, OracleError, RankMemory
from lab.sim.models import SimModel
from lab.sim.oracle import ObjectOracle
from lab.sim.pool import SimPool
from lab.sim.store import SimEpoch, SimStore
from umbp.backends.memory import MemoryBackend, MemoryOptions
from umbp.connector.identity.handshake import Greeting
from umbp.connector.kv.topology import RankKV, Topology
from umbp.connector.start.support import why_load_async
from umbp.errors import UsageError
from umbp.fsm import Core, CoreLimits
from umbp.trace.spans import Lifecycle


class SimWorld:
    """The clock, the faults and the stored objects, which all engines of a world share.

    Args:
        model: The model of all its engines.
        seed: Decides all faults.
        capacity_objects: Objects that the store of one rank holds.
        shares_epoch: Whether a reset of one engine changes the epoch of all. Without it, do not
            reset engines that share a world.

    Attributes:
        weights: Version of the weights of all engines. It rises before each reset of a connector.
        ranks: What the ranks of an engine tell each other at the start.
        stores: The store of each rank. The ranks of a pool share one.
    """

    def __init__(
        self,
        model: SimModel,
        *,
        seed: int = 0,
        capacity_objects: int = 256,
        shares_epoch: bool = False,
    ) -> None:
        self.model = model
        self.weights = 0
        self.epoch = SimEpoch() if shares_epoch else None
        self.clock = VirtualClock()
        self.faults = FaultSource(seed)
        self.oracle = ObjectOracle(model)
        if "topology" not in model.notes:
            model.notes["topology"] = _topology(model)
        known: tuple[list[RankKV], Topology] = model.notes["topology"]
        self.ranks, self.topology = known
        stores: dict[int, SimStore] = {}
        for pool in self.topology.pools:
            shares = 1 if self.topology.is_replicated else len(pool.ranks)
            store = SimStore(capacity_objects * shares, self.oracle.check)
            stores |= dict.fromkeys(pool.ranks, store)
        self.stores = [stores[rank] for rank in range(len(self.ranks))]
        # Engines share the numbers of requests, so that each id is unique in logs.
        self.request_numbers = itertools.count()

    def faults_of(self, rank: int) -> FaultSource:
        """Returns the faults for the pool of a rank."""
        return self.faults

    def make_core(self, limits: CoreLimits, epoch: int) -> Core:
        """Makes the core of an engine. All start in the same epoch and so share their objects."""
        return Core(limits, 0 if self.epoch is None else epoch)


def _topology(model: SimModel) -> tuple[list[RankKV], Topology]:
    ranks = [
        RankKV.of(config, rank.plan.kv_cache_config, rank.host, rank.plan.head_copies)
        for config, rank in zip(model.rank_configs, model.ranks, strict=True)
    ]
    options = MemoryOptions(dedup_tp_replicated_kv=model.options.dedup_tp_replicated_kv)
    topology = Topology.of_ranks(ranks, MemoryBackend, options)
    for pool in topology.pools:
        if len({model.ranks[rank].host for rank in pool.ranks}) > 1:
            raise OracleError(f"ranks {pool.ranks} share a pool, but not a host")
    return ranks, topology


@attrs.frozen(eq=False)
class SimSite:
    """Memory and pools of one engine, for its connector objects.

    Attributes:
        world: Time, faults and objects.
        memories: The GPU KV cache of each rank.
        pools: The simulated pool of each rank.
        layers: The layers of each rank, if loads overlap with computing.
        greetings: What each rank tells the scheduler at the start.
        spans: What umbp would send to OpenTelemetry, for each request that has ended.
    """

    world: SimWorld
    memories: Sequence[RankMemory]
    pools: Sequence[SimPool]
    layers: Sequence[SimLayers] = ()
    greetings: list[Greeting] = attrs.field(factory=list)
    spans: list[Lifecycle] = attrs.field(factory=list)

    @classmethod
    def make(cls, world: SimWorld) -> "SimSite":
        """Makes the memory and the pools of one engine."""
        model, options = world.model, world.model.options
        reason = why_load_async(model.vllm_config, model.kv_cache_config)
        synchronous = not options.load_async and reason is None
        page_bytes = PAGE_BYTES if options.real_pool else 1
        memories = [
            RankMemory(model.groups, options.num_blocks, index, rank.originals, page_bytes)
            for index, rank in enumerate(model.ranks)
        ]
        if options.real_pool:
            return cls(world, memories, ())
        pools = [
            SimPool(
                memory=memory,
                store=store,
                clock=world.clock,
                faults=world.faults_of(rank),
                timeout_s=options.timeout_ms / 1000,
                synchronous=synchronous,
                is_manager=world.topology.manages_pool(rank),
            )
            for rank, (memory, store) in enumerate(zip(memories, world.stores, strict=True))
        ]
        may_overlap = not (synchronous or options.has_microbatches or options.pp_size > 1)
        layers = [
            SimLayers(
                model.groups, memory, store, world.clock, world.faults_of(rank), pools[rank].pause
            )
            for rank, (memory, store) in enumerate(zip(memories, world.stores, strict=True))
            if options.load_overlap and may_overlap
        ]
        return cls(world, memories, pools, layers)


_sites: list[SimSite] = []


@contextlib.contextmanager
def building_at(site: SimSite) -> Iterator[None]:
    """Passes a site to the connector objects that vLLM creates inside the ``with`` block."""
    _sites.append(site)
    try:
        yield
    finally:
        _sites.pop()


def current_site() -> SimSite:
    """Returns the site of the engine that is being built.

    Raises:
        UsageError: No engine is being built.
    """
    if not _sites:
        raise UsageError("only SimEngine can create a SimStoreConnector")
    return _sites[-1]
