# SPDX-License-Identifier: Apache-2.0
"""A router's picture of the pool of a real hybrid model, also with an adapter."""

import pytest
from engine import EngineSettings, prompt
from kv_router import Router
from test_engine_identity import write_adapter

pytestmark = pytest.mark.xslow


@pytest.mark.parametrize(
    ("hybrid", "has_adapter"), [("lfm", False), ("gemma", True)], indirect=["hybrid"]
)
def test_a_router_knows_the_pool_after_a_reset_and_after_its_own_restart(
    engines, hybrid, has_adapter, tmp_path
):
    events = {"enable_kv_cache_events": True, "publisher": "null"}
    arguments = hybrid.arguments | {"kv_events_config": events, "enable_lora": has_adapter}
    engine = engines.start(EngineSettings(model=hybrid.name, arguments=arguments))
    engine.run(write_adapter, tmp_path, 1)
    first, late, restored = engine.run(_two_routers, tmp_path if has_adapter else None)
    engine.close()
    assert not first.copies["GPU"]
    assert first.host_tokens >= late.host_tokens >= restored >= 256
    assert late.on_host <= first.on_host


def _two_routers(engine, folder):
    """Returns a router that has seen a store and a reset, and one that has seen only a restore."""
    from vllm.lora.request import LoRARequest

    adapter = folder and LoRARequest("support", 1, str(folder))
    first = engine.scheduler.kv_event_publisher = Router()
    engine.answer(prompt(257, seed=1), max_tokens=1, adapter=adapter)
    engine.settle()
    assert engine.reset_local()
    engine.answer([5] * 8, max_tokens=1)  # Events leave with a step.
    late = engine.scheduler.kv_event_publisher = Router()
    answer = engine.answer(prompt(257, seed=1), max_tokens=1, adapter=adapter)
    engine.settle()
    return first, late, answer.external_tokens
