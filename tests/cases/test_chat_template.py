# SPDX-License-Identifier: Apache-2.0
"""A client cannot replace a chat's messages by token ids only because the server has umbp."""

from types import SimpleNamespace
from unittest import mock

import pytest
from test_embeddings import OTHER, UMBP, configure, several  # noqa: F401

from lab.releases import vllm_is_before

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


@pytest.mark.parametrize("transfer", [several(UMBP, OTHER), OTHER], ids=["beside umbp", "alone"])
def test_a_connector_for_decode_engines_still_gets_them(configure, transfer):  # noqa: F811
    configure(UMBP)
    assert taken_ids(configure(transfer)) == IDS
