# SPDX-License-Identifier: Apache-2.0
"""The benchmark of restores: vLLM takes its connectors' configurations, and an engine may fail."""

import importlib
from typing import Any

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


class Engine:
    """Stands in for an engine's process; fails at some turn."""

    def __init__(self, name: str, fails_at: int | None = None) -> None:
        self.name = name
        self._left = fails_at

    def call(self, *_: Any) -> str:
        if self._left is not None:
            self._left -= 1
            if self._left < 0:
                raise RuntimeError(f"{self.name}: broken")
        return self.name


def test_an_engine_that_fails_leaves_and_the_others_go_on(
    benchmark_module: Any, capsys: pytest.CaptureFixture[str]
) -> None:
    engines = [Engine("a"), Engine("b", fails_at=3), Engine("c")]
    samples = benchmark_module.take_rounds(engines, 2)
    assert samples == {"a": ["a", "a"], "c": ["c", "c"]}
    assert [engine.name for engine in engines] == ["a", "c"]
    assert capsys.readouterr().out == "left out: b: broken\n"
