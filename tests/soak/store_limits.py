# SPDX-License-Identifier: Apache-2.0
"""What a client or a pruned video keeps from the pool stays out of it."""

from typing import Final

from vllm.v1.request import Request

from lab.sim.memory import OracleError
from lab.sim.workers import SimBatch
from soak.engine import ScenarioEngine
from soak.watcher import Watcher
from umbp.fsm import LeaseKind

_IMAGE_TOKENS_MAX: Final = 256
"""A simulated image has no grid, so a longer one might have a side that bfloat16 rounds."""


class StoredTooMuch(OracleError):
    """A request stores KV beyond its own limit."""


def store_limit(request: Request) -> int | None:
    """Returns how many tokens a request may store.

    The soak's only hint is an invalidation, and it has images and videos only under pruning.
    """
    if request.kv_hints is not None or len(request.mm_features) > 1:
        return 0
    limits = [
        max(0, item.mm_position.offset - 1)
        for item in request.mm_features
        if item.modality == "video" or item.mm_position.length > _IMAGE_TOKENS_MAX
    ]
    if "max_offload_tokens" in (request.kv_transfer_params or {}):
        limits.append(request.kv_transfer_params["max_offload_tokens"])
    return min(limits, default=None)


class StoreLimitsHold(Watcher):
    """Sees the stores that have a request. A deferred store has none."""

    promise = "no request stores more than it allows"

    def __init__(self, engine: ScenarioEngine) -> None:
        super().__init__(engine)
        # By generation, because umbp keeps too little of a request that has ended.
        self._limits: dict[int, int] = {}

    def after_schedule(self, batch: SimBatch) -> None:
        core = self.engine.connector.scheduler_side.core
        for request in self.engine.live():
            context, limit = core.requests.get(request.request_id), store_limit(request.source)
            if limit is not None and context is not None and context.is_admitted:
                self._limits[context.generation] = limit
                self.judged.add(request)
        for lease in core.leases.values():
            if lease.kind is LeaseKind.STORE and lease.request is not None:
                limit = self._limits.get(lease.generation, lease.end_tokens)
                if lease.end_tokens > limit:
                    raise StoredTooMuch(
                        f"{lease.request.request_id} stores up to token {lease.end_tokens}, and "
                        f"allows {limit}"
                    )
