# SPDX-License-Identifier: Apache-2.0
"""An engine restores the KV of an earlier engine if it would compute the same KV, and only then."""

import os
import shutil

import attrs
import pytest
from engine import EngineSettings, full_blocks, prompt
from hybrids import QWEN
from model_changes import (
    answer_with_adapter,
    change_tensor,
    log_start_line,
    reload_weights,
    scale_first_norm,
    write_adapter,
)
from random_model import make_model
from tiny_models import CONFIGS

from lab.releases import vllm_is_before

pytestmark = pytest.mark.xslow

TOKENS = prompt(205, seed=1500)
COVERED = full_blocks(205)
# On a CPU, vLLM moves this weight into a kernel and leaves an empty parameter.
PROJECTION = "model.layers.1.self_attn.o_proj.weight"


@pytest.fixture
def start(engines, tmp_path):
    """Ends the last engine, and starts another on the same disk."""

    def start_engine(tiny="llama", *, folder="models", wrap=lambda one: one, **arguments):
        engines.end_started()
        cores = sorted(os.sched_getaffinity(0))
        two_cores = {"VLLM_CPU_OMP_THREADS_BIND": f"{cores[0]}|{cores[-1]}"}
        settings = EngineSettings(
            model=tiny,
            options={"disk_path": str(tmp_path / "kv"), "disk_capacity_bytes": 1 << 28},
            arguments=arguments,
            environment=two_cores if "tensor_parallel_size" in arguments else {},
        )
        engine = engines.process()
        engine.run(log_start_line)
        engine.run(use_hub_cache, tmp_path / "hub")
        settings = wrap(settings)
        # vLLM 0.36 would reload weights directly, which it cannot do for a CPU's linear layers.
        variables = {**settings.environment, "VLLM_RELOAD_MODE": "layerwise"}
        engine.start(attrs.evolve(settings, environment=variables), tmp_path / folder)
        return engine

    return start_engine


def write_llama(_, folder, seed):
    return make_model(folder, CONFIGS["llama"], seed=seed)


def use_hub_cache(_, folder):
    from huggingface_hub import constants

    constants.HF_HUB_CACHE = str(folder)


def publish(model, cache, commit):
    """Leaves in Hugging Face's cache what a download of a new commit does. Returns its name."""
    repository = cache / "models--team--tuned"
    shutil.copytree(model, repository / "snapshots" / (commit * 40))
    (repository / "refs").mkdir(exist_ok=True)
    (repository / "refs" / "main").write_text(commit * 40)
    return "team/tuned"


def in_a_multi_connector(settings):
    transfer = {
        "kv_connector": "MultiConnector",
        "kv_connector_module_path": None,
        "kv_connector_extra_config": {"connectors": [settings.transfer_config()]},
    }
    variables = {"HF_HUB_OFFLINE": "0", "VLLM_RPC_BASE_PATH": "/tmp", "VLLM_API_KEY": "key"}
    return attrs.evolve(settings, transfer=transfer, environment=variables)


def test_only_the_same_weights_restore_wherever_they_are(engines, start, tmp_path):
    model = engines.process().run(write_llama, tmp_path / "models" / "llama", 0)
    engine = start(model=publish(model, tmp_path / "hub", "1"))
    cold = engine.answer(TOKENS)
    assert "no KV on disk yet" in engine.log()
    later = prompt(205, seed=1501)

    # Other weights in a running engine keep the pool, but not its KV.
    engine.workers(reload_weights, engine.run(write_llama, tmp_path / "other", 7))
    assert engine.reset_local()
    assert engine.generate([TOKENS, later])[0].tokens != cold.tokens
    assert engine.counters()["tokens_restored"] == 0
    assert engine.reset_local()
    reloaded = engine.answer(later)
    assert engine.reset_local()
    assert engine.answer(later) == attrs.evolve(reloaded, external_tokens=COVERED)

    shutil.copytree(tmp_path / "models", tmp_path / "copy")
    engine.run(change_tensor, model, PROJECTION)
    engine = start(model=publish(model, tmp_path / "hub", "2"))
    assert engine.answer(TOKENS).external_tokens == 0
    assert "which differs in weights.model.layers.*.self_attn.o_proj.weight\n" in engine.log()

    engine = start(
        folder="copy",
        wrap=in_a_multi_connector,
        served_model_name="another",
        max_num_seqs=3,
        max_num_batched_tokens=96,
        num_gpu_blocks_override=50,
        load_format="safetensors",
        seed=5,
    )
    assert engine.answer(TOKENS) == attrs.evolve(cold, external_tokens=COVERED)
    assert engine.answer(later).external_tokens == 0


def test_a_rotation_keeps_the_kv_and_no_file_has_a_secret(start, tmp_path):
    def start_with(key, plugin_key):
        def wrap(settings):
            names = ("VLLM_API_KEY", "AZURE_STORAGE_ACCOUNT_KEY", "AZURE_STORAGE_SAS_TOKEN")
            options = {**settings.options, "report_dir": str(tmp_path / "reports")}
            return attrs.evolve(settings, options=options, environment=dict.fromkeys(names, key))

        return start(wrap=wrap, additional_config={"plugin": {"key": plugin_key}})

    cold = start_with("hush-1", "hush-a").answer(TOKENS)
    assert start_with("hush-2", "hush-a").answer(TOKENS) == attrs.evolve(
        cold, external_tokens=COVERED
    )
    engine = start_with("hush-2", "hush-b")
    assert engine.answer(TOKENS).external_tokens == 0
    assert "which differs in settings.additional_config.plugin\n" in engine.log()
    files = [*(tmp_path / "kv").rglob("*.json"), *(tmp_path / "reports").glob("*.json")]
    assert len(files) == 4
    assert not any("hush-" in one.read_text() for one in files)


@pytest.mark.shared
def test_the_weights_of_every_rank_count(start, tmp_path):
    two = {"tensor_parallel_size": 2, "distributed_executor_backend": "mp"}
    cold = start(**two).answer(TOKENS, max_tokens=3)
    engine = start(**two)
    assert engine.answer(TOKENS, max_tokens=3) == attrs.evolve(cold, external_tokens=COVERED)
    # Only rank 1 loads the last element.
    engine.run(change_tensor, tmp_path / "models" / "llama", PROJECTION)
    engine = start(**two)
    assert engine.answer(TOKENS[:40], max_tokens=1).external_tokens == 0

    assert engine.reset_all()
    engine.answer(TOKENS[:40], max_tokens=1)
    assert "has changed" not in engine.log()
    engine.workers(scale_first_norm, 1)
    assert engine.reset_all()
    assert engine.answer(TOKENS[:40], max_tokens=1).external_tokens == 0
    assert "input_layernorm.weight has changed" in engine.log()
    assert start(**two).answer(TOKENS[:40], max_tokens=1).external_tokens == 0


@pytest.mark.shared
def test_a_hybrid_mixture_of_experts_restores_after_a_restart(start):
    tokens = prompt(385, seed=1502)
    engine = start(QWEN.name, **QWEN.arguments)
    cold = engine.answer(tokens)
    # Since 0.36, a cold prompt has no step of one token, so it rounds differently from any hit.
    own_hit = engine.answer(tokens)
    assert own_hit.local_tokens == 384
    assert own_hit.tokens == cold.tokens or not vllm_is_before(0, 36)
    engine = start(QWEN.name, **QWEN.arguments | {"max_num_seqs": 4, "max_num_batched_tokens": 768})
    assert engine.answer(tokens) == attrs.evolve(own_hit, local_tokens=0, external_tokens=384)


def test_an_adapter_is_known_by_its_content(start, tmp_path):
    def ask(folder, adapter_id, **fields):
        assert engine.reset_local()
        return engine.run(answer_with_adapter, TOKENS, tmp_path / folder, adapter_id, **fields)

    engine = start(enable_lora=True, dtype="bfloat16")
    engine.run(write_adapter, tmp_path / "adapter", 1)
    first = ask("adapter", 1)
    shutil.copytree(tmp_path / "adapter", tmp_path / "copy")
    engine.run(write_adapter, tmp_path / "adapter", 2)

    engine = start(enable_lora=True, dtype="bfloat16")
    second = ask("adapter", 1)
    assert second[0] != first[0]
    assert second[1] == 0
    assert ask("copy", 2) == (first[0], COVERED)
    assert ask("adapter", 1) == (second[0], COVERED)

    # vLLM keeps the adapter that it has loaded, so the KV of the new files is not for this request.
    ask("copy", 2)
    engine.run(write_adapter, tmp_path / "copy", 2)
    assert ask("copy", 2)[0] == first[0]
    assert "the LoRA adapter with id 2 has changed" in engine.log()
    assert ask("copy", 2, load_inplace=True)[0] == second[0]

    # vLLM has room for one adapter. After an eviction, it loads the new files.
    engine.run(write_adapter, tmp_path / "copy", 1)
    for _ in range(2):
        assert ask("copy", 2)[0] == second[0]
    ask("adapter", 1)
    assert ask("copy", 2)[0] == first[0]


@pytest.mark.shared
def test_a_private_pool_keeps_its_kv_if_an_adapter_is_copied_again(start, tmp_path):
    def ask(**fields):
        assert engine.reset_local()
        return engine.run(answer_with_adapter, TOKENS, tmp_path / "adapter", 1, **fields)

    engine = start(
        wrap=lambda one: attrs.evolve(one, options={}), enable_lora=True, dtype="bfloat16"
    )
    engine.run(write_adapter, tmp_path / "adapter", 1)
    tokens, _ = ask()
    engine.run(write_adapter, tmp_path / "adapter", 1)
    assert ask() == ask(load_inplace=True) == (tokens, COVERED)
    assert "has changed" not in engine.log()
    engine.run(write_adapter, tmp_path / "adapter", 2)
    changed, restored = ask(load_inplace=True)
    assert (changed != tokens, restored) == (True, 0)


@pytest.mark.shared
def test_a_private_pool_takes_no_fingerprint_and_follows_new_weights(start, tmp_path):
    engine = start(wrap=lambda one: attrs.evolve(one, options={}))
    cold = engine.answer(TOKENS)
    assert "on failure\n" in engine.log()
    engine.workers(reload_weights, engine.run(write_llama, tmp_path / "other", 7))
    assert engine.reset_all()
    reloaded = engine.answer(TOKENS)
    assert engine.reset_local()
    assert engine.answer(TOKENS) == attrs.evolve(reloaded, external_tokens=COVERED)
    assert "loaded weights again" not in engine.log()

    engine.workers(reload_weights, tmp_path / "models" / "llama")
    assert engine.reset_local()
    assert engine.answer(TOKENS).tokens == cold.tokens != reloaded.tokens
