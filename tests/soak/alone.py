# SPDX-License-Identifier: Apache-2.0
"""Asks vLLM's scheduler, without a connector, whether a request can run at all."""

import copy
from collections import deque
from typing import Final

from vllm.sampling_params import SamplingParams
from vllm.v1.core.sched.async_scheduler import AsyncScheduler
from vllm.v1.core.sched.scheduler import Scheduler
from vllm.v1.request import Request

from umbp.sim.models import SimModel
from umbp.sim.requests import SimRequest
from umbp.sim.workers import runner_output

_STEPS_PER_TOKEN: Final = 4


def fits_alone(model: SimModel, request: SimRequest) -> bool:
    """Returns whether an empty engine could go on with a request until its answer is complete.

    vLLM's check at its start is not enough. It leaves out the states of steps under way.
    """
    config = copy.copy(model.vllm_config)
    config.kv_transfer_config = None
    scheduler = (AsyncScheduler if model.options.async_scheduling else Scheduler)(
        vllm_config=config,
        kv_cache_config=model.kv_cache_config,
        structured_output_manager=model.structured_output,
        block_size=model.block_tokens,
        hash_block_size=model.hash_tokens,
    )
    known = request.prompt_tokens + request.received
    answer = max(1, request.source.max_tokens - request.received)
    skips = request.source.sampling_params.skip_reading_prefix_cache
    sampling = SamplingParams(max_tokens=answer, ignore_eos=True, skip_reading_prefix_cache=skips)
    prompt = list(map(request.text.token, range(known)))
    twin = Request("alone", prompt, sampling, None, block_hasher=model.hasher)
    scheduler.add_request(twin)
    under_way: deque[tuple[object, list[str], bool]] = deque()
    for _ in range(_STEPS_PER_TOKEN * (known + answer)):
        output = scheduler.schedule()
        under_way.append((output, list(output.num_scheduled_tokens), twin.is_prefill_chunk))
        if len(under_way) == config.max_concurrent_batches:
            output, names, is_chunk = under_way.popleft()
            token = [] if is_chunk else [request.text.token(twin.num_tokens)]
            scheduler.update_from_output(output, runner_output(names, [token] * len(names), None))
        if twin.is_finished():
            return True
    return False
