# SPDX-License-Identifier: Apache-2.0
"""A request whose first step is dropped keeps its seed and its prompt logprobs."""

import pytest
from engine import EngineSettings, full_blocks, prompt
from engine_process import schedule_asynchronously
from model_changes import write_adapter

from lab.releases import vllm_is_before

pytestmark = pytest.mark.xslow

ARGUMENTS = {"enable_lora": True, "dtype": "bfloat16", "max_num_batched_tokens": 256}
SAMPLINGS = [
    (100, {"seed": 5, "prompt_logprobs": 1}),
    (100, {"seed": 6, "n": 3}),
    (100, {"seed": 7, "prompt_logprobs": 2, "max_tokens": 1}),
    # In chunks. On a CPU, vLLM's first runner cannot do that with a seed.
    (300, {"temperature": 0, "prompt_logprobs": 1}),
]


def steps_under_way(engine):
    return engine._client.engine_core.batch_queue_size


@pytest.fixture(scope="module", params=[False, True], ids=["sync", "async"])
def pair(engines, request):
    """An engine with umbp, and one without."""
    engines.end_started()
    both = [engines.process(), engines.process()]
    for engine, backend in zip(both, ("faulty", None), strict=True):
        if request.param:
            engine.run(schedule_asynchronously)
        options = {"load_async": False}
        settings = EngineSettings(backend=backend, options=options, arguments=ARGUMENTS)
        engine.start(settings, engines.models)
        assert engine.run(steps_under_way) == 1 + request.param
    return both


def sample(engine, tokens, fields, adapter=None):
    from vllm import SamplingParams
    from vllm.sampling_params import RequestOutputKind

    usual = {"max_tokens": 8, "ignore_eos": True, "output_kind": RequestOutputKind.FINAL_ONLY}
    if not vllm_is_before(0, 34):
        usual["top_k"] = 1  # The kernels that stand in for those of a CPU build ignore seeds.
    sampling = SamplingParams(detokenize=False, **usual | fields)
    engine._outputs.pop("sampled", None)
    engine._engine.add_request(
        "sampled", {"prompt_token_ids": tokens}, sampling, lora_request=adapter
    )
    engine.step_until(lambda _: engine.has_finished("sampled"))
    engine.settle()
    output = engine._outputs["sampled"]
    return [list(one.token_ids) for one in output.outputs], output.prompt_logprobs


def first_uses(engine, folder):
    """A trainer's loader reads other files than a request names, so umbp's guess is wrong."""
    from unittest import mock

    from vllm.lora.request import LoRARequest
    from vllm.lora.worker_manager import LRUCacheWorkerLoRAManager as Manager

    plain, results = Manager._load_adapter, []
    write_adapter(None, folder, 1)

    def load(manager, asked):
        return plain(manager, LoRARequest(asked.lora_name, asked.lora_int_id, str(folder)))

    scheduler = engine.scheduler
    with (
        mock.patch.object(Manager, "_load_adapter", load),
        mock.patch.object(scheduler, "_preempt_request", wraps=scheduler._preempt_request) as spy,
    ):
        for number, (length, fields) in enumerate(SAMPLINGS, 1):
            adapter = LoRARequest(f"own {number}", number, f"nowhere {number}")
            results.append(sample(engine, prompt(length, seed=7200 + number), fields, adapter))
    return results, spy.call_count


def test_the_first_request_of_an_adapter_gets_what_vllm_alone_gives(pair, tmp_path):
    (ours, restarts), (alone, _) = (one.run(first_uses, tmp_path / "red") for one in pair)
    assert restarts >= len(SAMPLINGS)
    assert ours == alone
    assert [len(logprobs or ()) for _, logprobs in ours] == [100, 0, 100, 300]


def test_a_request_keeps_its_seed_if_its_load_fails_in_the_step(pair):
    (engine, alone), tokens, fields = pair, prompt(205, seed=7210), {"seed": 5}
    engine.answer(tokens)
    assert engine.reset_local()
    engine.set_faults(failing_loads=1)
    assert engine.run(sample, tokens, fields) == alone.run(sample, tokens, fields)
    assert engine.counters()["loads_failed"] == 1
    assert engine.reset_local()
    assert engine.answer(tokens).external_tokens == full_blocks(205)
