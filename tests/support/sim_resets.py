# SPDX-License-Identifier: Apache-2.0
"""Takes KV away from a simulated engine."""

from collections.abc import Container

from lab.sim.engine import SimEngine
from lab.sim.memory import OracleError
from lab.sim.sibling import SiblingConnector, part_of
from umbp.keys import PREFIX_BYTES, split_prefix


def checked_reset(engine: SimEngine, *, running: bool = False, connector: bool = True) -> None:
    """Calls ``engine.reset``, and raises ``OracleError`` if it fails only because of umbp."""
    scheduler, sibling = engine.scheduler, part_of(engine.scheduler.connector, SiblingConnector)
    owners = {
        name for name in scheduler.requests if any(scheduler.kv_cache_manager.get_block_ids(name))
    }
    live = (request.request_id for request in engine.live())
    # Without umbp, a request that waits for its load would run.
    succeeds_without_umbp = (running or owners.isdisjoint(live)) and (
        sibling is None or owners.isdisjoint(sibling.loading)
    )
    core = engine.connector.scheduler_side.core
    has_transfers = bool(core.leases or core.parked_loads)
    if not engine.reset(running=running, connector=connector) and succeeds_without_umbp:
        if engine.options.has_foreign_scheduler and (has_transfers or scheduler.deferred_frees):
            return  # umbp warns of this at the start.
        raise OracleError("a reset has failed that would succeed without umbp")


def forget_stored_attention(engine: SimEngine, block_hashes: Container[bytes]) -> None:
    """Evicts these blocks of full attention from the store, but not from vLLM's cache."""
    groups = engine.world.model.groups
    for store in engine.world.stores:
        keys = [key for key in store if key[PREFIX_BYTES:] in block_hashes]
        store.evict([key for key in keys if groups[split_prefix(key)[1]].is_full])
