# SPDX-License-Identifier: Apache-2.0
"""Two unequal pipeline stages. Each lacks cache groups that the other has."""

import contextlib
import time

import pytest
from engine import EngineSettings, prompt
from hybrids import GEMMA, cached_answer
from masters import Master
from model_changes import change_tensor, scale_first_norm
from test_engine_mori_pools import server_options  # noqa: F401 - a fixture

from lab.releases import vllm_is_before

pytestmark = pytest.mark.xslow

STAGES = {"pipeline_parallel_size": 2, "distributed_executor_backend": "mp"}
UNEQUAL = {"VLLM_PP_LAYER_PARTITION": "1,3", "VLLM_CPU_OMP_THREADS_BIND": "nobind"}


def warm_up(worker):
    """vLLM's first model runner makes a stage's buffers in a run that an eager CPU leaves out."""
    runner = worker.model_runner
    if worker.rank and runner.intermediate_tensors is None:
        runner.intermediate_tensors = worker.get_model().make_empty_intermediate_tensors(
            runner.max_num_tokens, worker.model_config.dtype, runner.device
        )


@pytest.fixture
def options(name, request, tmp_path):
    with contextlib.ExitStack() as stack:
        if name == "standalone":
            yield request.getfixturevalue("server_options") | {"capacity_bytes": 1 << 26}
        elif name == "distributed":
            master = Master(tmp_path / "master.log")
            master.start()
            stack.callback(master.end)
            yield {"master_address": str(master.address), "trust_network": True}
        else:
            yield {}


@pytest.mark.mori
@pytest.mark.usefixtures("needs_mori")
@pytest.mark.parametrize("name", ["embedded", "standalone", "distributed"])
def test_a_hybrid_on_two_stages_restores_from_mori(engines, name, options):
    settings = EngineSettings(
        model=GEMMA.name,
        backend=name,
        options=options,
        arguments=GEMMA.arguments | STAGES,
        environment=UNEQUAL,
    )
    with contextlib.closing(engines.start(settings)) as engine:
        engine.workers(warm_up)
        tokens = prompt(400, seed=2301)
        cached = cached_answer(engine, tokens)
        assert cached.local_tokens
        give_up_s = time.monotonic() + 60
        while True:  # A master hears of new objects with the next heartbeat.
            assert engine.reset_local()
            restored = engine.answer(tokens)
            if restored.external_tokens == cached.local_tokens or name != "distributed":
                break
            assert time.monotonic() < give_up_s
        assert (restored.external_tokens, restored.tokens) == (cached.local_tokens, cached.tokens)
        assert engine.counters()["loads_failed"] == 0
        assert engine.unrest() == []


@pytest.mark.skipif(vllm_is_before(0, 36), reason="stages load between steps")
def test_two_stages_recover_from_a_load_that_fails_in_a_step(engines):
    settings = EngineSettings(
        backend="faulty", options={"load_async": False}, arguments=STAGES, environment=UNEQUAL
    )
    with contextlib.closing(engines.start(settings)) as engine:
        engine.workers(warm_up)
        tokens = prompt(205, seed=2304)
        cold = engine.answer(tokens)
        for rank in (0, 1):
            assert engine.reset_local()
            engine.set_faults(rank=rank, failing_loads=1)
            assert engine.answer(tokens).tokens == cold.tokens
            assert engine.counters()["loads_failed"] == rank + 1
        assert "load_async is false and is ignored" not in engine.log()


def test_a_disk_serves_only_while_every_stage_has_the_same_weights(engines, tmp_path):
    disk = {"disk_path": str(tmp_path / "kv"), "disk_capacity_bytes": 1 << 28}
    settings = EngineSettings(options=disk, arguments=STAGES, environment=UNEQUAL)
    tokens = prompt(205, seed=2302)
    with contextlib.closing(engines.process()) as engine:
        engine.start(settings, tmp_path)
        engine.workers(warm_up)
        cold = engine.answer(tokens)
        assert engine.reset_local()
        restored = engine.answer(tokens)
        assert (restored.external_tokens, restored.tokens) == (192, cold.tokens)
    with contextlib.closing(engines.process()) as engine:
        engine.run(change_tensor, tmp_path / "llama", "model.layers.2.self_attn.o_proj.weight")
        engine.start(settings, tmp_path)
        engine.workers(warm_up)
        assert engine.answer(tokens).external_tokens == 0
        # After a reset, the ranks compare their weights inside a step.
        engine.workers(scale_first_norm, 0)
        assert engine.reset_all()
        changed = engine.answer(tokens)
        assert changed.external_tokens == 0
        assert changed.tokens != cold.tokens
