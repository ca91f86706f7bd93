# SPDX-License-Identifier: Apache-2.0
"""What an engine leaves to a child that its process forks, and to its successor."""

import os
import signal
import threading
from pathlib import Path
from typing import Any

import pytest
from connector.fakes import FakePool, one_group_rules
from scheduler_rig import Engine
from vllm.distributed.kv_transfer.kv_connector.v1.base import KVConnectorRole

from umbp.connector.connector import UMBPConnector
from umbp.connector.vllm_compat.scheduler import ForeignScheduler

PATIENCE_S = 30.0


@pytest.mark.slow
def test_forked_child_that_ends_does_not_shut_the_engine_down(rig_folder: Path) -> None:
    engine = Engine(rig_folder)
    connector = UMBPConnector(
        engine.vllm_config(), KVConnectorRole.WORKER, engine.kv_cache_config()
    )
    connector.register_kv_caches({"layer": engine.kv_cache()})
    has_lock, may_end = threading.Event(), threading.Event()
    pool: Any = connector._worker_parts._pool

    def hold() -> None:
        with pool._runner._lanes[0]._changed:
            has_lock.set()
            may_end.wait()

    # As when a transfer ends at the moment of the fork.
    transfer = threading.Thread(target=hold, daemon=True)
    transfer.start()
    assert has_lock.wait(PATIENCE_S)
    child = os.fork()
    if child == 0:
        signal.alarm(int(PATIENCE_S))
        try:
            connector.shutdown()
        except BaseException:
            os._exit(1)
        os._exit(0)
    assert os.waitpid(child, 0)[1] == 0
    may_end.set()
    transfer.join()
    connector.shutdown()


def test_a_new_engine_finds_nothing_from_before_a_reset_of_its_predecessor(
    rig_folder: Path,
) -> None:
    # Nothing but the objects may have survived, on disk: neither engine knows the other's epochs.
    engine = Engine(rig_folder)
    epochs = set()
    for _ in range(2):
        connector = UMBPConnector(
            engine.vllm_config(), KVConnectorRole.SCHEDULER, engine.kv_cache_config()
        )
        connector.scheduler_side.bind(one_group_rules(), FakePool(4), ForeignScheduler())
        epochs.add(connector.scheduler_side.core.epoch)
        connector.reset_cache()
        epochs.add(connector.scheduler_side.core.epoch)
        connector.shutdown()
    assert len(epochs) == 4


def test_a_new_engine_goes_on_in_the_epoch_on_disk(rig_folder: Path, tmp_path: Path) -> None:
    options = {"disk_path": str(tmp_path / "disk"), "disk_capacity_bytes": 1 << 30}
    engine = Engine(rig_folder, options=options)
    epochs = []
    for _ in range(2):
        connector = UMBPConnector(
            engine.vllm_config(), KVConnectorRole.SCHEDULER, engine.kv_cache_config()
        )
        connector.scheduler_side.bind(one_group_rules(), FakePool(4), ForeignScheduler())
        epochs.append(connector.scheduler_side.core.epoch)
        assert connector.reset_cache()
        epochs.append(connector.scheduler_side.core.epoch)
        connector.shutdown()
    first, after_reset, second, after_second = epochs
    assert after_reset == second
    assert len({first, second, after_second}) == 3
