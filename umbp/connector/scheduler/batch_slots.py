# SPDX-License-Identifier: Apache-2.0
"""Counts the slots of vLLM's batch that loading requests will take, since these start first.

A request in ``WAITING_FOR_REMOTE_KVS`` counts against neither ``max_num_seqs`` (*sequence slots*)
nor ``max_loras`` (*LoRA slots*), so vLLM alone would let more requests load than can run.
"""

from collections.abc import Iterable, Iterator, Sequence, Set
from typing import Final

from umbp.connector.scheduler.views import Batch, Request
from umbp.fsm import Core, RequestContext, Wait
from umbp.fsm.lora_slots import LoraSlots
from umbp.fsm.request import BatchShare

WANTING: Final = frozenset({"WAITING", "WAITING_FOR_REMOTE_KVS", "PREEMPTED"})
"""The statuses in which a request waits for a slot, and not for its client or its grammar."""


def count_urgent(batch: Batch, context: RequestContext, passed: Sequence[RequestContext]) -> int:
    """Returns how many requests in ``passed`` vLLM prefers to ``context``, apart from arrival.

    vLLM prefers a more urgent priority or, with its admission window, a longer hit in its own
    cache.
    """
    if batch.has_priorities:
        return sum(one.source.priority < context.source.priority for one in passed)
    if batch.prefers_hits:
        return sum(one.local_tokens > context.local_tokens for one in passed)
    return 0


def batch_share(  # noqa: PLR0913 - keyword-only
    batch: Batch,
    request: Request,
    own: list[Request],
    others: list[Request],
    *,
    closed: Set[int],
    passed: int,
) -> BatchShare:
    """Returns how many sequence slots the loading requests will take before ``request``.

    The result also says whether a LoRA slot is left for the request's adapter.

    Args:
        own: The requests that umbp loads for.
        others: The requests that another connector loads for.
        closed: The adapters whose LoRA slot is owed to another adapter. See ``LoraSlots``.
        passed: How many more urgent requests have no blocks yet. They count as loading.
    """
    loading, lacks_slot = own + others, False
    if slots := batch.lora_slots:
        loras = batch.running_loras()
        if len(loras) >= slots:
            # Another connector may load for any adapter. vLLM passes over such a request.
            loading = own + [one for one in others if _may_join(one, loras)]
        # Less urgent loads count, too. A LoRA slot that one gets first may never come back.
        loras.update(one.lora_request.lora_int_id for one in loading if one.lora_request)
        lacks_slot = len(loras) >= slots and not _may_join(request, loras - closed)
    urgent, backlog_tokens = 0, 0
    if has_priorities := batch.has_priorities:
        loading = [one for one in loading if one.priority <= request.priority]
        urgent = sum(one.priority < request.priority for one in loading)
        left = [one.num_tokens - one.num_computed_tokens for one in loading]
        # The next load should overlap with a long prompt.
        backlog_tokens = sum(left) - max(left, default=0)
    return BatchShare(
        batch.seq_slots,
        has_priorities,
        batch.free_seq_slots,
        len(loading) + passed,
        urgent + passed,
        backlog_tokens // batch.step_tokens,
        lacks_slot,
    )


def deal_slots(
    slots: LoraSlots, batch: Batch, core: Core, admitted: Sequence[RequestContext]
) -> None:
    """Lets ``slots`` decide anew which LoRA adapters are owed a slot in vLLM's batch.

    It gets the adapters that run or load, and those that wait, in vLLM's order. ``admitted`` lists
    the requests that have got blocks in this step.
    """
    new = {one.source for one in admitted}
    running = batch.running_loras()
    parked = [
        one
        for load in core.parked_loads.values()
        if (one := load.request) is not None and one.source.num_computed_tokens
    ]
    loaded = _loras(one.source for one in parked if one.wait is Wait.ROOM)

    def queue() -> Iterator[int]:
        contexts = [
            one
            for one in core.requests.values()
            if one.source in new or one.source.status.name in WANTING
            if one.standing.until_s <= core.now_s
        ]
        if batch.prefers_hits:
            contexts.sort(key=lambda one: -one.local_tokens)
        waiting = [one.source for one in contexts]
        if batch.has_priorities:
            waiting.sort(key=lambda one: (one.priority, one.arrival_time))
        else:
            waiting.sort(key=lambda one: not one.num_preemptions)
        yield from _loras(waiting)

    slots.deal(
        batch.lora_slots,
        taken=running.union(_loras(one.source for one in parked)),
        loaded=(one for one in loaded if one not in running and len(running) >= batch.lora_slots),
        running=set(_loras(one for one in batch.running if one not in new)) if new else running,
        queue=queue(),
    )


def _loras(requests: Iterable[Request]) -> Iterator[int]:
    return (one.lora_request.lora_int_id for one in requests if one.lora_request)


def _may_join(request: Request, loras: Set[int]) -> bool:
    return request.lora_request is None or request.lora_request.lora_int_id in loras
