# SPDX-License-Identifier: Apache-2.0
"""The line that an engine logs when umbp is ready."""

import logging
from pathlib import Path

import pytest
from scheduler_rig import BLOCK_TOKENS, Engine
from vllm.distributed.kv_transfer.kv_connector.v1.base import KVConnectorRole

import umbp
from umbp.connector import plugin
from umbp.connector.connector import UMBPConnector
from umbp.options import format_size


def test_one_line_says_what_umbp_does_for_this_engine(
    rig_folder: Path, caplog: pytest.LogCaptureFixture
) -> None:
    caplog.set_level(logging.INFO, "umbp")
    engine = Engine(rig_folder, options={"total_capacity_bytes": 1 << 30})
    connector = UMBPConnector(
        engine.vllm_config(), KVConnectorRole.WORKER, engine.kv_cache_config()
    )
    cache = engine.kv_cache()
    connector.register_kv_caches({"layer": cache})
    connector.shutdown()
    tokens = (1 << 30) // (cache[0].nbytes // BLOCK_TOKENS)
    logged = [one.getMessage() for one in caplog.records if one.name.startswith("umbp")]
    assert logged.pop(0).startswith('umbp changes kv_load_failure_policy from "fail"')
    assert logged == [
        f"umbp {umbp.__version__}: memory, 1 GiB on 1 rank = {tokens:,} tokens of this model, "
        "load mode between_steps (load_overlap is off by default on this device), "
        "recompute on failure"
    ]


@pytest.mark.parametrize(
    ("options", "times", "warns"),
    [({"eviction_policy": "lru"}, 1, True), ({"eviction_policy": "lru"}, 2, False), ({}, 1, False)],
)
def test_a_pool_that_only_mirrors_kv_memory_gets_a_warning(
    rig_folder, caplog, options, times, warns
):
    cache = Engine(rig_folder, blocks=1024).kv_cache()
    engine = Engine(
        rig_folder, blocks=1024, options={"total_capacity_bytes": times * cache.nbytes, **options}
    )
    connector = UMBPConnector(
        engine.vllm_config(), KVConnectorRole.WORKER, engine.kv_cache_config()
    )
    connector.register_kv_caches({"layer": cache})
    connector.shutdown()
    assert ("the pool will restore little" in caplog.text) is warns


def lasting_warnings(folder, caplog, options, *, engines=1, role="kv_both"):
    """Each size in the options is a multiple of the engine's KV cache."""
    cache = Engine(folder, blocks=8192).kv_cache()
    options = {
        name: int(value * cache.nbytes) if name.endswith("_bytes") else value
        for name, value in options.items()
    }
    if "disk_capacity_bytes" in options:
        options["disk_path"] = str(folder / "disk")
    if "store_capacity_bytes" in options:
        options["store_url"] = str(folder / "store")
    engine = Engine(folder, blocks=8192, role=role, options=options)
    config = engine.vllm_config()
    config.parallel_config.data_parallel_size_local = engines
    connector = UMBPConnector(config, KVConnectorRole.WORKER, engine.kv_cache_config())
    connector.register_kv_caches({"layer": cache})
    connector.shutdown()
    return [one for one in caplog.messages if "will restore little" in one], cache.nbytes


LRU = {"eviction_policy": "lru"}
SHARED = {"backend": "shared"}


@pytest.mark.slow
@pytest.mark.parametrize(
    ("options", "engines", "fix"),
    [
        (SHARED | {"capacity_bytes": 1}, 1, "capacity_bytes"),
        (SHARED | {"capacity_bytes": 1.5}, 1, ""),
        (SHARED | {"capacity_bytes": 1.5}, 2, "capacity_bytes"),
        (SHARED | {"capacity_bytes": 1, "disk_capacity_bytes": 8}, 2, ""),
        (SHARED | {"capacity_bytes": 1, "lazy_offload": True}, 1, ""),
        (LRU | {"total_capacity_bytes": 0.5, "disk_capacity_bytes": 1}, 1, "disk_capacity_bytes"),
        (LRU | {"total_capacity_bytes": 0.5, "disk_capacity_bytes": 1.5}, 2, ""),
        (LRU | {"total_capacity_bytes": 0.5, "store_capacity_bytes": 1}, 1, "store_capacity_bytes"),
        (SHARED | {"capacity_bytes": 1, "store_capacity_bytes": 1.5}, 2, "store_capacity_bytes"),
        (SHARED | {"capacity_bytes": 1, "store_capacity_bytes": 8}, 2, ""),
        # This pool becomes exclusive.
        ({"total_capacity_bytes": 0.5, "disk_capacity_bytes": 1}, 1, ""),
    ],
)
def test_a_shared_pool_or_a_disk_below_the_kv_caches_gets_a_warning(
    rig_folder, caplog, options, engines, fix
):
    warnings, cache_bytes = lasting_warnings(rig_folder, caplog, options, engines=engines)
    assert len(warnings) == bool(fix)
    for warning in warnings:
        assert f", {format_size(engines * cache_bytes)}, so" in warning
        assert f"; raise {fix} " in warning


@pytest.mark.slow
def test_a_shared_pool_that_serves_only_other_engines_gets_no_warning(rig_folder, caplog):
    options = SHARED | {"capacity_bytes": 1, "enable_lookup": False}
    assert not lasting_warnings(rig_folder, caplog, options)[0]


def test_an_integrated_gpu_is_not_advised_a_larger_pool(rig_folder, caplog, monkeypatch):
    monkeypatch.setattr("umbp.connector.worker.parts.is_integrated", lambda _: True)
    test_a_pool_that_only_mirrors_kv_memory_gets_a_warning(
        rig_folder, caplog, {"eviction_policy": "lru"}, times=1, warns=False
    )


@pytest.mark.parametrize(
    ("is_started_here", "is_dense"), [(True, True), (False, False), (False, True)]
)
def test_the_line_has_the_total_of_a_host_with_several_engines(
    rig_folder, caplog, monkeypatch, is_started_here, is_dense
):
    monkeypatch.setenv("UMBP_HOST_ENGINES", "5 an-earlier-engine")
    caplog.set_level(logging.INFO, "umbp")
    engine = Engine(rig_folder, options={"capacity_bytes": "64MiB"})
    config = engine.vllm_config()
    config.parallel_config.data_parallel_size_local = 3
    if is_started_here:
        plugin._accept_configuration(config)
    # What vLLM does in the process of each engine.
    config.kv_transfer_config.engine_id += "_dp0"
    if is_dense:
        config.parallel_config.reconfigure_for_independent_dp_rank()
    connector = UMBPConnector(config, KVConnectorRole.WORKER, engine.kv_cache_config())
    connector.register_kv_caches({"layer": engine.kv_cache()})
    connector.shutdown()
    (line,) = (one for one in caplog.messages if "tokens of this model" in one)
    total = ", 192 MiB on this host (3 engines with 64 MiB each)"
    assert f"this model{total * (is_started_here or not is_dense)}, load mode" in line


@pytest.mark.parametrize("is_rocm", [True, False])
def test_on_rocm_the_line_advises_huge_pages_for_a_large_pool(
    rig_folder, caplog, monkeypatch, is_rocm
):
    monkeypatch.setattr("umbp.machine.rocm.is_rocm", lambda: is_rocm)
    monkeypatch.setattr("umbp.machine.gpu_checks.PAUSING_BYTES", 64 << 20)
    caplog.set_level(logging.INFO, "umbp")
    engine = Engine(rig_folder, options={"capacity_bytes": "64MiB"})
    connector = UMBPConnector(
        engine.vllm_config(), KVConnectorRole.WORKER, engine.kv_cache_config()
    )
    connector.register_kv_caches({"layer": engine.kv_cache()})
    connector.shutdown()
    (line,) = (one for one in caplog.messages if "tokens of this model" in one)
    assert line.endswith("reserve huge pages, and set option use_hugepages") == is_rocm
