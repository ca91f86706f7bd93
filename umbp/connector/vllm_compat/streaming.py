# SPDX-License-Identifier: Apache-2.0
"""Keeps the KV of a streaming prompt true to its tokens and its block hashes.

With streaming input, vLLM drops the last token of each output, and appends the next piece of the
prompt to what is left. It does not always take back all that it has done beyond that position:

* 0.31 keeps the hash that covers the dropped token. 0.31 and 0.32 take the KV of accepted drafts
  after the output's end for that of the next piece. umbp corrects both.
* No release takes back a recurrent state. umbp preempts such a prompt, so that its next piece goes
  on from a cached state.

A rule for umbp's stores alone would not do: another request could find the blocks in vLLM's own
cache, and store them or what it computes from them.
"""

import contextlib
import functools
import time
from collections.abc import Callable, Iterator
from typing import Any

from umbp.connector.vllm_compat.groups import group_kind
from umbp.connector.vllm_compat.patching import calling_owner, intercept
from umbp.connector.vllm_compat.release import installed_has
from umbp.connector.vllm_compat.scheduler import give_own_salt


@contextlib.contextmanager
def guard_streaming_prompts(manager: Any, vllm_config: Any) -> Iterator[None]:
    """Keeps vLLM from going on with a streaming prompt from wrong KV, while this is entered.

    It patches the scheduler that is binding its connector, if that takes streaming input.
    """
    scheduler = calling_owner("_update_request_as_session")
    unit_tokens = manager.block_pool.hash_block_size
    groups = manager.coordinator.kv_cache_config.kv_cache_groups
    with contextlib.ExitStack() as patches:
        if scheduler is not None:
            append = functools.partial(_append_piece, unit_tokens)
            patches.enter_context(intercept(scheduler, "_update_request_as_session", append))
        if scheduler is not None and any(group_kind(group).is_state for group in groups):
            has_drafter = vllm_config.speculative_config is not None
            stop = functools.partial(_end_output, scheduler, has_drafter)
            patches.enter_context(intercept(scheduler, "_handle_stopped_request", stop))
            if not installed_has(0, 34):
                plan = functools.partial(_report_preemptions, scheduler)
                patches.enter_context(intercept(scheduler, "schedule", plan))
        yield


def _append_piece(unit_tokens: int, plain: Callable[..., Any], /, request: Any, piece: Any) -> Any:
    """Appends a prompt's next piece, after it drops the KV and hashes beyond the kept tokens."""
    # Connectors see only the first piece's parameters. A later piece may forbid stores, and the
    # model runner applies its shift of positions.
    params = (getattr(piece.sampling_params, "extra_args", None) or {}).get("kv_transfer_params")
    if params and params != request.kv_transfer_params:
        give_own_salt(request)
    if installed_has(0, 33):
        return plain(request, piece)
    # vLLM keeps as many tokens as it has computed. Those include the drafts after the output's end,
    # and are none after a preemption.
    kept_tokens = request.num_tokens - 1
    computed_tokens = min(request.num_computed_tokens, kept_tokens)
    del request.block_hashes[kept_tokens // unit_tokens :]
    request.num_computed_tokens = kept_tokens
    result = plain(request, piece)
    request.num_computed_tokens = computed_tokens
    return result


def _end_output(
    scheduler: Any, has_drafter: bool, plain: Callable[[Any], bool], /, request: Any
) -> bool:
    """Lets vLLM handle a stopped request. Returns whether the request has finished.

    It first preempts a streaming prompt that would go on from a wrong recurrent state.
    """
    pieces = request.streaming_queue
    goes_on = request.resumable and not (pieces and pieces[0] is None)
    # A step under way adds the dropped token to the state. After a step with drafts, the model
    # runner forgets which of its states is the accepted one.
    is_wrong = request.num_in_flight_tokens or (has_drafter and request.num_output_tokens > 1)
    if goes_on and request.num_computed_tokens and is_wrong:
        _preempt(scheduler, request)
    return plain(request)


def _preempt(scheduler: Any, request: Any) -> None:
    """Preempts a prompt whose output has stopped, and leaves it to vLLM to queue it."""
    stopped, request.status = request.status, type(request.status).RUNNING
    scheduler._preempt_request(request, time.monotonic(), drop_stale_output=True)
    scheduler.waiting.remove_request(request)
    request.status = stopped


def _report_preemptions(
    scheduler: Any, plain: Callable[..., Any], /, *args: Any, **kwargs: Any
) -> Any:
    """Plans a step, and names its preempted streaming prompts to the model runner once more.

    The first model runner forgets the block of a state only in a step that computes, and it takes
    a prompt with a new piece for one that has not been preempted.
    """
    output = plain(*args, **kwargs)
    for new in output.scheduled_new_reqs:
        if (request := scheduler.requests[new.req_id]).resumable and request.num_preemptions:
            output.preempted_req_ids.add(new.req_id)
    return output
