# SPDX-License-Identifier: Apache-2.0
"""The third promise of docs/lifecycle.md: nothing is lost.

An unlimited cache of vLLM would have every block that vLLM's real cache has ever had.
"""

import itertools
from collections.abc import Container

import numpy as np
from vllm.v1.core.kv_cache_utils import get_block_hash, get_group_id

from soak.engine import ScenarioEngine
from soak.watcher import Watcher
from umbp.keys import PREFIX_BYTES, split_prefix
from umbp.sim.memory import OracleError
from umbp.sim.requests import SimRequest
from umbp.sim.workers import SimBatch


class HitLost(OracleError):
    """The pool lacks KV that it should have."""


class NothingLost(Watcher):
    """After an orderly shutdown, the pool gives each finished prompt the hit of that cache."""

    def __init__(self, engine: ScenarioEngine) -> None:
        super().__init__(engine)
        scenario, options = engine.scenario, engine.options
        self._applies = (
            scenario.is_fault_free
            and scenario.copies_keep_up
            and options.kv_role != "kv_consumer"
            # docs/lifecycle.md names these two exceptions.
            and not options.lazy_offload
            and engine.connector.scheduler_side._options.load_async
        )
        self._cached: set[bytes] = set()
        self._rules = engine.connector.scheduler_side._questions._rules

    def after_schedule(self, batch: SimBatch) -> None:
        if self._applies:
            pool = self.engine.scheduler.kv_cache_manager.block_pool
            self._cached.update(one.block_hash for one in pool.blocks if one.block_hash)
            self._cached.update(*pool.cached_block_hashes_by_block.values())

    after_complete = after_schedule

    def before_close(self) -> None:
        engine = self.engine
        if engine.stopped:
            return
        engine.connector.scheduler_side.store_deferred()
        engine.drain()
        if not self._applies:
            return
        cached = {(get_group_id(key), get_block_hash(key)) for key in self._cached}
        cached -= self._late_states()
        stored = {
            (split_prefix(key)[1], key[PREFIX_BYTES:])
            for store in set(engine.world.stores)
            for key in store
        }
        for request in self._promised():
            found, wanted = self._hit(request, stored), self._hit(request, cached)
            if found < wanted:
                raise HitLost(f"{request.request_id} would restore {found} of {wanted} tokens")

    def _late_states(self) -> set[tuple[int, bytes]]:
        """Returns the states of a prompt whose hashes reach into its answer.

        vLLM offers them too late or never, and docs/lifecycle.md names this exception.
        """
        groups = [one.index for one in self._rules.groups if one.is_state]
        unit, late = self._rules.hash_tokens, set()
        for one in self.engine.requests:
            begin, end = len(self._prompt_hashes(one)), one.prompt_tokens // unit
            late.update(itertools.product(groups, one.source.block_hashes[begin:end]))
        return late

    def _promised(self) -> list[SimRequest]:
        """Leaves out the prompts that may build on KV which umbp was not meant to store."""
        engine = self.engine
        has_fine_states = any(one.is_state and one.is_fine for one in self._rules.groups)
        unstored = set()
        for one in engine.requests:
            hashes = one.source.block_hashes
            is_limited = "max_offload_tokens" in (one.source.kv_transfer_params or ())
            # vLLM offers a state inside a block one step late, and not after a preemption.
            if one.aborted or is_limited or (one.source.num_preemptions and has_fine_states):
                unstored.update(hashes)
            elif not engine.options.save_decode_cache:
                unstored.update(hashes[len(self._prompt_hashes(one)) :])
        return [one for one in engine.requests if unstored.isdisjoint(self._prompt_hashes(one))]

    def _prompt_hashes(self, request: SimRequest) -> list[bytes]:
        tokens = max(0, request.prompt_tokens - self.engine.options.hash_lookahead_tokens)
        return request.source.block_hashes[: tokens // self.engine.world.model.hash_tokens]

    def _hit(self, request: SimRequest, kept: Container[tuple[int, bytes]]) -> int:
        """Returns how far a longer prompt would hit."""
        rules = self._rules
        hashes, tokens = self._prompt_hashes(request), request.prompt_tokens
        present = [
            np.array([(part.group_index, one) in kept for one in part.hashes], dtype=bool)
            for part in rules.ask(hashes, 0)
        ]
        limit = len(hashes) * rules.hash_tokens
        hit = rules.hit(
            present, hashes, local_tokens=0, limit_tokens=limit, request_tokens=tokens + 1
        )
        return hit.end_tokens
