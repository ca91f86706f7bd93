# SPDX-License-Identifier: Apache-2.0
"""Counts what the loading requests will take of vLLM's batch. vLLM starts them first."""

from umbp.connector.scheduler.views import Batch, Request
from umbp.fsm.request import BatchShare


def batch_share(batch: Batch, request: Request, loading: list[Request]) -> BatchShare:
    """Returns what the loading requests leave for a request."""
    lacks_slot = False
    if slots := batch.lora_slots:
        loras = batch.running_loras()
        if len(loras) >= slots:
            # Another connector may load for any adapter. vLLM passes over such a request.
            loading = [one for one in loading if _may_join(one, loras)]
        # Less urgent loads count, too. A slot that one of them gets first may never come back.
        loras.update(one.lora_request.lora_int_id for one in loading if one.lora_request)
        lacks_slot = len(loras) >= slots and not _may_join(request, loras)
    urgent, backlog_tokens = 0, 0
    if has_priorities := batch.has_priorities:
        loading = [one for one in loading if one.priority <= request.priority]
        urgent = sum(one.priority < request.priority for one in loading)
        left = [one.num_tokens - one.num_computed_tokens for one in loading]
        # The next load should overlap with a long prompt.
        backlog_tokens = sum(left) - max(left, default=0)
    return BatchShare(
        batch.places,
        has_priorities,
        batch.free_places,
        len(loading),
        urgent,
        backlog_tokens // batch.step_tokens,
        lacks_slot,
    )


def _may_join(request: Request, loras: set[int]) -> bool:
    return request.lora_request is None or request.lora_request.lora_int_id in loras
