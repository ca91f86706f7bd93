# SPDX-License-Identifier: Apache-2.0
"""Which class vLLM takes for a name, with vLLM's own registry and umbp installed."""

import io
import logging
import types
from collections.abc import Iterator
from typing import Any

import pytest
from vllm.config import KVTransferConfig
from vllm.distributed.kv_transfer.kv_connector.factory import KVConnectorFactory
from vllm.distributed.kv_transfer.kv_connector.v1.multi_connector import MultiConnector
from vllm.engine.arg_utils import EngineArgs
from vllm.logging_utils import NewLineFormatter

from umbp.backends.memory import MemoryBackend, MemoryOptions
from umbp.connector import UMBPConnector, plugin
from umbp.connector.reporting.stats import report
from umbp.connector.start import host_pools
from umbp.errors import ConfigError

MODULE = "umbp.connector"
SIZED = {"total_capacity_bytes": "1GiB"}


@pytest.fixture(autouse=True)
def _plugin_is_loaded(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(KVConnectorFactory, "_registry", dict(KVConnectorFactory._registry))
    monkeypatch.setattr(EngineArgs, "create_engine_config", lambda _, vllm_config: vllm_config)
    plugin.register()


def transfer(name: str, module: str | None = None) -> KVTransferConfig:
    return KVTransferConfig(kv_connector=name, kv_connector_module_path=module, kv_role="kv_both")


def class_for(name: str, module: str | None = None) -> Any:
    return KVConnectorFactory.get_connector_class(transfer(name, module))


@pytest.mark.parametrize("module", [None, MODULE])
def test_vllm_finds_umbp(module: str | None) -> None:
    assert class_for("UMBPConnector", module) is UMBPConnector


def test_umbps_module_names_its_connector_to_a_user_who_asks_it_for_vllms() -> None:
    with pytest.raises(ConfigError, match='"kv_connector": "UMBPConnector"'):
        class_for("UMBPStoreConnector", MODULE)


def test_under_multi_connector_the_log_line_shows_umbps_figures() -> None:
    # The worker's process reports under the name of the class; vLLM's frontend rebuilds the report.
    counted = {"counters": {"lookup_hits": 3}, "gauges": {}, "seconds": {}}
    one = report("memory", "scheduler 0", source="host", **counted)
    sent = {class_for("UMBPConnector").__name__: one.to_dict()}
    rebuilt = MultiConnector.build_kv_connector_stats(sent)
    assert rebuilt is not None
    assert rebuilt.reduce()["UMBPConnector"]["hits"] == 3


@pytest.mark.slow
def test_an_engine_is_refused_as_soon_as_vllm_has_its_configuration() -> None:
    vllm_config = types.SimpleNamespace(
        kv_transfer_config=transfer("UMBPConnector", MODULE),
        parallel_config=types.SimpleNamespace(pipeline_parallel_size=1, world_size=1),
        cache_config=types.SimpleNamespace(enable_prefix_caching=False),
    )
    with pytest.raises(ConfigError, match="set --enable-prefix-caching"):
        EngineArgs.create_engine_config(None, vllm_config)


def test_an_engine_without_umbp_is_left_alone() -> None:
    for theirs in (None, KVTransferConfig(), transfer("OffloadingConnector")):
        vllm_config = types.SimpleNamespace(kv_transfer_config=theirs)
        assert EngineArgs.create_engine_config(None, vllm_config) is vllm_config


@pytest.mark.parametrize("name", ["_registry", "register_connector"])
def test_a_changed_registry_costs_other_engines_only_a_line(name, monkeypatch, caplog):
    monkeypatch.setattr(KVConnectorFactory, "_registry", {})
    monkeypatch.delattr(KVConnectorFactory, name)
    plugin.register()
    (line,) = caplog.messages
    assert line.startswith("umbp cannot register its connector")
    assert name in line


@pytest.fixture
def vllm_log(monkeypatch: pytest.MonkeyPatch) -> Iterator[io.StringIO]:
    """What vLLM's logger writes, when vLLM has configured it. umbp's is as Python makes it."""
    stream = io.StringIO()
    handler = logging.StreamHandler(stream)
    handler.setFormatter(NewLineFormatter("%(levelname)s [%(fileinfo)s] %(message)s"))
    ours, theirs = logging.getLogger("umbp"), logging.getLogger("vllm")
    levels = ours.level, theirs.level
    monkeypatch.setattr(ours, "handlers", [])
    monkeypatch.setattr(ours, "propagate", True)
    monkeypatch.setattr(theirs, "handlers", [handler])
    ours.setLevel(logging.NOTSET)
    theirs.setLevel(logging.INFO)
    yield stream
    ours.setLevel(levels[0])
    theirs.setLevel(levels[1])


def test_umbp_logs_in_the_format_and_at_the_level_of_vllm(vllm_log: io.StringIO) -> None:
    for _ in range(2):
        assert class_for("UMBPConnector") is UMBPConnector
    logging.getLogger("umbp.connector.setup").info("found")
    logging.getLogger("umbp.connector.setup").debug("hidden")
    assert vllm_log.getvalue() == "INFO [umbp/connector/setup.py] found\n"


def test_a_users_own_configuration_of_umbps_log_stays(vllm_log: io.StringIO) -> None:
    own = io.StringIO()
    logging.getLogger("umbp").addHandler(logging.StreamHandler(own))
    plugin.log_with_vllm()
    logging.getLogger("umbp").error("mine")
    assert (own.getvalue(), vllm_log.getvalue()) == ("mine\n", "")


def test_umbps_log_stays_as_it_is_if_vllm_configures_none(
    vllm_log: io.StringIO, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(logging.getLogger("vllm"), "handlers", [])
    plugin.log_with_vllm()
    assert logging.getLogger("umbp").propagate
    assert not logging.getLogger("umbp").handlers


@pytest.mark.parametrize(
    ("role", "has_disk", "advice"),
    [
        ("kv_both", False, ""),
        ("kv_producer", False, ""),
        ("kv_consumer", False, '"kv_role": "kv_both"'),
        ("kv_consumer", True, ""),
    ],
)
def test_the_engine_warns_if_umbp_will_restore_nothing(
    role: str, has_disk: bool, advice: str, vllm_log: io.StringIO
) -> None:
    options = MemoryOptions(disk_path="kv", disk_capacity_bytes=1) if has_disk else MemoryOptions()
    given = KVTransferConfig(
        kv_connector="UMBPConnector", kv_role=role, kv_connector_extra_config=SIZED
    )
    lines = warnings_at_start(given, options, vllm_log)
    assert [line.partition(" set ")[2] for line in lines] == ([advice] if advice else [])


@pytest.mark.parametrize(
    ("extra", "advice"),
    [
        ({}, []),
        ({"lazy_offload": True}, []),
        (
            {"cpu_bytes_to_use": 1 << 30, "eviction_policy": "lru"},
            ["delete option eviction_policy"],
        ),
        (SIZED | {"eviction_policy": "lru"}, []),
    ],
)
def test_the_engine_warns_of_what_a_move_would_lose(extra, advice, vllm_log):
    given = transfer("UMBPConnector")
    given.kv_connector_extra_config = extra
    lines = warnings_at_start(given, MemoryOptions(), vllm_log)
    assert [line.rpartition("; ")[2] for line in lines] == advice


def warnings_at_start(given, options, vllm_log):
    config = types.SimpleNamespace(backend=MemoryBackend, backend_options=options)
    backends = {"distributed_executor_backend": "uni", "data_parallel_backend": "mp"}
    parallel = types.SimpleNamespace(world_size=1, data_parallel_size_local=1, **backends)
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(UMBPConnector, "check_engine", lambda _: config)
        patch.setattr(host_pools, "warn_of_gpu_tables", lambda *_: None)  # It needs a real model.
        vllm_config = types.SimpleNamespace(kv_transfer_config=given, parallel_config=parallel)
        EngineArgs.create_engine_config(None, vllm_config)
    return [line for line in vllm_log.getvalue().splitlines() if line.startswith("WARNING [umbp/")]


@pytest.mark.parametrize("name", ["UMBPConnector", "UMBPStoreConnector"])
def test_umbp_watches_no_weights_for_vllms_own_connector(name: str) -> None:
    given = transfer(name)
    given.kv_connector_extra_config = {"mode": "standalone", "endpoint": "/run/kv/a.grpc.sock"}
    assert plugin._has_lasting_pool(given) == (name == "UMBPConnector")
