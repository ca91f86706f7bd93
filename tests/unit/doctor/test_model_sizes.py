# SPDX-License-Identifier: Apache-2.0
"""The sizes of a model come from the installed vLLM, and without it from config.json."""

import json
import sys

import pytest
from fake_host import FakeHost

from lab.releases import vllm_is_before
from umbp.doctor.config_file import ConfigFile
from umbp.doctor.host import Host, Probed
from umbp.doctor.memory import host_memory
from umbp.doctor.model import model
from umbp.doctor.model_sizes import model_sizes
from umbp.doctor.plan import read_plan
from umbp.errors import ConfigError
from umbp.model_config import UnknownSize

pytestmark = pytest.mark.xslow

LLAMA = {
    "architectures": ["LlamaForCausalLM"],
    "model_type": "llama",
    "num_hidden_layers": 4,
    "hidden_size": 1024,
    "num_attention_heads": 8,
    "num_key_value_heads": 2,
}
HYBRID = LLAMA | {
    "architectures": ["Lfm2ForCausalLM"],
    "model_type": "lfm2",
    "layer_types": ["conv", "full_attention"] * 2,
    **dict.fromkeys(("conv_dim", "block_dim", "block_ff_dim"), 1024),
}


@pytest.fixture
def plan(tmp_path):
    def plan(config, flags=(), **how):
        (tmp_path / "config.json").write_text(json.dumps(config))
        file = ConfigFile({"total_capacity_bytes": "1GiB"}, dict(flags))
        return read_plan(file, model=str(tmp_path), **how)

    return plan


def test_vllm_gives_both_sizes_of_a_hybrid_with_the_users_flags(plan):
    import vllm  # noqa: F401 - so that the test runs on each release

    flags = {"tensor-parallel-size": 8, "mamba-cache-dtype": "float32", "port": 8000}
    flags |= {"data-parallel-size": 2, "pipeline-parallel-size": 2, "nnodes": 16}
    found = model(Host(), plan(HYBRID, flags, kv_cache_dtype="fp8"))
    # Two layers have a head of 2 x 128 bytes on each of four hosts, and two keep 2 x 1024 floats.
    sizes = "2 KiB of KV for each token and 16 KiB for each state"
    assert f"{sizes}: the pool holds 523,776 tokens in prompts of 8,192" in found.what


def test_a_unit_that_the_engine_would_refuse_gets_its_sizes_and_a_warning(plan):
    import vllm  # noqa: F401 - so that the test runs on each release

    sizes, warnings = model_sizes(Host(), plan(HYBRID, {"block-size": 64, "prefix-match-unit": 16}))
    assert sizes.unit_tokens == 16
    assert ["--no-async-scheduling" in one for one in warnings] == [True] * vllm_is_before(0, 32)


@pytest.mark.shared
def test_the_doctor_warns_of_what_the_engine_would_ignore_with_this_model(tmp_path):
    layers = {"layer_types": ["conv", "full_attention"] * 3, "num_hidden_layers": 6}
    (tmp_path / "config.json").write_text(json.dumps(HYBRID | layers))
    drafter = {"method": "ngram_gpu", "num_speculative_tokens": 2}
    flags = {"pipeline-parallel-size": 3, "speculative-config": drafter}
    file = ConfigFile({"total_capacity_bytes": "1GiB", "load_async": False}, flags)
    found = model(Host(), read_plan(file, model=str(tmp_path)))
    assert "load_async is false and is ignored" in found.advice
    assert "save_decode_cache is true and is ignored" in found.advice


def test_ranks_that_quantize_by_themselves_keep_their_own_copy_of_a_head(plan):
    import vllm  # noqa: F401 - so that the test runs on each release

    flags = {"tensor-parallel-size": 8, "quantization": "fp8"}
    sizes, _ = model_sizes(Host(), plan(LLAMA, flags))
    assert sizes.token_bytes == 8 * 2048


@pytest.mark.shared
@pytest.mark.parametrize("is_trusted", [False, True])
def test_code_from_a_models_folder_runs_only_if_allowed(plan, tmp_path, monkeypatch, is_trusted):
    mark = f"open({str(tmp_path / 'ran')!r}, 'w').close()\n"
    (tmp_path / "yaml.py").write_text(mark)
    (tmp_path / "own.py").write_text(
        f"{mark}from transformers import LlamaConfig\nclass Own(LlamaConfig): model_type = 'own'\n"
    )
    monkeypatch.chdir(tmp_path)
    monkeypatch.setattr(sys, "path", list(filter(None, sys.path)))  # As in the command ``umbp``.
    monkeypatch.setenv("HF_MODULES_CACHE", str(tmp_path / "modules"))
    config = LLAMA | {"model_type": "own", "auto_map": {"AutoConfig": "own.Own"}}
    sizes, warnings = model_sizes(Host(), plan(config, trust_remote_code=is_trusted))
    assert (sizes.token_bytes, (tmp_path / "ran").exists()) == (4096, is_trusted)
    assert ("--trust-remote-code" in str(warnings)) is not is_trusted


@pytest.mark.parametrize(
    ("pp_size", "nodes", "heads"), [(1, 1, 2), (1, 2, 2), (1, 4, 4), (2, 4, 2)]
)
def test_without_vllm_a_host_keeps_one_copy_of_a_head(plan, pp_size, nodes, heads):
    sizes, _ = model_sizes(
        FakeHost(versions={}), plan(LLAMA, ranks=8, pp_size=pp_size, nodes=nodes)
    )
    assert sizes.token_bytes == heads * 2048


@pytest.mark.parametrize(
    ("flags", "token_bytes", "state_bytes"),
    [
        ({}, 2048 + 64, 128 * 2048),
        ({"prefix-cache-retention-interval": 256}, 2048 + 1024, 128 * 2048),
        ({"prefix-cache-retention-interval": 128}, 4096, 0),
        ({"disable-hybrid-kv-cache-manager": True}, 4096, 0),
    ],
)
def test_without_vllm_windows_follow_the_flags(plan, flags, token_bytes, state_bytes):
    windows = {"layer_types": ["sliding_attention", "full_attention"] * 2, "sliding_window": 128}
    sizes, _ = model_sizes(FakeHost(versions={}), plan(LLAMA | windows, flags))
    assert (sizes.token_bytes, sizes.state_bytes) == (token_bytes, state_bytes)


def test_a_host_needs_memory_only_for_its_own_ranks():
    plan = read_plan({"capacity_bytes": "1MiB"}, ranks=4, pp_size=2, nodes=4)
    assert plan.footprint.engine_bytes == 8 << 20
    assert "pools take 2 MiB" in host_memory(Host(), plan).what
    with pytest.raises(ConfigError, match="nnodes is 3, which does not divide"):
        read_plan({}, ranks=4, nodes=3)


def test_without_vllm_a_hybrid_says_what_to_install(plan):
    with pytest.raises(UnknownSize, match=r"recurrent state; .*pip install vllm"):
        model_sizes(FakeHost(versions={}), plan(HYBRID))


def test_without_vllm_quantized_kv_is_found_and_an_unread_flag_is_named(plan, tmp_path):
    quantization = {"quantization": {"kv_cache_quant_algo": "FP8"}}
    (tmp_path / "hf_quant_config.json").write_text(json.dumps(quantization))
    sizes, (warning,) = model_sizes(FakeHost(versions={}), plan(LLAMA, {"hf-overrides": {}}))
    assert sizes.token_bytes == 2048
    assert warning.startswith("the size ignores hf-overrides; install vLLM")


def test_a_failure_of_vllm_is_named(plan):
    host = FakeHost(library=Probed({}, "no such layer"))
    found = model(host, plan(LLAMA))
    assert (found.level.value, found.what[:21]) == ("warn", "supported, with 4 KiB")
    assert found.advice.endswith("did not build the model: no such layer")


def test_an_object_that_vllm_refuses_is_not_repeated(plan):
    found = model(Host(), plan(LLAMA, {"additional-config": '{"key": "hush",}'}))
    assert "additional-config" in found.advice
    assert "hush" not in found.what + found.advice
