# SPDX-License-Identifier: Apache-2.0
"""Counts how often each of umbp's patches of vLLM changes what vLLM does, from outside umbp."""

import contextlib
import functools
from collections import Counter
from collections.abc import Callable, Iterator
from typing import Any, Final, NamedTuple
from unittest import mock

from vllm.v1.core.sched.scheduler import Scheduler

from lab.releases import vllm_is_before
from soak.alone import reserving_requests
from umbp.connector import connector, vllm_compat
from umbp.connector.kv.groups import GroupRules
from umbp.connector.reporting import gpu_events
from umbp.connector.scheduler import block_pool, lazy, reusable, side
from umbp.connector.scheduler.side import SchedulerSide
from umbp.connector.vllm_compat import (
    lora,
    manager,
    retries,
    scheduler,
    streaming,
    unfilled,
    window,
)
from umbp.connector.vllm_compat.hooks import HOOKS, Hook, Need
from umbp.connector.vllm_compat.local_hits import LocalHit, LocalHits
from umbp.connector.vllm_compat.scheduler import VllmScheduler
from umbp.connector.vllm_compat.unfilled import UnfilledBlocks


class Probe(NamedTuple):
    """A function that carries out a patch, and how to see that a call took effect.

    Attributes:
        shows: Takes the call's result and its arguments.
        changes: Takes the arguments. The call took effect if it has changed this value.
    """

    owner: Any
    name: str
    shows: Callable[..., object] = lambda *_: True
    changes: Callable[..., object] | None = None


def _hashed_blocks(ours: UnfilledBlocks, _: Any, request: Any) -> int:
    is_preempted = request.status.name == "RUNNING"
    blocks = ours._groups[0].block_pool.blocks if is_preempted else ()
    return sum(block.block_hash is not None for block in blocks)


def _hashed_states(tokens: int, group: Any, request: Any) -> int:
    is_preemption = tokens == request.num_computed_tokens
    blocks = () if is_preemption else group.req_to_blocks.get(request.request_id, ())
    return sum(block.block_hash is not None for block in blocks)


def _cached_blocks(ours: VllmScheduler, request_id: str, _: int) -> int | None:
    return ours._manager.coordinator.single_type_managers[0].num_cached_block.get(request_id)


def _has_failed(vllm: Any, request: Any) -> bool:
    """Beside a second connector, the load may be that of the other."""
    is_alone = isinstance(vllm.connector, connector.UMBPConnector)
    return is_alone and request.request_id in vllm.failed_recving_kv_req_ids


def _is_installed(hook: Hook) -> bool:
    major, minor = hook.until
    return not vllm_is_before(*hook.since) and vllm_is_before(major, minor + 1)


_PUT_BACK: Final = Probe(block_pool, "insert_free_blocks")
PROBES: Final = {
    # By the purposes in ``HOOKS``.
    "recompute a failed load, and not fail its request": Probe(
        Scheduler, "_update_waiting_for_remote_kv", changes=_has_failed
    ),
    "read and set the configuration around a MultiConnector": Probe(
        connector, "engine_config", lambda found, given: found is not given
    ),
    "reach the scheduler that binds the connector": Probe(VllmScheduler, "__init__"),
    "keep the admission window working under a limit on loads": Probe(
        window._Window, "sort_both", changes=lambda ours, _: list(ours._scheduler.async_kv_waiting)
    ),
    "see each piece of a streaming prompt": Probe(streaming, "_append_piece"),
    "append the next piece of a streaming prompt where its output ends": Probe(
        streaming, "_append_piece"
    ),
    "preempt a streaming prompt whose recurrent state is wrong": Probe(streaming, "_preempt"),
    "hold a retry until the load of the aborted request with its id has ended": Probe(
        retries._Retries, "add", changes=lambda ours, *_: len(ours._held)
    ),
    "keep later requests behind one that waits": Probe(
        scheduler, "_no_room", lambda blocks, *_: blocks is None
    ),
    "count requests that it has passed over as waiting for capacity": Probe(
        VllmScheduler,
        "count_for_capacity",
        changes=lambda ours, _: len(ours._scheduler.deferred_waiting),
    ),
    "let a request whose load has failed wait, or load from umbp": Probe(
        VllmScheduler, "_hide_failure", changes=lambda ours, _: len(ours._hidden_failures)
    ),
    "load again for a request that has lost its blocks": Probe(
        VllmScheduler,
        "drop_reservation",
        changes=lambda ours, request: request in reserving_requests(ours._scheduler),
    ),
    "keep blocks that nothing fills out of the cache": Probe(
        vllm_compat, "keep_uncached", lambda _, _group, _request, first, end: first < end
    ),
    "cache the blocks of a failed load when vLLM has computed them": Probe(
        VllmScheduler, "cache_again", changes=_cached_blocks
    ),
    "drop the hashes of blocks whose request is preempted before it fills them": Probe(
        UnfilledBlocks, "_free", changes=_hashed_blocks
    ),
    "make a hit wait that would read a block of the same step too early": Probe(
        UnfilledBlocks, "_ends_in_unfilled", lambda waits, *_: waits
    ),
    "drop the hash of a state that earlier pipeline stages may not write": Probe(
        unfilled, "_drop_hashes_after", changes=_hashed_states
    ),
    "reset the cache during transfers": Probe(
        VllmScheduler, "_count_free", lambda count, _ours, _loading, plain: count != plain()
    ),
    "restart a request whose load a reset has outdated": Probe(
        VllmScheduler, "start_over", changes=lambda _, request: request.num_computed_tokens
    ),
    "keep KV from before a reset, or with shifted positions, from other requests": Probe(
        VllmScheduler, "isolate", changes=lambda _, request: request.cache_salt
    ),
    "hash named and overlapping items, and a lone pruned image, apart": Probe(
        reusable, "hash_media", changes=lambda request, *_, **__: tuple(request.block_hashes)
    ),
    "end vLLM's own hit before a pruned video, with a copy of the request": Probe(
        scheduler, "_shortened", lambda short, request, _: short is not request
    ),
    "see which steps begin, and which results come": Probe(SchedulerSide, "step_received"),
    "hear of a failed step": Probe(VllmScheduler, "recover"),
    "free the blocks of a failed step": Probe(
        VllmScheduler, "recover", changes=lambda ours, _: len(ours._scheduler.deferred_frees)
    ),
    "free the blocks of a step that only copies": Probe(
        VllmScheduler, "free_copied", changes=lambda ours: len(ours._scheduler.deferred_frees)
    ),
    "search its pool by vLLM's rules, with a copy of this object": Probe(GroupRules, "_search"),
    "count a window's margin in that search, with a copy of this object": Probe(
        manager, "_with_margin", lambda wider, config: wider is not config
    ),
    "find the GPU's attention blocks quickly, with a copy of this object": Probe(
        LocalHits, "attention", lambda blocks, *_: any(blocks.values())
    ),
    "leave the GPU's attention blocks out of a load": Probe(LocalHit, "lengthen"),
    "keep a state or a window where prefixes diverge": Probe(
        side, "share_prefix", changes=lambda request, _: request.shared_prefix_boundary
    ),
    "keep its pins from counting as reuse in --kv-cache-metrics": Probe(
        block_pool, "add_references", lambda _, pool, blocks: pool.metrics_collector and blocks
    ),
    "keep only a copy without images and embeddings after a request's end": Probe(
        side, "ended_copy"
    ),
    "evict stored blocks first": Probe(
        lazy, "insert_free_blocks", lambda _, _queue, blocks, _successor: blocks
    ),
    "evict the end of a prompt first, also if a store has pinned it": _PUT_BACK,
    "put pinned blocks back in their place": _PUT_BACK,
    "keep routers from forgetting the pool when vLLM resets its own cache": Probe(
        gpu_events, "replace_event"
    ),
    "notice new weights after a reset that leaves the connector out": Probe(
        SchedulerSide, "cache_was_reset"
    ),
    "restart a request whose adapter has changed": Probe(VllmScheduler, "restart"),
    "store the state at the end of decode, with a copy of this object": Probe(
        manager.KeptState, "find", lambda found, *_: found is not None
    ),
    "name an adapter by its content": Probe(lora, "hash_with_adapter"),
}

_IN_ENGINES: Final = [hook for hook in HOOKS if hook.where and hook.need is not Need.TOOL]
PATCHES: Final = tuple(f"patch: {purpose}" for purpose in PROBES)
ELSEWHERE: Final = frozenset(
    f"patch: {purpose}"
    for purpose in PROBES
    if not any(_is_installed(hook) for hook in HOOKS if hook.purpose == purpose)
)
"""The patches for other releases of vLLM."""
UNSIMULATED: Final = {
    hook.purpose: hook.where for hook in _IN_ENGINES if hook.purpose not in PROBES
}
"""The patches for an engine's start and end, and for a worker's model, and their files."""


@contextlib.contextmanager
def counting_patches(counts: Counter[str]) -> Iterator[None]:
    """Makes the engines that this process builds from now on add to ``counts``."""
    with contextlib.ExitStack() as stack:
        for name, probe in zip(PATCHES, PROBES.values(), strict=True):
            counted = _counted(getattr(probe.owner, probe.name), probe, name, counts)
            stack.enter_context(mock.patch.object(probe.owner, probe.name, counted))
        yield


def _counted(plain: Callable[..., Any], probe: Probe, name: str, counts: Counter[str]) -> Any:
    @functools.wraps(plain)
    def call(*args: Any, **kwargs: Any) -> Any:
        if probe.changes is None:
            result = plain(*args, **kwargs)
            counts[name] += bool(probe.shows(result, *args))
        else:
            before = probe.changes(*args, **kwargs)
            result = plain(*args, **kwargs)
            counts[name] += probe.changes(*args, **kwargs) != before
        return result

    return call
