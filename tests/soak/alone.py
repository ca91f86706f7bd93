# SPDX-License-Identifier: Apache-2.0
"""Asks vLLM's scheduler, without a connector, whether it can serve the requests that hang.

vLLM's first check of the GPU KV cache is not enough. It leaves out the states of steps under way,
and the copies that a hit inside a block needs.
"""

from collections import deque
from collections.abc import Sequence
from typing import Any, Final
from unittest import mock

from bare_scheduler import BareScheduler
from vllm.sampling_params import SamplingParams
from vllm.v1.request import Request

from lab.builder import runner_output
from lab.sim.engine import SimEngine
from lab.sim.requests import SimRequest
from lab.sim.site import SimWorld
from umbp.connector.kv.groups import GroupRules
from umbp.fsm import Wait

_PATIENCE_STEPS: Final = 600


def hangs_without_umbp(engine: SimEngine, requests: Sequence[SimRequest]) -> bool:
    """Takes over the prefix cache of a closed engine, and lets the requests go on there."""
    model = engine.world.model
    scheduler = BareScheduler(model).scheduler
    scheduler.kv_cache_manager = cache = engine.scheduler.kv_cache_manager
    for owner in (cache, cache.block_pool):
        # A patch that umbp has left behind may be the very cause.
        for name in [name for name in vars(owner) if callable(getattr(type(owner), name, None))]:
            delattr(owner, name)
    twins = {one.request_id: (one.text, _twin(one, model.hasher)) for one in requests}
    for _, twin in twins.values():
        scheduler.add_request(twin)
    under_way: deque[tuple[Any, dict[str, bool]]] = deque()
    vain_steps = 0
    while scheduler.has_unfinished_requests() and vain_steps < _PATIENCE_STEPS:
        output = scheduler.schedule()
        chunks = {name: twins[name][1].is_prefill_chunk for name in output.num_scheduled_tokens}
        under_way.append((output, chunks))
        vain_steps += 1
        if len(under_way) == model.vllm_config.max_concurrent_batches:
            output, chunks = under_way.popleft()
            tokens = [
                [] if is_chunk else [twins[name][0].token(twins[name][1].num_tokens)]
                for name, is_chunk in chunks.items()
            ]
            scheduler.update_from_output(output, runner_output(list(chunks), tokens, None))
            vain_steps *= not any(tokens)
    return vain_steps == _PATIENCE_STEPS


def reserving_requests(scheduler: Any) -> set[Request]:
    """Returns the requests for which vLLM keeps blocks from further loads."""
    return {*scheduler._inflight_prefills, *getattr(scheduler, "_parked_reservations", ())}


def other_loads_block_each_other(engine: SimEngine) -> bool:
    """Returns whether only another connector's loads have blocks, and vLLM cannot start one.

    vLLM reserves too few blocks for such a load if its window begins with null blocks.
    """
    scheduler, core = engine.scheduler, engine.connector.scheduler_side.core
    cache = scheduler.kv_cache_manager
    holders = {one.source for one in engine.live() if any(cache.get_block_ids(one.request_id))}
    loading = {one.source for one in core.other_loads if one.wait is Wait.OTHER_LOAD}
    # umbp can cancel a reservation, and the hang would then be its own.
    reserved = reserving_requests(scheduler)
    has_window = any(one.window_tokens or one.chunk_tokens for one in engine.world.model.groups)
    if not has_window or core.leases or not holders <= loading & reserved:
        return False
    refused = set()

    def watched(request: Any, *args: Any, **kwargs: Any) -> Any:
        # From the class, because umbp's patches refuse, too.
        if (blocks := type(cache).allocate_slots(cache, request, *args, **kwargs)) is None:
            refused.add(request)
        return blocks

    with mock.patch.object(cache, "allocate_slots", watched):
        engine.step()
    return not holders.isdisjoint(refused)


class OfferingEngine(SimEngine):
    """Records umbp's matched tokens, so that no rule of umbp decides whose fault a hang is.

    Attributes:
        offered: For each request, where umbp's last offer of KV ends. 0: it has offered none.
    """

    def __init__(self, world: SimWorld) -> None:
        super().__init__(world)
        self.offered: dict[Request, int] = {}
        match = self.connector.get_num_new_matched_tokens

        def match_and_note(request: Request, local_tokens: int) -> tuple[int | None, bool]:
            tokens, is_async = match(request, local_tokens)
            self.offered[request] = local_tokens + tokens if tokens else 0
            return tokens, is_async

        if self.options.aligned_tokens:
            self.connector.get_num_new_matched_tokens = match_and_note


def restore_is_dead_end(engine: OfferingEngine) -> bool:
    """Returns whether umbp has brought a request to a position from which no step ends its prompt.

    vLLM alone would hang there, too, once it has the restored state in its cache.
    """
    return any(
        0 < end <= request.num_computed_tokens < request.num_prompt_tokens
        and not request.is_finished()
        and not _gets_through(engine.scheduler, request, end)
        for request, end in engine.offered.items()
    )


def last_chunk_is_empty(engine: SimEngine) -> bool:
    """Returns whether vLLM cuts the next chunk of a running request to nothing, in every step.

    If it aligns chunks, it stops short of a prompt's last state, and may then find no way past it.
    That is vLLM's fault only if a larger step would have got past it from the end of any restore.
    """
    scheduler, unit = engine.scheduler, engine.world.model.hash_tokens
    for request in scheduler.running if engine.options.aligned_tokens else ():
        done = request.num_computed_tokens
        if request.num_tokens - done > 1 and not _next_chunk(scheduler, request, done):
            rules = GroupRules(scheduler.kv_cache_manager)
            limit = min(done, rules.hit_limit(request.num_tokens, len(request.block_hashes)))
            return all(_gets_through(scheduler, request, end) for end in range(0, limit + 1, unit))
    return False


def _next_chunk(scheduler: Any, request: Request, begin: int) -> int:
    """Returns how many tokens vLLM would compute from there, in a step without a limit."""
    rest, shift = request.num_tokens - begin, begin - request.num_computed_tokens
    tokens = scheduler._mamba_block_aligned_split(request, rest, shift)
    return scheduler._clip_prefill_chunk_end(request, begin, tokens)


def _gets_through(scheduler: Any, request: Request, begin: int) -> bool:
    while begin < request.num_tokens and (tokens := _next_chunk(scheduler, request, begin)):
        begin += tokens
    return begin == request.num_tokens


def _twin(request: SimRequest, hasher: Any) -> Any:
    """Returns a new request in the state in which a preemption would leave this one."""
    source = request.source
    sampling = SamplingParams(
        max_tokens=source.max_tokens,
        ignore_eos=True,
        skip_reading_prefix_cache=source.sampling_params.skip_reading_prefix_cache,
    )
    twin = Request(
        request.request_id,
        list(source.prompt_token_ids),
        sampling,
        None,
        arrival_time=source.arrival_time,
        lora_request=source.lora_request,
        cache_salt=source.cache_salt,
        priority=source.priority,
        block_hasher=hasher,
    )
    twin.append_output_token_ids(list(source.output_token_ids))
    twin.num_preemptions = source.num_preemptions
    return twin
