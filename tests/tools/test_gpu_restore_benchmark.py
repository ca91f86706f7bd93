# SPDX-License-Identifier: Apache-2.0
"""The benchmark of restores: vLLM takes its connectors' configurations, and an engine may fail."""

import importlib
import json
from types import SimpleNamespace
from typing import Any
from unittest import mock

import pytest

from umbp.sim.releases import vllm_is_before

pytest.importorskip("vllm")


@pytest.fixture
def benchmark_module() -> Any:
    return importlib.import_module("benchmarks.gpu_restore.main")


TYPES = {
    "umbp memory": "umbp.connector.connector.UMBPConnector",
    "umbp embedded": "umbp.connector.connector.UMBPConnector",
    "SimpleCPUOffload": "SimpleCPUOffloadConnector",
    "Offloading": "OffloadingConnector",
    "v1/umbp": "vllm.distributed.kv_transfer.kv_connector.v1.umbp.connector.UMBPStoreConnector",
}


def test_every_connector_but_none_is_checked(benchmark_module: Any) -> None:
    assert {"none", *TYPES} == set(benchmark_module.connectors(1 << 30))


@pytest.mark.parametrize("name", TYPES)
def test_vllm_finds_the_connector_that_is_meant(benchmark_module: Any, name: str) -> None:
    from vllm.config import KVTransferConfig
    from vllm.distributed.kv_transfer.kv_connector.factory import KVConnectorFactory

    if name == "v1/umbp" and vllm_is_before(0, 33):
        pytest.skip("vLLM has a umbp of its own since 0.33")
    config = KVTransferConfig(**benchmark_module.connectors(1 << 30)[name].transfer_config)
    found = KVConnectorFactory.get_connector_class(config)
    assert f"{found.__module__}.{found.__name__}".endswith(TYPES[name])


def test_each_round_is_saved_before_the_next(benchmark_module: Any, tmp_path) -> None:
    sample = {"cold_s": 0.2, "hit_s": 0.02, "restored_s": 0.03}
    answers = ["0.35", *[sample] * (benchmark_module.WARM_UP_ROUNDS + 1), RuntimeError("broken")]
    child = SimpleNamespace(name="a", call=mock.Mock(side_effect=answers))
    arguments = SimpleNamespace(rounds=2, json=tmp_path / "samples.json")
    with pytest.raises(RuntimeError):
        benchmark_module.measure(arguments, {"samples": {}}, child)
    assert json.loads(arguments.json.read_text())["samples"] == {"a": [sample]}
