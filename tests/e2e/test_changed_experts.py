# SPDX-License-Identifier: Apache-2.0
"""A mixture of experts on two data-parallel ranks changes before its first request, with a disk.

On a CPU, vLLM cannot spread experts over ranks. So the model is a Llama whose configuration names
experts, which vLLM and umbp treat as a mixture.
"""

import asyncio
import os

import engine_worker
import model_changes as changes
import pytest
from engine import _ARGUMENTS, EngineSettings, _fork_on_a_cpu, full_blocks, prompt
from random_model import make_model
from tiny_models import LLAMA

pytestmark = pytest.mark.xslow

TOKENS = prompt(205, seed=7300)
EXTENSION = "test_changed_experts.Extension"


class Extension:
    def write(self):
        changes.norm_weight(self.get_model(), True)

    def tell_rank(self):
        return self.rank

    def count_objects(self):
        return engine_worker.worker_pool().stats().object_count or 0

    tell_rank.umbp_keeps_kv = count_objects.umbp_keeps_kv = True


def skip_idle_attention():
    """On some CPUs, vLLM's attention kernel dies in the dummy batch of an idle rank."""
    from vllm.v1.worker.cpu_worker import CPUWorker

    def run(worker):
        worker.model_runner._dummy_run(1, skip_attn=True, is_profile=True)

    CPUWorker.execute_dummy_batch = run


async def answers(model, transfer, call, objects):
    """Each rank answers once. After an answer, the pool must reach this many objects."""
    from vllm import SamplingParams
    from vllm.config import KVTransferConfig
    from vllm.engine.arg_utils import AsyncEngineArgs
    from vllm.v1.engine.async_llm import AsyncLLM

    arguments = AsyncEngineArgs(
        model=str(model),
        data_parallel_size=2,
        worker_extension_cls=EXTENSION,
        kv_transfer_config=transfer and KVTransferConfig(**transfer),
        gpu_memory_utilization=0.02,
        shutdown_timeout=30,
        **_ARGUMENTS,
    )
    engine, found = AsyncLLM.from_engine_args(arguments), []
    try:
        await engine.collective_rpc(call)
        greedy = SamplingParams(temperature=0, max_tokens=6, ignore_eos=True, detokenize=False)
        for rank in (0, 1):
            asked = {"prompt_token_ids": TOKENS}, greedy, str(rank)
            *_, last = [one async for one in engine.generate(*asked, data_parallel_rank=rank)]
            found.append((list(last.outputs[0].token_ids), last.num_cached_tokens))
            while objects and (await engine.collective_rpc("count_objects"))[0] < objects:
                await asyncio.sleep(0.1)
    finally:
        engine.shutdown(timeout=30)
    return found


def serve(_, folder, transfer, call, objects=0):
    os.environ.update(VLLM_CPU_SIM_MULTI_NUMA="0", VLLM_CPU_OMP_THREADS_BIND="nobind")
    _fork_on_a_cpu()
    skip_idle_attention()
    model = make_model(folder / "model", LLAMA | {"num_local_experts": 4})
    return asyncio.run(answers(model, transfer, call, objects))


def test_a_write_before_the_first_request_finds_no_kv_and_leaves_none(engines, tmp_path):
    def life(transfer, call):
        engines.end_started()
        return engines.process().run(serve, tmp_path, transfer, call)

    options = {"disk_path": str(tmp_path / "kv"), "disk_capacity_bytes": 1 << 28}
    disk = EngineSettings(options=options).transfer_config()
    (first, _), _ = life(disk, "tell_rank")
    alone = life(None, "write")
    assert life(disk, "write") == alone != [(first, 0)] * 2
    assert life(disk, "tell_rank") == [(first, full_blocks(205))] * 2
