# SPDX-License-Identifier: Apache-2.0
"""The third promise of contributing/lifecycle.md: nothing is lost.

An unlimited cache of vLLM would have every block that vLLM's real cache has ever had.
"""

import itertools
from collections.abc import Container

import numpy as np
from vllm.v1.core.kv_cache_utils import get_block_hash, get_group_id

from lab.sim.memory import OracleError
from lab.sim.requests import SimRequest
from lab.sim.workers import SimBatch
from soak.engine import ScenarioEngine
from soak.store_limits import store_limit
from soak.watcher import Watcher
from umbp.connector.vllm_compat.pipeline import writes_states_late
from umbp.keys import PREFIX_BYTES, split_prefix


class HitLost(OracleError):
    """The pool lacks KV that it should have."""


class NothingLost(Watcher):
    """After an orderly shutdown, the pool gives each finished prompt the hit of that cache."""

    promise = "nothing is lost"

    def __init__(self, engine: ScenarioEngine) -> None:
        super().__init__(engine)
        self.applies = engine.scenario.loses_nothing
        self._rules = engine.connector.scheduler_side._matcher._rules
        # What vLLM's cache has had at the last look, what it has ever had, and the part of that
        # which umbp was meant to store.
        self._present: set[bytes] = set()
        self._cached: set[bytes] = set()
        self._promised: set[bytes] = set()
        # The requests that may have put blocks into it since that look.
        self._recent: list[SimRequest] = []
        self._seen_requests = 0

    def after_schedule(self, batch: SimBatch) -> None:
        if not self.applies:
            return
        engine = self.engine
        pool = engine.scheduler.kv_cache_manager.block_pool
        present = {one.block_hash for one in pool.blocks if one.block_hash}
        present.update(*pool.cached_block_hashes_by_block.values())
        self._recent += engine.requests[self._seen_requests :]
        if new := present - self._present - self._promised:
            unstored = set().union(*map(self._unstored_hashes, self._recent))
            self._cached |= new
            self._promised.update(key for key in new if get_block_hash(key) not in unstored)
        self._recent = [one for one in self._recent if not one.finished]
        self._present, self._seen_requests = present, len(engine.requests)

    after_complete = after_schedule

    def before_close(self) -> None:
        engine = self.engine
        if engine.stopped:
            return
        engine.connector.scheduler_side.store_deferred()
        engine.drain()
        if not self.applies:
            return
        cached, promised = (
            {(get_group_id(key), get_block_hash(key)) for key in keys}
            for keys in (self._cached, self._promised)
        )
        promised -= self._unoffered_states()
        stored = {
            (split_prefix(key)[1], key[PREFIX_BYTES:])
            for store in set(engine.world.stores)
            for key in store
        }
        for request in (one for one in engine.requests if not one.aborted):
            found, wanted = self._hit(request, stored), self._hit(request, promised)
            if found < wanted:
                raise HitLost(f"{request.request_id} would restore {found} of {wanted} tokens")
            if 0 < wanted == self._hit(request, cached):
                self.judged.add(request)

    def _unstored_hashes(self, request: SimRequest) -> list[bytes]:
        """Returns the hashes of the KV that the client, the options or umbp keep from the pool."""
        source, hashes = request.source, request.source.block_hashes
        count = len(hashes if self._stores_answers() else self._prompt_hashes(request))
        if (limit := store_limit(source)) is not None:
            # rare-cases.md: a state inside an attention block is stored with that whole block.
            cut = (x.block_tokens for x in self._rules.groups if x.is_fine and not x.is_state)
            limit -= limit % max(cut, default=1)
            count = min(count, limit // self._rules.hash_tokens)
        return hashes[count:]

    def _stores_answers(self) -> bool:
        """lifecycle.md names the decode KV that umbp leaves out."""
        engine, checkpoints = self.engine, self._rules.checkpoints
        configs = engine.scheduler.vllm_config, engine.scheduler.kv_cache_config
        return (
            engine.options.save_decode_cache
            and not engine.connector.scheduler_side.retention.policy.has_skipped_decode_kv
            and not writes_states_late(*configs)
            and (checkpoints is None or checkpoints.in_outputs)
        )

    def _unoffered_states(self) -> set[tuple[int, bytes]]:
        """Returns the states that vLLM offers too late or never. lifecycle.md names them."""
        unit, states = self._rules.hash_tokens, set()
        groups = (one for one in self._rules.groups if one.is_state)
        for group, request in itertools.product(groups, self.engine.requests):
            whole = len(self._prompt_hashes(request))
            is_cut = request.aborted or request.source.num_preemptions
            for count, block_hash in enumerate(request.source.block_hashes, 1):
                is_inside = count * unit % group.block_tokens
                needs_answer = whole < count <= request.prompt_tokens // unit
                if needs_answer or (is_inside and is_cut):
                    states.add((group.index, block_hash))
        return states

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
