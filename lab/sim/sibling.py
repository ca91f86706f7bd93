# SPDX-License-Identifier: Apache-2.0
"""A second connector beside umbp, in vLLM's real ``MultiConnector``. Its loads may fail.

It has the KV of any prompt, as if a prefill engine sent it, and loads each request at most once.
"""

from collections.abc import Sequence
from typing import Any, TypeVar

import attrs
from vllm.distributed.kv_transfer.kv_connector.v1.base import (
    KVConnectorBase_V1,
    KVConnectorMetadata,
    KVConnectorRole,
    KVConnectorTransferResults,
    SupportsHMA,
)

from lab.sim.memory import NULL_BLOCK, Work
from lab.sim.site import current_site
from lab.sim.text import text_of_request

_Part = TypeVar("_Part")


def part_of(whole: object, kind: type[_Part]) -> _Part | None:
    """Finds one connector in a ``MultiConnector``, or its metadata in that of all connectors."""
    parts = getattr(whole, "sub_connectors", None) or getattr(whole, "metadata", None) or [whole]
    return next((part for part in parts if isinstance(part, kind)), None)


@attrs.frozen
class SiblingLoad:
    """A load of the second connector.

    Attributes:
        work: The tokens that it brings, and the request's blocks.
        weights: Version of the weights that have computed them.
        due_s: When it ends.
        lost: Blocks that the last rank fails to fill.
    """

    work: Work
    weights: int
    due_s: float
    lost: Sequence[int]


@attrs.frozen
class SiblingMetadata(KVConnectorMetadata):
    """The loads that a step starts."""

    loads: Sequence[SiblingLoad]


class SiblingConnector(KVConnectorBase_V1, SupportsHMA):
    """Loads as ``EngineOptions.sibling`` says.

    Attributes:
        loading: Requests that hold blocks for a load between steps, and have not run since.
    """

    def __init__(self, vllm_config: Any, role: KVConnectorRole, kv_cache_config: Any) -> None:
        super().__init__(vllm_config, role, kv_cache_config)
        site, rank = current_site(), vllm_config.parallel_config.rank
        self._world, self._model = site.world, site.world.model
        assert self._model.options.sibling is not None
        self._options = self._model.options.sibling
        self._memory = site.memories[rank]
        self._is_last = rank == len(site.memories) - 1
        self._offers: dict[str, range] = {}
        self._loads: list[SiblingLoad] = []
        self._invalid: set[int] = set()
        self.loading: set[str] = set()

    # ------------------------------------------------------------ scheduler's side

    def on_new_request(self, request: Any) -> None:
        self.loading.discard(request.request_id)
        size, faults = self._model.block_tokens, self._world.faults
        if faults.index(100) < self._options.load_percent:
            last = request.num_prompt_tokens - 1 - self._model.options.hash_lookahead_tokens
            self._offers[request.request_id] = range((last // size - faults.index(2)) * size)

    def get_num_new_matched_tokens(
        self, request: Any, num_computed_tokens: int
    ) -> tuple[int, bool]:
        offer = self._offers.get(request.request_id)
        if offer is None or offer.stop <= num_computed_tokens:
            return 0, False
        self._offers[request.request_id] = range(num_computed_tokens, offer.stop)
        return offer.stop - num_computed_tokens, self._options.load_async

    def update_state_after_alloc(self, request: Any, blocks: Any, num_external_tokens: int) -> None:
        name, world = request.request_id, self._world
        offer = self._offers.pop(name, None)
        self.loading.discard(name)
        if offer is None or not num_external_tokens:
            return
        table = blocks.get_block_ids()
        work = Work(name, text_of_request(request), offer.start, offer.stop, table)
        lost = []
        if world.faults.index(100) < self._options.fail_percent:
            groups = self._model.groups
            last = max(at for at, group in enumerate(groups) if not group.is_scratch)
            size = groups[last].block_tokens
            block_indexes = table[last][offer.start // size : offer.stop // size]
            targets = [block_id for block_id in block_indexes if block_id != NULL_BLOCK]
            lost = targets[world.faults.index(len(targets)) :][: 1 + world.faults.index(8)]
        due_s = world.clock.now() + world.faults.latency_s()
        self._loads.append(SiblingLoad(work, world.weights, due_s, lost))
        if self._options.load_async:
            self.loading.add(name)

    def build_connector_meta(self, scheduler_output: Any) -> SiblingMetadata:
        loads, self._loads = self._loads, []
        return SiblingMetadata(loads)

    def request_finished_all_groups(self, request: Any, block_ids: Any) -> tuple[bool, None]:
        self._offers.pop(request.request_id, None)
        return False, None

    # ------------------------------------------------------------ worker's side

    def start_load_kv(self, forward_context: Any, **kwargs: Any) -> None:
        for load in self._get_connector_metadata().loads:
            if self._options.load_async:
                self._loads.append(load)
            else:
                self._invalid.update(self._write(load))

    def get_transfer_results(self, finished_req_ids: set[str]) -> KVConnectorTransferResults:
        results = KVConnectorTransferResults()
        for load in [one for one in self._loads if one.due_s <= self._world.clock.now()]:
            self._loads.remove(load)
            results.finished_recving.add(load.work.request_id)
            lost = self._write(load)
            # vLLM keeps the blocks before the first lost one, but only if there is one group.
            if len(self._model.groups) == 1:
                self._invalid.update(lost)
            elif lost:
                results.failed_recving.add(load.work.request_id)
        return results

    def get_block_ids_with_load_errors(self) -> set[int]:
        invalid, self._invalid = self._invalid, set()
        return invalid

    def wait_for_layer_load(self, layer_name: str) -> None:
        """Nothing to do: a load writes all layers at once."""

    def save_kv_layer(self, *args: Any, **kwargs: Any) -> None:
        """Nothing to do: it only loads."""

    def wait_for_save(self) -> None:
        """Nothing to do, for the same reason."""

    def _write(self, load: SiblingLoad) -> Sequence[int]:
        """Fills the blocks of a load, and returns those that this rank has lost."""
        self._memory.compute(load.work, load.weights, poisoned=False)
        lost = load.lost if self._is_last else ()
        for block_id in lost:
            self._memory.scribble(block_id)
        return lost
