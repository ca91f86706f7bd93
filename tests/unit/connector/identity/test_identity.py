# SPDX-License-Identifier: Apache-2.0
"""Which of vLLM's real configurations share KV. Without a worker, files identify the weights."""

import dataclasses
import json
import re
import shutil

import pytest
import torch
import vllm.envs
import vllm_settings
from vllm import EngineArgs, ModelRegistry
from vllm.config import CacheConfig, KVTransferConfig, LoadConfig, SpeculativeConfig
from vllm.model_executor.models.llama import LlamaForCausalLM
from vllm.platforms import current_platform
from vllm.v1.worker.worker_base import WorkerBase

from lab.cache_groups import Layer, cache_config
from lab.releases import vllm_is_before
from umbp.connector import plugin
from umbp.connector.identity import settings
from umbp.connector.identity.engine import identify_worker
from umbp.connector.identity.fields import differences, leaves
from umbp.connector.identity.namespace import manifest
from umbp.connector.start.config import ConnectorConfig
from umbp.connector.vllm_compat import running
from umbp.explain.meanings import MEANINGS, meaning_of

from ..namespace_bench import ns

CONFIG = {
    "architectures": ["IdentifiedForCausalLM"],
    "model_type": "llama",
    "hidden_size": 128,
    "num_hidden_layers": 1,
    "num_attention_heads": 2,
    "max_position_embeddings": 512,
}


@pytest.fixture
def model(tmp_path):
    # For one of its own names, vLLM would start a process to inspect the class.
    ModelRegistry.register_model("IdentifiedForCausalLM", LlamaForCausalLM)
    folder = tmp_path / "model"
    folder.mkdir()
    (folder / "config.json").write_text(json.dumps(CONFIG))
    (folder / "model.pt").write_bytes(bytes(2 << 20))
    return folder


def configure(model, **arguments):
    defaults = {"skip_tokenizer_init": True, "dtype": "bfloat16", "enable_prefix_caching": True}
    return EngineArgs(model=str(model), **defaults | arguments).create_engine_config()


def manifest_of(vllm_config, key_namespace=""):
    vllm_config.kv_transfer_config = KVTransferConfig(
        kv_connector_extra_config={"key_namespace": key_namespace}
    )
    groups = cache_config(8, [Layer(16).group("layer")])
    configured = manifest(vllm_config, groups, key_namespace=key_namespace, reads_weights=False)
    config = ConnectorConfig.from_vllm(vllm_config)
    found = identify_worker(config, configured, vllm_config, None).manifest
    assert json.loads(json.dumps(found)) == found
    return found


@pytest.mark.parametrize(
    ("arguments", "field"),
    [
        ({"load_format": "dummy"}, "weights.files of model"),
        ({"hf_overrides": {"rms_norm_eps": 0.1}}, "model.config"),
        ({"max_model_len": 256}, "settings.model_config.max_model_len"),
        ({"disable_sliding_window": True}, "settings.model_config.disable_sliding_window"),
        ({"mamba_cache_dtype": "float32"}, "settings.cache_config.mamba_cache_dtype"),
        ({"additional_config": {"of_a_plugin": 1}}, "settings.additional_config.of_a_plugin"),
        (
            {"attention_config": {"use_non_causal": True}},
            "settings.attention_config.use_non_causal",
        ),
    ],
)
def test_a_flag_separates_engines(model, arguments, field):
    first, second = configure(model), configure(model, **arguments)
    assert field in differences(manifest_of(first), manifest_of(second))


@pytest.mark.parametrize(
    "arguments",
    [
        {"served_model_name": "other", "seed": 3, "hf_token": "secret", "master_port": 1234},
        {"max_num_seqs": 3, "max_num_batched_tokens": 70},
        {"gpu_memory_utilization": 0.3, "num_gpu_blocks_override": 99},
        {"data_parallel_size": 2, "data_parallel_rpc_port": 1234},
        {"distributed_executor_backend": "mp"},
    ],
    ids=lambda arguments: next(iter(arguments)),
)
def test_equal_engines_share(model, tmp_path, monkeypatch, arguments):
    before = manifest_of(configure(model))
    for name in ("VLLM_API_KEY", "VLLM_SERVICE_HOST", "VLLM_NIXL_SIDE_CHANNEL_PORT"):
        monkeypatch.setenv(name, "1")
    after = manifest_of(configure(shutil.copytree(model, tmp_path / "copy"), **arguments))
    assert differences(before, after) == {}


def test_settings_of_a_later_release_separate_engines(model, monkeypatch):
    config = configure(model)
    before = manifest_of(config)
    later = dataclasses.make_dataclass(
        "Later", [("rotates_keys", bool, True)], bases=(CacheConfig,)
    )
    config.cache_config.__class__ = later
    monkeypatch.setitem(vllm.envs.environment_variables, "VLLM_ROTATE_KEYS", bool)
    monkeypatch.setenv("VLLM_ROTATE_KEYS", "1")
    assert set(differences(before, manifest_of(config))) == {
        "settings.cache_config.rotates_keys",
        "environment.VLLM_ROTATE_KEYS",
    }


@pytest.mark.parametrize("count", [3, 300], ids=["listed", "digest"])
def test_the_order_of_quantized_layers_does_not_count(model, count):
    config, names = configure(model), [f"model.layers.{number}" for number in range(count)]
    seen = []
    for listed in (names, names[::-1], names[1:]):
        config.quant_config = ns(layers_of_any_method=listed)
        seen.append(settings.settings(config))
    assert seen[0] == seen[1] != seen[2]


def test_a_length_that_vllm_fits_to_free_memory_does_not_count(model):
    running.on_each_worker(plugin._watch_loads)
    config = configure(model, max_model_len=-1)
    worker, before = WorkerBase(config, 0, 0, ""), settings.settings(config)
    config.model_config.max_model_len = 96
    assert settings.settings(config, running.built_length(worker)) == before
    assert settings.earlier_settings(config)["model_config"]["max_model_len"] == 96


def test_make_next_tells_harmless_settings_from_others():
    separating, harmless = vllm_settings.facts().values()
    assert "MultiModalConfig.mm_processor_kwargs" in separating.keys() - harmless.keys()
    assert "VLLM_PORT" in harmless.keys() - separating.keys()


def test_the_fp8_format_of_the_platform_counts(model, monkeypatch):
    config = configure(model)
    before = manifest_of(config)
    monkeypatch.setattr(type(current_platform), "fp8_dtype", lambda _: torch.float8_e4m3fnuz)
    assert list(differences(before, manifest_of(config))) == ["platform.fp8"]


def test_every_byte_of_the_files_counts(model):
    config = configure(model)
    before = manifest_of(config)
    with (model / "model.pt").open("r+b") as file:
        file.seek(100_001)
        file.write(b"\1")
    assert list(differences(before, manifest_of(config))) == ["weights.files of model"]


def asks_for_a_name(config, caplog, words):
    """Returns whether an engine shares with no other, says why, and shares once it has a name."""
    is_alone = list(differences(manifest_of(config), manifest_of(config))) == ["alone"]
    march = manifest_of(config, "march")
    has_name = manifest_of(config, "march") == march != manifest_of(config, "april")
    return is_alone and has_name and re.search(words, caplog.text)


def test_weights_that_nothing_identifies_need_a_name(model, caplog):
    (model / "model.pt").unlink()
    assert asks_for_a_name(configure(model), caplog, "or in local files.* set option key_namespace")


@pytest.mark.skipif(vllm_is_before(0, 36), reason="this setting is new in 0.36")
@pytest.mark.parametrize("prefix", [None, "run"])
def test_routed_experts_in_objects_of_one_start_keep_its_kv_apart(model, prefix):
    config = configure(model)
    config.aux_output_config.enable_return_routed_experts = True
    config.aux_output_config.object_key_prefix = prefix
    first, second = (manifest_of(config, "a name does not help") for _ in range(2))
    assert (first != second) == bool(prefix)


@pytest.mark.parametrize("group", ["general", "platform"])
def test_each_active_plugin_and_its_version_separate_engines(model, tmp_path, monkeypatch, group):
    config = configure(model)
    before = manifest_of(config)
    assert not {"umbp", "lora_filesystem_resolver"} & before.get("plugins", {}).keys()
    for version in ("1.0", "1.1"):
        (info := tmp_path / version / f"tuning-{version}.dist-info").mkdir(parents=True)
        (info / "METADATA").write_text(f"Name: tuning\nVersion: {version}\n")
        (info / "entry_points.txt").write_text(f"[vllm.{group}_plugins]\nsteer = tuning:start\n")
        monkeypatch.syspath_prepend(info.parent)
        found = differences(before, manifest_of(config))
        assert found == {"plugins.steer": ("unset", f'"tuning {version}"')}
    monkeypatch.setenv("VLLM_PLUGINS", "umbp")
    assert "plugins" not in manifest_of(config)


def test_the_files_that_prepare_images_count(model):
    config = ns(**vars(configure(model).model_config) | {"is_multimodal_model": True})
    seen = []
    for size in (112, 224):
        (model / "preprocessor_config.json").write_text(json.dumps({"size": size}))
        seen.append(settings.media(config))
    assert list(differences(*seen)) == ["preprocessor_config.json"]


def test_every_field_has_a_meaning_and_every_meaning_a_field(model):
    config = configure(model)
    private = manifest(config, cache_config(8, [Layer(16).group("layer")]), key_namespace="")
    paths = {path for one in (private, manifest_of(config)) for path, _ in leaves(one)}
    for path in paths:
        assert meaning_of(path).what, path
    for entry in MEANINGS.keys() - {"alone", "plugins", "patches"}:  # Only some engines have these.
        assert any(f"{path}.".startswith(f"{entry}.") for path in paths), entry


@pytest.mark.parametrize("loader", ["model_share", "ipc_cache", "modelexpress", "tensorizer", "my"])
def test_files_do_not_stand_for_weights_that_a_loader_takes_from_elsewhere(model, loader, caplog):
    config = configure(model)
    config.load_config.load_format = loader
    assert asks_for_a_name(config, caplog, f"load_format '{loader}' .* set option key_namespace")


def test_the_loader_of_a_drafter_counts_for_its_weights(model, tmp_path, caplog):
    config = configure(model)
    config.speculative_config = SpeculativeConfig(
        method="draft_model",
        model=str(shutil.copytree(model, tmp_path / "draft")),
        num_speculative_tokens=1,
        target_model_config=config.model_config,
        target_parallel_config=config.parallel_config,
    )
    assert "files of draft_model" in manifest_of(config)["weights"]
    config.speculative_config.draft_load_config = LoadConfig(load_format="ipc_cache")
    assert asks_for_a_name(config, caplog, r"draft in memory, and load_format 'ipc_cache'")


@pytest.mark.skipif(vllm_is_before(0, 36), reason="these settings are new in 0.36")
def test_a_peer_as_the_source_needs_a_name_and_its_token_may_change(model, monkeypatch, caplog):
    found = []
    for turn in ("old", "new"):
        for name in ("ACCOUNT_KEY", "ACCOUNT_NAME", "SAS_TOKEN", "CONNECTION_STRING"):
            monkeypatch.setenv(f"AZURE_STORAGE_{name}", turn)
        config = configure(model, model_share_config={"peers": [f"{turn}:1"], "token": turn})
        config.scheduler_config.enable_prefill_hold = turn == "new"
        config.scheduler_config.prefill_hold_max_wait = len(found) + 1
        config.scheduler_config.prefill_hold_ttft_weight = len(found) + 1
        found.append(manifest_of(config, "march"))
    assert differences(*found) == {}
    assert asks_for_a_name(config, caplog, "load_format 'model_share'")
