# SPDX-License-Identifier: Apache-2.0
"""What umbp accepts, refuses and warns of when vLLM turns real arguments into a configuration."""

import json
import logging

import pytest
import vllm
from scheduler_rig import model_config
from vllm.config import KVTransferConfig
from vllm.distributed.kv_transfer.kv_connector.factory import KVConnectorFactory
from vllm.engine.arg_utils import AsyncEngineArgs, EngineArgs
from vllm.v1.request import RequestStatus

from umbp.connector.start.support import recomputes_failed_loads
from umbp.connector.vllm_compat import release_of
from umbp.errors import ConfigError
from umbp.machine.limits import MemoryLimits

SMALL = {"total_capacity_bytes": "16MiB"}
TWO_NODES = {"nnodes": 2, "distributed_executor_backend": "mp"}


def ours(**options):
    return {
        "kv_connector": "UMBPConnector",
        "kv_role": "kv_both",
        "kv_connector_extra_config": options,
    }


def among_several(*children):
    return {**ours(connectors=list(children)), "kv_connector": "MultiConnector"}


@pytest.fixture
def configure(rig_folder):
    def create(transfer, kind=EngineArgs, **arguments):
        return kind(
            model=model_config(rig_folder).model,
            skip_tokenizer_init=True,
            hf_overrides={"num_attention_heads": 2, "num_key_value_heads": 2},
            kv_transfer_config=transfer and KVTransferConfig(**transfer),
            **arguments,
        ).create_engine_config()

    return create


def our_lines(caplog):
    return [one.getMessage() for one in caplog.records if one.name.startswith("umbp")]


def test_a_wrong_option_is_our_own_error_and_a_value_error(configure):
    with pytest.raises(ValueError, match=r"^kv_connector_extra_config has no option") as refused:
        configure(ours(timeout=1))
    assert isinstance(refused.value, ConfigError)


def test_data_parallel_engines_may_be_on_several_nodes(configure):
    parallel = configure(ours(**SMALL), data_parallel_size=2, **TWO_NODES).parallel_config
    assert (parallel.nnodes, parallel.nnodes_within_dp) == (2, 1)


def test_standalone_on_several_nodes_is_told_to_use_memory(configure):
    transfer = ours(backend="standalone", address="unix:///unused/s.grpc.sock")
    with pytest.raises(ConfigError, match=r'spans 2 nodes.* backend to "memory"$'):
        configure(transfer, tensor_parallel_size=2, **TWO_NODES)


def test_each_node_checks_its_own_part_of_the_memory(configure, monkeypatch):
    limits = MemoryLimits(total_bytes=8 << 30, available_bytes=6 << 30)
    monkeypatch.setattr("umbp.machine.limits.memory_limits", lambda: limits)
    ranks = {"tensor_parallel_size": 2, **TWO_NODES}
    configure(ours(total_capacity_bytes="12GiB"), **ranks)
    configure(ours(capacity_bytes="6GiB"), **ranks)
    with pytest.raises(
        ConfigError, match=r"14 GiB, which makes 7 GiB on this host.* at most 9 GiB$"
    ):
        configure(ours(total_capacity_bytes="14GiB"), **ranks)


@pytest.mark.parametrize("transfer", [ours(), among_several(ours()), None])
def test_the_log_says_that_kv_offloading_size_replaces_umbp(configure, transfer, caplog):
    config = configure(transfer, kv_offloading_size=4)
    assert config.kv_transfer_config.kv_connector == "OffloadingConnector"
    expected = ["--kv-offloading-size is 4, so vLLM replaces umbp with another connector"]
    assert [line.partition(";")[0] for line in our_lines(caplog)] == (expected if transfer else [])


def lmcache(**options):
    return {**ours(**options), "kv_connector": "LMCacheConnectorV1"}


@pytest.mark.parametrize(
    ("transfer", "flags", "words"),
    [
        (lmcache(**SMALL), {}, "option total_capacity_bytes is umbp's, but this engine runs"),
        (lmcache(use_native=True), {}, None),
        (ours(**SMALL), {}, "umbp does not read LMCache's LMCACHE_CONFIG_FILE;"),
        (ours(**SMALL), {"kv_offloading_size": 4}, "vLLM replaces umbp with LMCache;"),
        (among_several(ours(**SMALL), lmcache(**{"lmcache.chunk_size": 64})), {}, None),
    ],
)
def test_the_log_names_what_is_left_of_lmcache(
    configure, monkeypatch, caplog, transfer, flags, words
):
    monkeypatch.setenv("LMCACHE_CONFIG_FILE", "lmcache.yaml")
    # vLLM would import LMCache, which is no dependency.
    for name in ("LMCacheConnectorV1", "LMCacheMPConnector"):
        stand_in = KVConnectorFactory._registry["SimpleCPUOffloadConnector"]
        monkeypatch.setitem(KVConnectorFactory._registry, name, stand_in)
    configure(transfer, kv_offloading_backend="lmcache", **flags)
    lines = {line for line in our_lines(caplog) if "lmcache" in line.lower()}
    found = [words in line and line.endswith("docs/migrate.md#from-lmcache") for line in lines]
    assert found == ([True] if words else [])


@pytest.mark.parametrize(
    ("kind", "seconds", "warns"),
    [(AsyncEngineArgs, 0, True), (AsyncEngineArgs, 10, False), (EngineArgs, 0, False)],
)
def test_a_server_with_a_disk_is_told_to_leave_time_for_it(
    configure, kind, seconds, warns, tmp_path, caplog
):
    transfer = ours(**SMALL, disk_path=str(tmp_path), disk_capacity_bytes="64MiB")
    configure(transfer, kind, shutdown_timeout=seconds)
    assert any("set --shutdown-timeout" in line for line in our_lines(caplog)) == warns


@pytest.mark.parametrize("keeps", [False, True])
def test_the_log_says_when_umbp_changes_the_failure_policy(configure, keeps, caplog):
    config = configure({**ours(**SMALL), "kv_load_failure_policy": "fail"})
    with caplog.at_level(logging.INFO, "umbp"):
        assert recomputes_failed_loads(config, keeps_policy=keeps) != keeps
    assert ("set option keep_load_failure_policy" in caplog.text) != keeps


@pytest.mark.parametrize(
    ("keeps", "status"),
    [(False, RequestStatus.FINISHED_LENGTH_CAPPED), (True, RequestStatus.FINISHED_ERROR)],
)
def test_an_option_keeps_the_policy_that_fails_the_request(make_rig, keeps, status):
    rig = make_rig(keep_load_failure_policy=keeps)
    rig.serve("first", range(50))
    rig.forget_local()
    rig.pool.failing_loads = 1
    rig.serve("second", range(50))
    assert rig.requests["second"].status == status
    rig.check_at_rest()


@pytest.mark.parametrize("wrap", [lambda one: one, among_several])
@pytest.mark.parametrize("module", [None, "umbp.connector", "umbp.connector.connector"])
def test_nobody_gets_vllms_connector_in_place_of_umbp_without_a_word(
    configure, module, wrap, caplog
):
    named = {"kv_connector": "UMBPStoreConnector", "kv_connector_module_path": module}
    advice = '"kv_connector": "UMBPConnector"'
    if module or release_of(vllm.__version__) < (0, 34):
        with pytest.raises(ConfigError, match=f"^[^\n]*{advice}$"):
            configure(wrap(ours() | named))
    else:
        configure(wrap(ours() | named))
        assert len([line for line in our_lines(caplog) if advice in line]) == 1


@pytest.mark.parametrize(("transfer", "is_rust"), [(ours(), True), (ours(), False), (None, True)])
def test_the_log_says_which_metrics_the_rust_frontend_keeps(
    configure, transfer, is_rust, monkeypatch, caplog
):
    monkeypatch.setenv("VLLM_USE_RUST_FRONTEND", str(int(is_rust)))
    configure(transfer, AsyncEngineArgs)
    lines = [line for line in our_lines(caplog) if "vllm:external_prefix_cache_hits" in line]
    assert len(lines) == bool(transfer and is_rust)


def test_a_vllm_that_lacks_a_hook_is_refused_before_the_model_loads(configure, monkeypatch):
    monkeypatch.delattr("vllm.v1.core.kv_cache_manager.KVCacheManager.allocate_slots")
    configure(None)
    with pytest.raises(ConfigError, match=r"lacks KVCacheManager\.allocate_slots"):
        configure(ours(**SMALL))


@pytest.mark.parametrize("wrap", [lambda one: one, among_several])
def test_the_log_has_umbps_names_for_the_options_of_another_connector(
    configure, wrap, tmp_path, caplog
):
    disk = {"kv_offload_backend": "disk", "disk_path": str(tmp_path), "disk_capacity_bytes": 10**8}
    transfer = ours(cpu_bytes_to_use=10**7, **disk, use_page_cache=True)
    with caplog.at_level(logging.INFO, "umbp"):
        configure(wrap(transfer), tensor_parallel_size=2, distributed_executor_backend="mp")
    names, warning = our_lines(caplog)
    assert json.loads(names.partition(" is ")[2]) == {
        "total_capacity_bytes": 10**7,
        "disk_path": str(tmp_path),
        "disk_capacity_bytes": 2 * 10**8,
    }
    assert warning.startswith("option use_page_cache has no effect")


@pytest.mark.parametrize(("heads", "warns"), [(1, True), (2, False)])
def test_on_rocm_ranks_with_the_same_kv_each_count_a_shared_pool(
    rig_folder, monkeypatch, caplog, heads, warns
):
    limits = MemoryLimits(total_bytes=1000 << 30, available_bytes=900 << 30)
    monkeypatch.setattr("umbp.machine.limits.memory_limits", lambda: limits)
    monkeypatch.setattr("umbp.machine.rocm.is_rocm", lambda: True)
    monkeypatch.setattr("umbp.machine.amd_driver._ROOT", rig_folder)
    EngineArgs(
        model=model_config(rig_folder).model,
        skip_tokenizer_init=True,
        hf_overrides={"num_attention_heads": 2, "num_key_value_heads": heads},
        kv_transfer_config=KVTransferConfig(**ours(backend="shared", capacity_bytes="500GiB")),
        tensor_parallel_size=2,
    ).create_engine_config()
    for words in ("no_system_mem_limit", "page tables take up to 2 GiB on each GPU"):
        assert any(words in line for line in our_lines(caplog)) == warns


@pytest.mark.parametrize(("share", "warns"), [(1.0, True), (0.9, False)])
def test_on_nvidia_page_tables_get_a_warning_if_vllm_fills_the_gpu(
    rig_folder, monkeypatch, caplog, share, warns
):
    limits = MemoryLimits(total_bytes=2000 << 30, available_bytes=1900 << 30)
    monkeypatch.setattr("umbp.machine.limits.memory_limits", lambda: limits)
    monkeypatch.setattr("umbp.machine.rocm.is_rocm", lambda: False)
    monkeypatch.setattr("umbp.connector.vllm_compat.gpu_memory.is_cuda", lambda: True)
    monkeypatch.setattr("umbp.connector.vllm_compat.gpu_memory.total_bytes", lambda: 80 << 30)
    monkeypatch.setattr("mmap.PAGESIZE", 4096)
    EngineArgs(
        model=model_config(rig_folder).model,
        skip_tokenizer_init=True,
        gpu_memory_utilization=share,
        kv_transfer_config=KVTransferConfig(**ours(backend="shared", capacity_bytes="1TiB")),
    ).create_engine_config()
    assert any("take up to 2 GiB on each GPU" in line for line in our_lines(caplog)) == warns
