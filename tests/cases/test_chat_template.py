# SPDX-License-Identifier: Apache-2.0
"""A client cannot replace a chat's messages by token ids only because the server has umbp."""

import inspect
from types import SimpleNamespace
from unittest import mock

import pytest
import vllm
from test_embeddings import OTHER, UMBP, configure, several  # noqa: F401

from lab.releases import vllm_is_before
from umbp.connector.vllm_compat import prompt_ids

pytestmark = pytest.mark.skipif(vllm_is_before(0, 36), reason="every server takes the ids")

OFFLOADING = {"kv_connector": "SimpleCPUOffloadConnector", "kv_role": "kv_both"}
IDS = [5, 6, 7]


def taken_ids(config, **flags):
    from vllm.renderers import online_renderer

    renderer = mock.MagicMock(config=config)
    renderer.model_config = config.model_config
    request = SimpleNamespace(kv_transfer_params={"prompt_token_ids": IDS})
    return online_renderer._reused_prompt_token_ids(request, renderer, **flags)


@pytest.mark.parametrize(
    "transfer",
    [UMBP, UMBP | {"kv_connector_module_path": "umbp.connector"}, several(UMBP, OFFLOADING)],
    ids=["alone", "old name", "beside an offloading connector"],
)
def test_the_ids_count_only_with_vllms_flag(configure, transfer):  # noqa: F811
    config = configure(transfer)
    assert taken_ids(config) is None
    assert taken_ids(config, enable_prompt_token_ids=True) == IDS


def test_a_build_without_a_tag_has_the_guard_too(configure, monkeypatch):  # noqa: F811
    from vllm.renderers import online_renderer

    name = "_has_prompt_token_id_reuse_connector"
    monkeypatch.setattr(online_renderer, name, inspect.unwrap(getattr(online_renderer, name)))
    monkeypatch.setattr(prompt_ids, "_patch", prompt_ids._patch.__wrapped__)
    monkeypatch.setattr(vllm, "__version__", "0.1.dev25855+g7cb5dae22")
    assert taken_ids(configure(UMBP)) is None


@pytest.mark.parametrize("transfer", [several(UMBP, OTHER), OTHER], ids=["beside umbp", "alone"])
def test_a_connector_for_decode_engines_still_gets_them(configure, transfer):  # noqa: F811
    configure(UMBP)
    assert taken_ids(configure(transfer)) == IDS
