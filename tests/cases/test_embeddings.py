# SPDX-License-Identifier: Apache-2.0
"""A model with images accepts embeddings from clients only if its user has chosen so."""

import dataclasses
import inspect
import json
import logging

import pytest
import vllm
import vllm.logger
from scheduler_rig import model_config
from test_engine_arguments import SMALL, our_lines, ours
from vllm import ModelRegistry
from vllm.config import KVTransferConfig, VllmConfig
from vllm.engine.arg_utils import EngineArgs
from vllm.model_executor.models.interfaces import SupportsMultiModal

from lab.builder import UnrunForCausalLM
from umbp.connector.identity import settings

UMBP = ours(**SMALL)
OTHER = {"kv_connector": "DecodeBenchConnector", "kv_role": "kv_both"}


class WithImages(UnrunForCausalLM, SupportsMultiModal):
    """vLLM's own models with images need torchvision."""


def several(*children):
    return {**ours(connectors=list(children)), "kv_connector": "MultiConnector"}


@pytest.fixture
def configure(tmp_path):
    model_config(tmp_path)
    ModelRegistry.register_model("WithImages", WithImages)
    path = tmp_path / "config.json"
    path.write_text(json.dumps(json.loads(path.read_text()) | {"architectures": ["WithImages"]}))

    def create(transfer, **arguments):
        return EngineArgs(
            model=str(tmp_path),
            skip_tokenizer_init=True,
            enable_prefix_caching=True,
            kv_transfer_config=KVTransferConfig(**transfer),
            **arguments,
        ).create_engine_config()

    return create


def accepts(config):
    media = config.model_config.multimodal_config
    return media.enable_mm_embeds, media.allow_missing_mm_embeddings


@pytest.mark.parametrize("chosen", [False, True])
@pytest.mark.parametrize(
    "transfer",
    [
        UMBP,
        UMBP | {"kv_connector_module_path": "umbp.connector"},
        several(UMBP, ours(key_namespace="second", **SMALL)),
        several(UMBP, OTHER | {"kv_role": "kv_producer"}),
    ],
    ids=["alone", "old name", "twice", "beside a producer"],
)
def test_umbp_leaves_the_choice_to_the_user(configure, transfer, chosen, caplog):
    config = configure(transfer, enable_mm_embeds=chosen)
    assert accepts(config) == (chosen, False)
    config.__post_init__()  # As the process of the engine's core does.
    assert accepts(config) == (chosen, False)
    assert config.kv_transfer_config.kv_connector == transfer["kv_connector"]
    assert "enable_mm_embeds" not in "".join(our_lines(caplog))


@pytest.mark.parametrize(
    ("transfer", "chosen", "lines"),
    [(several(UMBP, OTHER), False, 1), (several(UMBP, OTHER), True, 0), (OTHER, False, 0)],
)
def test_another_connector_keeps_its_embeddings(configure, transfer, chosen, lines, caplog):
    config = configure(transfer, enable_mm_embeds=chosen)
    config.__post_init__()
    assert accepts(config) == (True, True)
    warnings = [line for line in our_lines(caplog) if "DecodeBenchConnector may need" in line]
    assert len(warnings) == lines


@pytest.mark.parametrize(
    ("role", "arguments"),
    [
        *((role, {}) for role in ("kv_both", "kv_producer", "kv_consumer")),
        *((role, {"language_model_only": True}) for role in ("kv_both", "kv_producer")),
    ],
)
def test_each_role_has_the_settings_of_kv_both_in_0_3(configure, role, arguments, monkeypatch):
    config = configure(UMBP | {"kv_role": role}, **arguments)
    before = dataclasses.replace(config.model_config.multimodal_config)
    today = settings.settings(config)
    assert config.model_config.multimodal_config == before
    name = "_resolve_mm_embedding_inputs"
    monkeypatch.setattr(VllmConfig, name, inspect.unwrap(getattr(VllmConfig, name)))
    monkeypatch.setattr(settings, "media_config_as_vllm_sets_it", lambda _: {})
    assert settings.settings(configure(UMBP, **arguments)) == today


def test_vllm_does_not_log_the_settings_that_only_a_manifest_has(configure, caplog):
    config = configure(UMBP)
    vllm.logger._print_info_once.cache_clear()
    with caplog.at_level(logging.INFO, "vllm"):
        caplog.clear()
        settings.settings(config)
        logging.getLogger(VllmConfig.__module__).info("later")
    assert caplog.messages == ["later"]
