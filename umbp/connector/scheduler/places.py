# SPDX-License-Identifier: Apache-2.0
"""Counts what the loading requests will take of vLLM's batch. vLLM starts them first."""

from umbp.connector.scheduler.views import Batch, Request
from umbp.fsm.request import BatchShare


def batch_share(batch: Batch, request: Request, ahead: list[Request]) -> BatchShare:
    """Returns what the loading requests in ``ahead`` leave for a request."""
    urgent, backlog_tokens = 0, 0
    if has_priorities := batch.has_priorities:
        ahead = [one for one in ahead if one.priority <= request.priority]
    lacks_slot = False
    if ahead and (slots := batch.lora_slots):
        loras = batch.running_loras()
        if len(loras) >= slots:
            # vLLM passes over the others, so they take no place.
            ahead = [one for one in ahead if _may_join(one, loras)]
        loras.update(one.lora_request.lora_int_id for one in ahead if one.lora_request)
        lacks_slot = len(loras) >= slots and not _may_join(request, loras)
    if ahead and has_priorities:
        urgent = sum(one.priority < request.priority for one in ahead)
        left = [one.num_tokens - one.num_computed_tokens for one in ahead]
        # The next load should overlap with a long prompt.
        backlog_tokens = sum(left) - max(left)
    return BatchShare(
        batch.places,
        has_priorities,
        batch.free_places,
        len(ahead),
        urgent,
        backlog_tokens // batch.step_tokens,
        lacks_slot,
    )


def _may_join(request: Request, loras: set[int]) -> bool:
    return request.lora_request is None or request.lora_request.lora_int_id in loras
