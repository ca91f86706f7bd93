# SPDX-License-Identifier: Apache-2.0
"""Lets umbp work on one request together with the other connectors of a ``MultiConnector``.

It mends what vLLM gets wrong there, and tells umbp of the loads that it must not trust.
"""

import contextlib
from collections.abc import Callable, Iterator
from typing import Any, Protocol

from umbp.connector.vllm_compat.engine import preempts_failed_loads
from umbp.connector.vllm_compat.exact_connectors import is_exact
from umbp.connector.vllm_compat.listed import has_other_connector
from umbp.connector.vllm_compat.local_hits import always_wins
from umbp.connector.vllm_compat.patching import calling_object, intercept


@contextlib.contextmanager
def beside_other_connectors(
    is_loading: Callable[[str], bool], *, can_undo_steps: bool
) -> Iterator[None]:
    """Patches the scheduler that is binding its connectors, unless umbp is the only one.

    Args:
        is_loading: Says whether the request with an id waits for a load of umbp.
        can_undo_steps: Before 0.36, vLLM can repeat a step of this engine after a failed load.
    """
    scheduler = calling_object("vllm.v1.core.sched.scheduler", "Scheduler")
    with contextlib.ExitStack() as patches:
        if scheduler is not None and has_other_connector(scheduler.vllm_config):
            patches.enter_context(_free_after_both_reports(scheduler, is_loading))
            for one in filter(_is_moriio_producer, _connectors(scheduler.get_kv_connector())):
                patches.enter_context(_hide_loading_requests(one))
            if first := _first_that_brings_states(scheduler.get_kv_connector()):
                patches.enter_context(_keep_attention_for_pulls(scheduler, first))
            if not (can_undo_steps or preempts_failed_loads()):
                patches.enter_context(_fail_spoiled_requests(scheduler))
        yield


class Listener(Protocol):
    """What umbp must hear from the outermost connector."""

    def hash_blocks(self, request: Any) -> None:
        """Gives a new request the block hashes that all connectors must use."""

    def doubt_load(self, request: Any, inexact: str) -> None:
        """Says that some connector loads for a request. ``inexact`` names the doubtful ones."""


@contextlib.contextmanager
def watch_other_connectors(ours: object, listener: Listener) -> Iterator[None]:
    """Patches the connector around ``ours``, if any, in the scheduler that is binding them.

    If one connector is not known to be exact, all loads count as doubtful. An exact connector may
    have stored what that one has brought.
    """
    scheduler = calling_object("vllm.v1.core.sched.scheduler", "Scheduler")
    outer = ours if scheduler is None else scheduler.get_kv_connector()
    others = (one for one in _connectors(outer) if type(one) is not type(ours))
    inexact = " and ".join(type(one).__name__ for one in others if not is_exact(one))

    def arrive(plain: Callable[..., Any], /, request: Any) -> Any:
        listener.hash_blocks(request)  # A connector before umbp may look these up at once.
        return plain(request)

    def admit(
        plain: Callable[..., Any], /, request: Any, blocks: Any, num_external_tokens: int
    ) -> Any:
        result = plain(request, blocks, num_external_tokens)
        if num_external_tokens:
            listener.doubt_load(request, inexact)
        return result

    with contextlib.ExitStack() as patches:
        if outer is not ours:
            patches.enter_context(intercept(outer, "on_new_request", arrive))
            if inexact:
                patches.enter_context(intercept(outer, "update_state_after_alloc", admit))
        yield


def _connectors(connector: Any) -> Iterator[Any]:
    yield connector
    for one in getattr(connector, "_connectors", ()):
        yield from _connectors(one)


def _is_moriio_producer(connector: Any) -> bool:
    is_moriio = any(kind.__name__ == "MoRIIOConnector" for kind in type(connector).__mro__)
    return is_moriio and connector._kv_transfer_config.kv_role == "kv_producer"


def _first_that_brings_states(outer: Any) -> Any:
    """Returns the first connector if it wins, and only later ones deny it divergent hits."""
    first = next((one for one in _connectors(outer) if not hasattr(one, "_connectors")), outer)
    is_denied = not outer.supports_divergent_local_hybrid_hits
    is_able = is_denied and first.supports_divergent_local_hybrid_hits
    return first if is_able and always_wins(first, outer) else None


def _keep_attention_for_pulls(
    scheduler: Any, first: Any
) -> contextlib.AbstractContextManager[None]:
    """Lets a hybrid's decode engine keep its attention blocks when it pulls a prompt, as alone.

    vLLM does that only if every connector supports it. Such a hit has no state at its end, so it
    counts only if the first connector then loads, and no other one can win.
    """

    def search(plain: Callable[..., Any], /, request: Any, *limit: Any) -> Any:
        if (request.kv_transfer_params or {}).get("do_remote_prefill"):
            found = scheduler.kv_cache_manager.get_computed_blocks_for_connector(request, *limit)
            _, tokens, _, has_diverged = found
            offered = tokens - tokens % scheduler.block_size
            if has_diverged and first.get_num_new_matched_tokens(request, offered)[0]:
                return found
        return plain(request, *limit)

    return intercept(scheduler, "_get_local_prefix_cache_hit", search)


@contextlib.contextmanager
def _free_after_both_reports(scheduler: Any, is_loading: Callable[[str], bool]) -> Iterator[None]:
    """Keeps a request that ends during umbp's load until another connector has let it go, too.

    vLLM would free it at the first of the two reports, and fail an assertion at the second.
    """
    reported_twice: set[str] = set()

    def ask_connectors(plain: Callable[..., Any], /, request: Any) -> Any:
        is_kept, params = plain(request)
        if is_kept:  # umbp itself keeps no request.
            reported_twice.add(request.request_id)
        return is_kept, params

    def end(plain: Callable[..., Any], /, request: Any, delay_free_blocks: bool = False) -> Any:
        if not (delay_free_blocks and is_loading(request.request_id)):
            return plain(request, delay_free_blocks)
        with intercept(scheduler, "_connector_finished", ask_connectors):
            return plain(request, delay_free_blocks)

    def free(plain: Callable[..., Any], /, request: Any) -> None:
        if request.request_id in reported_twice:
            reported_twice.remove(request.request_id)
        else:
            plain(request)

    with intercept(scheduler, "_free_request", end), intercept(scheduler, "_free_blocks", free):
        yield


@contextlib.contextmanager
def _hide_loading_requests(moriio: Any) -> Iterator[None]:
    """Shows a prefill engine's ``MoRIIOConnector`` a request's blocks only when it computes.

    It takes the allocation for a load for a first chunk, whose record it would never delete.
    Only the end of the planning shows which allocations were for loads.
    """
    allocations: list[tuple[Callable[..., Any], Any, Any, int]] = []

    def postpone(
        plain: Callable[..., Any], /, request: Any, blocks: Any, num_external_tokens: int
    ) -> None:
        allocations.append((plain, request, blocks, num_external_tokens))

    def build(plain: Callable[..., Any], /, scheduler_output: Any) -> Any:
        while allocations:
            show, request, *arguments = allocations.pop(0)
            if request.request_id in scheduler_output.num_scheduled_tokens:
                show(request, *arguments)
        return plain(scheduler_output)

    with (
        intercept(moriio, "update_state_after_alloc", postpone),
        intercept(moriio, "build_connector_meta", build),
    ):
        yield


def _fail_spoiled_requests(scheduler: Any) -> contextlib.AbstractContextManager[None]:
    """Lets the requests of a step end with an error if it has read another connector's failed load.

    With the policy "recompute", which umbp sets, they would go on with wrong tokens.
    """

    def has_read(lost: set[int]) -> bool:
        tables = (scheduler.kv_cache_manager.get_block_ids(x.request_id) for x in scheduler.running)
        return any(not lost.isdisjoint(blocks) for table in tables for blocks in table)

    def update(
        plain: Callable[..., Any], /, scheduler_output: Any, model_runner_output: Any
    ) -> Any:
        lost = getattr(model_runner_output.kv_connector_output, "invalid_block_ids", None)
        if not (lost and scheduler.recompute_kv_load_failures and has_read(lost)):
            return plain(scheduler_output, model_runner_output)
        scheduler.recompute_kv_load_failures = False
        try:
            return plain(scheduler_output, model_runner_output)
        finally:
            scheduler.recompute_kv_load_failures = True

    return intercept(scheduler, "update_from_output", update)
