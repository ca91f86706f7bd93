# SPDX-License-Identifier: Apache-2.0
"""umbp takes nothing in an ordinary engine for foreign code, so each family keeps its hits."""

import pytest
from engine import EngineSettings, prompt
from hybrids import GEMMA, HYBRIDS, MORE_HYBRIDS
from random_model import make_model
from served_models import MINIMAX
from sharing_host import Host, shared, wait_for
from tiny_models import CONFIGS, LLAMA

from lab.releases import vllm_is_before

pytestmark = pytest.mark.xslow

TOKENS = prompt(801, seed=7600)
EXPERTS = LLAMA | {"architectures": ["Qwen3MoeForCausalLM"], "model_type": "qwen3_moe"}
EXPERTS |= {"num_experts": 4, "num_experts_per_tok": 2, "moe_intermediate_size": 128}
BF16 = {"dtype": "bfloat16", "max_num_batched_tokens": 1024}

ENGINES = {
    "llama": (LLAMA, {}, (0, 31)),
    "llama with LoRA": (LLAMA, BF16 | {"enable_lora": True}, (0, 31)),
    "llama of Transformers": (LLAMA, {"model_impl": "transformers"}, (0, 31)),
    "mistral": (CONFIGS["mistral"], GEMMA.arguments, (0, 31)),
    "minimax": (MINIMAX, BF16, (0, 31)),
    "experts": (EXPERTS, BF16, (0, 31)),
    **{
        name: (CONFIGS[name], one.arguments, one.release)
        for name, one in (HYBRIDS | MORE_HYBRIDS).items()
    },
}


def write_model(_, folder, config):
    make_model(folder, config)


def described(engine):
    return engine.scheduler.connector.manifest


@pytest.fixture
def host(engines):
    with Host(engines) as host:
        yield host


@pytest.mark.parametrize("name", ENGINES)
def test_an_engine_keeps_its_hits_for_its_neighbour_and_its_next_start(host, tmp_path, name):
    config, arguments, release = ENGINES[name]
    if vllm_is_before(*release):
        pytest.skip(f"{name} needs vLLM {'.'.join(map(str, release))}")
    disk = {"disk_path": str(tmp_path / "kv"), "disk_capacity_bytes": 1 << 28}
    settings = EngineSettings(arguments=arguments | {"model": str(tmp_path / "model")})
    host.process().run(write_model, tmp_path / "model", config)

    def start():
        engine = host.start(shared(settings, **disk, disk_restore="always"))
        assert "alone" not in engine.run(described), engine.log()
        return engine

    def answer(engine):
        found = engine.answer(TOKENS, max_tokens=4)
        return found.tokens, found.external_tokens

    answer(first := start())
    assert first.reset_local()
    own_hit = answer(first)
    assert own_hit[1] > len(TOKENS) // 2
    second = start()
    assert answer(second) == own_hit
    first.close()
    second.close()
    wait_for(lambda: not host.servers(), "the server has ended")
    assert answer(start()) == own_hit
