# SPDX-License-Identifier: Apache-2.0
"""vLLM's own GPU worker unmaps the KV cache and maps it again; its memory calls are replaced."""

from collections.abc import Callable, Iterator
from pathlib import Path
from types import SimpleNamespace

import pytest
import torch
from scheduler_rig import Engine
from vllm.distributed.kv_transfer import kv_transfer_state
from vllm.distributed.kv_transfer.kv_connector.v1.base import KVConnectorRole

from lab.releases import vllm_is_before
from umbp.connector.connector import UMBPConnector

pytestmark = pytest.mark.skipif(
    vllm_is_before(0, 33),
    reason="vLLM before 0.33 does not tell connectors that it sleeps",
)


class NotedMemory:
    """vLLM's sleep backend: notes whether the connector had let go of the GPU KV cache."""

    def __init__(self, connector: UMBPConnector) -> None:
        self._connector = connector
        self.calls: list[tuple[str, bool]] = []

    def suspend(self, level: int) -> None:
        self._note("suspend")

    def resume(self, tags: list[str] | None) -> None:
        self._note("resume")

    def discard(self, tags: tuple[str, ...]) -> None:
        self._note("discard")

    def _note(self, name: str) -> None:
        self.calls.append((name, self._connector.worker_side.is_asleep))


@pytest.fixture
def connector(rig_folder: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[UMBPConnector]:
    """The connector of a worker, where vLLM looks for it."""
    engine = Engine(rig_folder)
    made = UMBPConnector(engine.vllm_config(), KVConnectorRole.WORKER, engine.kv_cache_config())
    made.register_kv_caches({"layer": engine.kv_cache()})
    monkeypatch.setattr(kv_transfer_state, "_KV_CONNECTOR_AGENT", made)
    monkeypatch.setattr(torch.accelerator, "synchronize", lambda: None)
    monkeypatch.setattr(torch.accelerator, "get_memory_info", lambda: (1, 1), raising=False)
    yield made
    made.shutdown()


@pytest.mark.slow
def test_kv_memory_is_unmapped_only_while_the_connector_sleeps(connector: UMBPConnector) -> None:
    from vllm.v1.worker.gpu_worker import Worker

    memory = NotedMemory(connector)
    worker = SimpleNamespace(
        sleep_mode_backend=memory,
        model_runner=SimpleNamespace(),
        vllm_config=SimpleNamespace(model_config=SimpleNamespace(enable_nccl_comm_suspend=False)),
        _sleep_saved_parameters={},
        _sleep_saved_buffers={},
        _sleep_saved_draft_buffers={},
        synchronize_device=lambda: None,
    )
    Worker.sleep(worker, 1)
    Worker.wake_up(worker, ["weights"])
    assert connector.worker_side.is_asleep
    Worker.wake_up(worker, ["kv_cache"])
    assert not connector.worker_side.is_asleep
    Worker.discard(worker, ("kv_cache",))
    Worker.wake_up(worker, None)
    assert not connector.worker_side.is_asleep
    assert memory.calls == [
        ("suspend", True),
        ("resume", True),
        ("resume", True),
        ("discard", True),
        ("resume", True),
    ]


@pytest.mark.slow
def test_kv_memory_makes_room_for_new_weights_only_while_the_connector_sleeps(
    connector: UMBPConnector, monkeypatch: pytest.MonkeyPatch
) -> None:
    if vllm_is_before(0, 34):
        pytest.skip("KV memory of vLLM before 0.34 stays mapped")
    from vllm.v1.worker import extensible_kv_cache as module

    calls: list[tuple[str, bool]] = []

    def note(name: str) -> Callable[[], None]:
        return lambda: calls.append((name, connector.worker_side.is_asleep))

    kv_cache = SimpleNamespace(
        buffer=SimpleNamespace(physical_bytes=1),
        torch_memory_limit=None,
        release_physical=note("release"),
        recommit=note("recommit"),
    )
    monkeypatch.setattr(module, "max_layer_reload_bytes", lambda _: 1 << 40)
    monkeypatch.setattr(module, "device_memory_info", lambda: (1, 1), raising=False)
    platform = type(module.current_platform)
    monkeypatch.setattr(platform, "free_device_memory", lambda *_: 1, raising=False)
    for name in ("memory_reserved", "memory_allocated", "empty_cache"):
        monkeypatch.setattr(torch.accelerator, name, lambda: 0, raising=False)
    with module.kv_cache_lent_for_weight_update(
        kv_cache, None, reclaimable=True, fail_if_short=True
    ):
        note("update")()
    assert calls == [("release", True), ("update", True), ("recommit", True)]
    assert not connector.worker_side.is_asleep
