# SPDX-License-Identifier: Apache-2.0
"""What the connector reads from vLLM's configuration, and what it refuses."""

import sys
import types
from pathlib import Path
from typing import Any

import pytest

from umbp.connector.start.config import ConnectorConfig
from umbp.errors import BackendUnavailable, ConfigError
from umbp.keys import KeySpace

KEYS = KeySpace(bytes(range(16)))


def vllm_config(
    *,
    world_size: int = 1,
    dp_index: int = 0,
    engine_id: str = "0f1e2d3c-engine",
    **extra: Any,
) -> Any:
    return types.SimpleNamespace(
        kv_transfer_config=types.SimpleNamespace(
            engine_id=engine_id, kv_connector_extra_config=extra
        ),
        parallel_config=types.SimpleNamespace(
            world_size=world_size, nnodes=1, data_parallel_index=dp_index
        ),
        kv_events_config=None,
    )


def test_memory_is_the_default_backend() -> None:
    config = ConnectorConfig.from_vllm(vllm_config())
    assert config.options.backend == "memory"
    assert config.backend.__name__ == "MemoryBackend"
    assert config.options.load_async
    assert not config.options.lookup_async


def test_a_timeout_that_is_set_is_the_limit_of_a_copy_also_at_its_default() -> None:
    assert ConnectorConfig.from_vllm(vllm_config()).stall_limit_ms == 600_000
    assert ConnectorConfig.from_vllm(vllm_config(timeout_ms=30_000)).stall_limit_ms is None


def test_one_object_is_split_between_connector_and_backend() -> None:
    config = ConnectorConfig.from_vllm(
        vllm_config(lookup_timeout_ms=7, total_capacity_bytes=1 << 24)
    )
    assert config.options.lookup_timeout_ms == 7
    assert config.backend_options.total_capacity_bytes == 1 << 24


@pytest.mark.parametrize(
    ("extra", "words"),
    [
        ({"backend": "nope"}, "backend is 'nope'.*embedded.*memory"),
        ({"backend": "memry"}, r"backend is 'memry'.* did you mean memory\? installed:"),
        ({"backend": 3}, "option backend is 3"),
        ({"lookup_timout_ms": 1}, "lookup_timout_ms.*lookup_timeout_ms"),
        ({"total_capacity_byte": 1}, "total_capacity_byte.*total_capacity_bytes"),
        ({"lookup_timeout_ms": "soon"}, "lookup_timeout_ms"),
        ({"lookup_timeout_ms": 0}, "lookup_timeout_ms"),
        ({"load_async": "maybe"}, "load_async"),
        ({"total_capacity_bytes": -5}, "total_capacity_bytes.*-5"),
        ({"max_pinned_percent": 101}, "max_pinned_percent"),
        ({"lazy_offload": 2}, "lazy_offload"),
        ({"lazy_offload": True, "load_async": False}, "lazy_offload is true and load_async is fal"),
    ],
)
def test_refusals_are_one_line_and_name_the_option(extra: dict[str, Any], words: str) -> None:
    with pytest.raises(ConfigError, match=words) as refusal:
        ConnectorConfig.from_vllm(vllm_config(**extra))
    assert "\n" not in str(refusal.value)


def test_loads_within_a_step_are_refused_where_another_process_may_hold_them_up() -> None:
    extra = {"backend": "standalone", "address": "unix:///run/x.grpc.sock", "load_async": False}
    with pytest.raises(ConfigError, match=r"option load_async is false, but .*'standalone'"):
        ConnectorConfig.from_vllm(vllm_config(**extra))


def test_lazy_offload_is_refused_where_vllm_publishes_kv_events() -> None:
    config = vllm_config(lazy_offload=True)
    config.kv_events_config = types.SimpleNamespace(enable_kv_cache_events=True)
    with pytest.raises(ConfigError, match="option lazy_offload is true and vLLM publishes KV ev"):
        ConnectorConfig.from_vllm(config)
    config.kv_events_config.enable_kv_cache_events = False
    assert ConnectorConfig.from_vllm(config).options.lazy_offload


def test_limits_of_the_core_follow_the_options() -> None:
    config = ConnectorConfig.from_vllm(
        vllm_config(
            world_size=4, lookup_timeout_ms=250, timeout_ms=1500, load_failure_quarantine_ms=30_000,
            max_pinned_percent=25,
        )
    )  # fmt: skip
    limits = config.core_limits(hash_tokens=16, block_count=200)
    assert (limits.rank_count, limits.hash_tokens) == (4, 16)
    assert (limits.lookup_timeout_s, limits.transfer_timeout_s) == (0.25, 1.5)
    assert limits.quarantine_s == 30
    assert limits.pinned_blocks_max == 50


def test_sockets_differ_by_rank_dp_index_and_engine(tmp_path: Path) -> None:
    """Case 7.5. An engine id may be of any length, and hold what a file name may not."""
    paths = [
        path
        for dp_index in (0, 1)
        for engine_id in ("a/b", "x" * 500)
        for path in ConnectorConfig.from_vllm(
            vllm_config(
                world_size=2, dp_index=dp_index, engine_id=engine_id, socket_dir=str(tmp_path)
            )
        ).socket_paths(KEYS)
    ]
    assert len(set(paths)) == 8
    assert all(tmp_path in path.parents for path in paths)


def test_sockets_lie_under_vllms_rpc_base_path(
    monkeypatch: pytest.MonkeyPatch, tmp_path: Path
) -> None:
    monkeypatch.setenv("VLLM_RPC_BASE_PATH", str(tmp_path))
    (path,) = ConnectorConfig.from_vllm(vllm_config()).socket_paths(KEYS)
    assert tmp_path in path.parents


def test_instances_of_different_namespaces_have_different_names() -> None:
    config = ConnectorConfig.from_vllm(vllm_config())
    assert config.instance(KEYS) != config.instance(KeySpace(b"x" * 16))


def parallel_config(**fields: Any) -> Any:
    here = {
        "nnodes": 1,
        "data_parallel_size_local": 1,
        "data_parallel_backend": "mp",
        "distributed_executor_backend": None,
    }
    return types.SimpleNamespace(**here | fields)


@pytest.mark.parametrize(
    ("options", "words"),
    [
        ({"total_capacity_bytes": 32}, "is 32 bytes, which holds no KV"),
        ({"total_capacity_bytes": 1 << 60}, "this machine has"),
        ({"socket_dir": "/proc/none"}, "/proc/none.* cannot be made"),
        ({"backend": "embedded"}, "MORI is not installed"),
    ],
)
def test_what_a_host_cannot_give_is_refused_before_workers_start(
    monkeypatch: pytest.MonkeyPatch, options: dict[str, Any], words: str
) -> None:
    monkeypatch.setitem(sys.modules, "mori", None)
    config = ConnectorConfig.from_vllm(vllm_config(**options))
    with pytest.raises((ConfigError, BackendUnavailable), match=words):
        config.check_host(parallel_config())


def test_a_frontend_does_not_judge_by_its_own_host_what_runs_on_others() -> None:
    config = ConnectorConfig.from_vllm(vllm_config(total_capacity_bytes=1 << 60))
    for elsewhere in (
        {"nnodes": 2, "nnodes_within_dp": 1},
        {"data_parallel_size_local": 0},
        {"data_parallel_backend": "ray"},
        {"distributed_executor_backend": "ray"},
    ):
        config.check_host(parallel_config(**elsewhere))


@pytest.mark.parametrize(("extra", "block_s"), [({}, 40e-6), ({"lookup_timeout_ms": 100}, 0.0)])
def test_only_the_default_time_limit_grows_with_a_lookup(extra: Any, block_s: float) -> None:
    config = ConnectorConfig.from_vllm(vllm_config(world_size=4, **extra))
    limits = config.core_limits(hash_tokens=16, block_count=200)
    assert limits.lookup_block_s == pytest.approx(block_s)


def test_an_option_of_another_backend_names_that_backend() -> None:
    with pytest.raises(
        ConfigError, match=r"'disk_path' with backend 'embedded'.* memory or shared$"
    ):
        ConnectorConfig.from_vllm(vllm_config(backend="embedded", disk_path="/kv"))
