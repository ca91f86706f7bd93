# SPDX-License-Identifier: Apache-2.0
"""What vLLM is told about how each backend reaches the KV cache, and what vLLM makes of it."""

import types
from typing import Any, get_args

import pytest
import torch
from vllm.config import CompilationConfig, KVTransferConfig, VllmConfig
from vllm.platforms import current_platform

from lab.releases import vllm_is_before
from umbp.backends.base import KVCacheAccess
from umbp.connector.connector import UMBPConnector
from umbp.connector.start.config import kv_cache_access, read_options
from umbp.errors import ConfigError

pytestmark = pytest.mark.oldest

STANDALONE = {"backend": "standalone", "address": "unix:///run/umbp/s.grpc.sock"}
DISTRIBUTED = {
    "backend": "distributed",
    "master_address": "127.0.0.1:15558",
    "total_capacity_bytes": 1 << 30,
    "trust_network": True,
}
EMBEDDED = {"backend": "embedded"}

needs_access = pytest.mark.skipif(vllm_is_before(0, 34), reason="vLLM asks since 0.34")


@pytest.fixture(params=["cuda", "rocm"])
def platform(request: pytest.FixtureRequest, monkeypatch: pytest.MonkeyPatch) -> str:
    """Has PyTorch say that it was built for this kind of GPU."""
    kind: str = request.param
    monkeypatch.setattr(torch.version, "cuda", "13.0" if kind == "cuda" else None)
    return kind


@pytest.mark.parametrize(
    ("raw", "direct"),
    [
        ({}, "IN_PROCESS"),
        ({"backend": "memory"}, "IN_PROCESS"),
        (EMBEDDED, "REGISTERS"),
        (DISTRIBUTED, "REGISTERS"),
        (STANDALONE, "IN_PROCESS"),
    ],
)
def test_a_backend_that_stages_kv_is_in_process(
    raw: dict[str, Any], direct: str, platform: str
) -> None:
    is_staged = platform == "cuda"
    assert kv_cache_access(raw) == ("IN_PROCESS" if is_staged else direct)
    if raw.get("backend", "memory") != "memory":
        assert kv_cache_access({**raw, "device_staging": False}) == direct
        assert kv_cache_access({**raw, "device_staging": True}) == "IN_PROCESS"


def test_only_pools_of_one_engine_restore_nothing_but_what_vllm_wrote() -> None:
    backends = [read_options(raw)[1] for raw in ({}, EMBEDDED, STANDALONE, DISTRIBUTED)]
    assert [one.restores_canonical_kv for one in backends] == [True, True, False, False]


def test_vllm_refuses_a_misspelt_option_before_it_loads_a_model(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    """vLLM before 0.34 asks the connector's class only if it has CUDA graphs."""
    monkeypatch.setattr(type(current_platform), "support_static_graph_mode", lambda _: True)
    transfer = KVTransferConfig(
        kv_connector="UMBPConnector",
        kv_connector_module_path="umbp.connector",
        kv_role="kv_both",
        kv_connector_extra_config={"total_capacity_byte": 1},
    )
    with pytest.raises(ConfigError, match=r"^kv_connector_extra_config has no option 'total_cap"):
        VllmConfig(
            kv_transfer_config=transfer, compilation_config=CompilationConfig(cudagraph_mode="FULL")
        )


@needs_access
def test_the_names_are_those_of_vllm() -> None:
    from vllm.config import kv_transfer

    flags = {flag.name for flag in kv_transfer.KVCacheAccess}
    assert set(get_args(KVCacheAccess)) == {"IN_PROCESS", *flags}


@needs_access
@pytest.mark.parametrize("staging", [True, False])
@pytest.mark.parametrize("raw", [STANDALONE, EMBEDDED, {"backend": "memory"}])
def test_vllm_turns_its_extensible_cache_off_where_the_backend_cannot_use_it(
    raw: dict[str, Any], staging: bool, platform: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    chosen = raw if raw["backend"] == "memory" else {**raw, "device_staging": staging}
    transfer = KVTransferConfig(
        kv_connector="UMBPConnector",
        kv_connector_module_path="umbp.connector",
        kv_role="kv_both",
        kv_connector_extra_config=chosen,
    )
    cache = types.SimpleNamespace(
        _extensible_kv_cache_resolved=False,
        enable_extensible_kv_cache=None,
        kv_cache_memory_bytes=None,
        num_gpu_blocks_override=None,
    )
    config: Any = types.SimpleNamespace(
        cache_config=cache,
        kv_transfer_config=transfer,
        parallel_config=types.SimpleNamespace(enable_elastic_ep=False),
    )
    monkeypatch.setattr(type(current_platform), "is_cuda_alike", lambda _: True)
    monkeypatch.setattr(type(current_platform), "is_rocm", lambda _: platform == "rocm")
    VllmConfig._resolve_extensible_kv_cache(config)
    is_off = raw["backend"] == "embedded" and not staging and platform == "rocm"
    assert cache.enable_extensible_kv_cache is not is_off
    assert UMBPConnector.kv_cache_access(transfer) is transfer.kv_cache_access()
