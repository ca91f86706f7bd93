# SPDX-License-Identifier: Apache-2.0
"""Steers and sabotages overlap in a real engine, on a CPU or a GPU.

The functions whose first argument is an ``Engine`` run in the engine's process.
"""

import attrs
from engine import prompt

IN_STEP, HEAD_START = "loads_in_step", "loads_head_start"
LOADED_TOKENS = 700


def force(engine, kind):
    """Lets every load hide behind its step, however slow it is. A hybrid never loads in a step."""
    from umbp.connector.overlap.engine import allows_in_step
    from umbp.connector.scheduler import overlap, rates

    overlap.DELAY_S = rates.DELAY_S = 1e6
    scheduler = engine.scheduler
    scheduler.connector.scheduler_side._overlap._allows_in_step = (
        kind == IN_STEP and allows_in_step(scheduler.vllm_config, scheduler.kv_cache_config)
    )


def skip_waits(_worker, is_skipping):
    from umbp.connector.worker.layers import LayerArrival

    LayerArrival.real_wait = getattr(LayerArrival, "real_wait", LayerArrival.wait)
    LayerArrival.wait = (lambda *_: None) if is_skipping else LayerArrival.real_wait


def slow_down(_worker):
    """Delays each stage on a GPU by about 200 ms. A CPU copies as late as it may anyway."""
    import torch

    if torch.cuda.is_available():
        from umbp.backends.copying import device_layers

        launch = vars(device_layers).setdefault("real_launch", device_layers.launch)
        device_layers.launch = lambda *given: (torch.cuda._sleep(400_000_000), launch(*given))


def staged_layers(_worker):
    """Returns how many layers wait for a stage of their own, and in which kinds of passes."""
    from vllm.distributed.kv_transfer import get_kv_transfer_group

    stages = get_kv_transfer_group().worker_side.layers._stages
    return len(stages.stage_of), sorted(kind for kind, last in stages._unhooked.items() if not last)


def with_overlap(settings):
    return attrs.evolve(settings, options=settings.options | {"load_overlap": True})


def prepare(process, kind):
    """Restores once, because the first load only measures. Then makes loads slow, and of a kind."""
    process.run(force, kind)
    process.workers(skip_waits, False)
    tokens = prompt(LOADED_TOKENS, seed=1)
    process.answer(tokens, max_tokens=1)
    assert process.reset_local()
    assert process.answer(tokens, max_tokens=1).external_tokens
    process.workers(slow_down)


def hit_and_restored(process, kind, tokens, copies=1):
    """Returns the answers of ``copies`` requests after a prefix hit, and after one restore."""
    for _ in range(2):  # A hybrid's hit may grow once.
        process.answer(tokens, max_tokens=1)
    hits = process.generate([tokens] * copies)
    assert len(set(hits[0].tokens)) > 5, "output does not vary, so it proves nothing"
    assert process.reset_local()
    before = process.counters()
    restored = process.generate([tokens] * copies)
    after = process.counters()
    assert after[kind] - before[kind] == after["loads_started"] - before["loads_started"] == 1
    assert restored[0].external_tokens == hits[0].local_tokens > 0
    return [one.tokens for one in hits], [one.tokens for one in restored]
