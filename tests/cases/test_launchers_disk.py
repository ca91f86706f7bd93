# SPDX-License-Identifier: Apache-2.0
"""A disk on which umbp 0.9 has given each launcher its own namespace, and its own resets."""

import contextlib
import time

import pytest
from scheduler_rig import Engine
from shared_rig import Host
from vllm.distributed.kv_transfer.kv_connector.v1.base import KVConnectorRole
from waiting import PATIENCE_S, until

from umbp.backends import epoch_file, shared_epoch
from umbp.backends.base import TransferJob, TransferPart
from umbp.backends.cache.disk.folder import open_folder
from umbp.connector.connector import UMBPConnector
from umbp.connector.identity import engine
from umbp.connector.identity.earlier import as_of_0_14

pytestmark = pytest.mark.slow

LLM = {}
SERVE = {"VLLM_USE_RUST_FRONTEND": "0"}
SPELLED = SERVE | {"VLLM_FLOAT32_MATMUL_PRECISION": "highest", "VLLM_MAX_STOP_STRINGS": "8"}
OTHER = SERVE | {"VLLM_FLOAT32_MATMUL_PRECISION": "high"}


class Worker:
    """Stores and finds blocks by number, in the epoch that a scheduler would tell it."""

    def __init__(self, connector, kv_cache, disk_path):
        self.identity = connector.greeting.identity
        self._pool, self._kv_cache = connector._worker_parts._pool, kv_cache
        self.epoch = shared_epoch.SharedEpoch(open_folder(disk_path).epoch_path)
        self.epoch.narrow_to(self.identity.keyspace.namespace)

    def _keys(self, number):
        at = {"epoch": self.epoch.current(), "group_index": 0, "rank": 0}
        return self.identity.keyspace.keys([bytes([number]) * 32], **at)

    def _run(self, method, number):
        parts = (TransferPart(0, self._keys(number), [1]),)
        method(TransferJob(number, parts, time.monotonic() + PATIENCE_S))
        until(self._pool.poll)

    def store(self, number):
        self._kv_cache.fill_(number)
        self._run(self._pool.store, number)

    def found(self):
        numbers = {one for one in range(1, 9) if self._pool.contains(self._keys(one))[0]}
        for number in numbers:
            self._kv_cache.zero_()
            self._run(self._pool.load, number)
            assert self._kv_cache.unique().tolist() == [0, number]
        return numbers


@pytest.fixture
def host():
    with Host() as host:
        yield host


def after_reset_of_0_9(table, namespace):
    epoch = table.first().number
    return epoch_file.EpochTable(epoch, table.epochs | {namespace.hex(): epoch})


@pytest.fixture
def start(rig_folder, host, monkeypatch):
    disk = host.disk()

    @contextlib.contextmanager
    def started(variables, *, is_old=False, **options):
        with monkeypatch.context() as patch:
            for name, value in variables.items():
                patch.setenv(name, value)
            if is_old:
                patch.setattr(engine, "common", as_of_0_14)
                patch.setattr(epoch_file.EpochTable, "after_reset", after_reset_of_0_9)
            options.setdefault("disk_adopt", not is_old)
            rig = Engine(rig_folder, options={"capacity_bytes": 1 << 20} | disk | options)
            worker = UMBPConnector(rig.vllm_config(), KVConnectorRole.WORKER, rig.kv_cache_config())
            try:
                worker.register_kv_caches({"layer": (kv_cache := rig.kv_cache())})
                yield Worker(worker, kv_cache, disk["disk_path"])
            finally:
                worker.shutdown()

    return started


def fill(start, *launchers, **options):
    for number, variables in enumerate(launchers, 1):
        with start(variables, is_old=True, **options) as old:
            assert not old.found()
            old.store(number)


def test_each_launcher_finds_the_kv_of_all_equal_ones(start):
    fill(start, LLM, SERVE, SPELLED, OTHER)
    for variables in (LLM, SERVE, SPELLED):
        with start(variables) as new:
            assert new.found() == {1, 2, 3}
    with start({"VLLM_FLOAT32_MATMUL_PRECISION": "high"}) as new:
        assert new.found() == {4}
    with start(SERVE, is_old=True) as rolled_back:
        assert rolled_back.found() == {2}


@pytest.mark.parametrize("backend", ["memory", "shared"])
def test_old_kv_is_a_miss_and_stays_for_the_option_and_for_a_rollback(start, host, backend):
    pool = {"backend": backend} | (
        {"address": host.options().address} if backend == "shared" else {}
    )
    fill(start, LLM, **pool)
    with start(LLM, disk_adopt=False, **pool) as new:
        assert (new.found(), new.identity.unadopted_bytes > 0) == (set(), True)
        new.store(2)
    with start(LLM, is_old=True, **pool) as rolled_back:
        assert rolled_back.found() == {1}
        rolled_back.store(3)
    for adopts, found in ((False, {2}), (True, {1, 2, 3}), (False, {2})):
        with start(LLM, disk_adopt=adopts, **pool) as new:
            assert new.found() == found


def test_old_and_new_engines_of_one_running_pool_share_no_kv(start, host):
    pool = {"backend": "shared", "address": host.options().address}
    with start(LLM, disk_adopt=False, **pool) as new, start(LLM, is_old=True, **pool) as old:
        old.store(1)
        new.store(2)
        assert (old.found(), new.found()) == ({1}, {2})


def test_the_start_line_names_only_what_separates(start):
    fill(start, OTHER)
    with start(LLM) as new:
        assert new.identity.summary.endswith("differs in environment.VLLM_FLOAT32_MATMUL_PRECISION")


def test_a_launcher_keeps_its_own_kv_however_many_others_there_are(start):
    launchers = [{"VLLM_MAX_STOP_STRINGS": str(count)} for count in (5, 6, 7, 8, 9, 123457)]
    fill(start, *launchers)
    for number in (5, 6):
        with start(launchers[number - 1]) as new:
            assert number in new.found()


@pytest.mark.parametrize("backend", ["memory", "shared"])
@pytest.mark.parametrize("was_reset", [[LLM], [SERVE], [LLM, SERVE]], ids=str)
def test_a_reset_of_0_9_holds_for_its_launcher_alone(start, host, backend, was_reset):
    fill(start, LLM, SERVE)
    wanted = {1, 2}
    for variables in was_reset:
        before = 1 + (variables is SERVE)
        # No step follows, so the KV from before the reset stays in the files.
        with start(variables, is_old=True) as old:
            old.epoch.advance()
            old.store(before + 2)
        wanted ^= {before, before + 2}
    options = {"address": host.options().address} if backend == "shared" else {}
    with start(SERVE, backend=backend, **options) as new:
        assert new.found() == wanted


def test_a_reset_ends_the_kv_of_all_launchers_for_good(start):
    fill(start, LLM, SERVE)
    with start(LLM) as new:
        new.epoch.advance()
        new.store(3)
        assert new.found() == {3}
    with start(SERVE) as new:
        assert new.found() == {3}


def test_a_server_has_the_earlier_kv_of_each_of_its_models(start, host):
    fill(start, SERVE, key_namespace="a")
    fill(start, SPELLED, SERVE, key_namespace="b")
    shared = {"backend": "shared", "address": host.options().address}
    with start(LLM, key_namespace="a", **shared) as a, start(LLM, key_namespace="b", **shared) as b:
        assert (a.found(), b.found()) == ({1}, {1, 2})
