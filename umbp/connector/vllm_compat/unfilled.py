# SPDX-License-Identifier: Apache-2.0
"""Keeps blocks that vLLM has cached, but not filled, from being read.

vLLM gives a block its hash when it plans the step that will fill it. The hash is a promise, and
**only that step's forward pass keeps it.** vLLM forgets this in four cases:

* With priorities, it may preempt a request that it has just planned. The pass then leaves the
  request out, so its new blocks must lose their hashes.
* Before 0.36, it copies the block in which a hit ends, before the pass. So such a hit must wait for
  the next step. vLLM itself waits only for recurrent state.
* Before 0.36, it takes the inputs of Inkling's convolution for a sliding window. But one kernel
  writes and reads them for all requests, so a hit on them must wait, too.
* With a drafter and more than two pipeline stages, it caches a recurrent state that the earlier
  stages write later, or never. So the state of an output's latest step must lose its hash.

All other code of umbp relies on this: a block with a hash has its KV when the planned steps have
run. ``scheduler/invalidation.py`` handles the steps and loads that fail.
"""

import contextlib
import functools
from collections.abc import Callable
from typing import Any

from umbp.connector.vllm_compat.groups import group_kind, is_convolution
from umbp.connector.vllm_compat.patching import intercept
from umbp.connector.vllm_compat.release import installed_has


class UnfilledBlocks:
    """Keeps requests from reading cached blocks that no step has filled yet.

    It patches vLLM's ``KVCacheManager``, so that this holds for any scheduler and connectors.

    ``late_tokens``: The most tokens of a step whose state is written late. 0: there is none.
    """

    def __init__(self, manager: Any, late_tokens: int = 0) -> None:
        self._late_tokens = late_tokens
        self._groups = manager.coordinator.single_type_managers
        # For each request that has got blocks in this step: its tokens that have KV before the
        # step, and whether these are a new hit.
        self._planned: dict[str, tuple[int, bool]] = {}
        self._patches = contextlib.ExitStack()
        enter = self._patches.enter_context
        enter(intercept(manager, "free", self._free))
        groups = manager.coordinator.kv_cache_config.kv_cache_groups
        self._is_convolution = list(map(is_convolution, groups))
        # Other engines skip these patches, which cost a call for each request in each step.
        reads_early = manager.coordinator.enable_partial_hash_hits or any(self._is_convolution)
        if reads_early and not installed_has(0, 36):
            enter(intercept(manager, "new_step_starts", self._start_step))
            enter(intercept(manager, "allocate_slots", self._allocate))
        for group, spec in zip(self._groups, groups, strict=True):
            if late_tokens and group_kind(spec).is_state:
                cache = functools.partial(self._cache_states, group)
                enter(intercept(group, "cache_blocks", cache))
                if hasattr(group, "cache_blocks_on_free"):  # Since 0.35.
                    enter(intercept(group, "cache_blocks_on_free", cache))

    def close(self) -> None:
        self._patches.close()

    def _free(self, plain: Callable[[Any], None], /, request: Any) -> None:
        # Only a preemption frees a running request. Its count still leaves out the present step.
        if request.status.name == "RUNNING":
            tokens = request.num_computed_tokens
            for group in self._groups:
                _drop_hashes_after(tokens, group, request)
        plain(request)

    def _cache_states(
        self, group: Any, plain: Callable[..., None], /, request: Any, *args: Any, **kwargs: Any
    ) -> None:
        plain(request, *args, **kwargs)
        # The last token has no KV yet.
        written_tokens = request.num_tokens - 1 - self._late_tokens
        _drop_hashes_after(max(request.num_prompt_tokens, written_tokens), group, request)

    def _start_step(self, plain: Callable[[], None], /) -> None:
        self._planned.clear()
        plain()

    def _allocate(
        self,
        plain: Callable[..., Any],
        /,
        request: Any,
        num_new_tokens: int,
        num_new_computed_tokens: int = 0,
        new_computed_blocks: Any = None,
        *args: Any,
        **kwargs: Any,
    ) -> Any:
        hit_tokens = num_new_computed_tokens
        if hit_tokens and self._ends_in_unfilled(new_computed_blocks.blocks, hit_tokens):
            return None  # As if there were no room, so that no later request passes this one.
        new = plain(request, num_new_tokens, hit_tokens, new_computed_blocks, *args, **kwargs)
        if new is not None:
            tokens = request.num_computed_tokens + hit_tokens
            self._planned[request.request_id] = tokens, hit_tokens > 0
        return new

    def _ends_in_unfilled(self, blocks_by_group: Any, hit_tokens: int) -> bool:
        """Returns whether vLLM would read tokens of a hit before this step has written them."""
        rows = zip(self._groups, self._is_convolution, blocks_by_group, strict=True)
        for group, is_read_early, blocks in rows:
            size = group.block_size
            # Of other groups, only the block that vLLM copies. A load may keep blocks behind it.
            first = 0 if is_read_early else hit_tokens // size
            for block_index in reversed(range(first, min(len(blocks), -(-hit_tokens // size)))):
                if blocks[block_index].is_null:
                    break
                end = min(hit_tokens, (block_index + 1) * size)
                if blocks[block_index].ref_cnt and self._is_unfilled(
                    group, block_index, blocks[block_index], end
                ):
                    return True
        return False

    def _is_unfilled(self, group: Any, block_index: int, block: Any, end_tokens: int) -> bool:
        for request_id, (tokens, is_hit) in self._planned.items():
            # The block in which a new hit ends is itself a copy that is still to be made.
            filled = tokens - tokens % group.block_size if is_hit else tokens
            own = group.req_to_blocks.get(request_id, ())
            if filled < end_tokens and block_index < len(own) and own[block_index] is block:
                return True
        return False


def _drop_hashes_after(tokens: int, group: Any, request: Any) -> None:
    last = group.req_to_blocks.get(request.request_id, [])[tokens // group.block_size :]
    group.block_pool.evict_blocks(
        {one.block_id for one in last if (one.block_hash_num_tokens or 0) > tokens}
    )
