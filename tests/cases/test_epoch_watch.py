# SPDX-License-Identifier: Apache-2.0
"""vLLM's scheduler with a disk whose volume is slow, stalls, or has neighbours."""

import contextlib
import functools
import logging
import threading
import time

import numpy as np
import pytest
from scheduler_rig import Engine, Rig
from volumes import stalled
from waiting import until

from umbp.backends.base import LookupAnswer, WorkerSite
from umbp.backends.cache.disk.folder import open_folder
from umbp.backends.cache.disk.survey import survey
from umbp.backends.memory import DiskPool, MemoryOptions
from umbp.backends.shared_epoch import SharedEpoch
from umbp.connector.identity import epoch_watch
from umbp.connector.identity.epoch_watch import EpochWatch
from umbp.connector.worker.side import WorkerSide
from umbp.errors import BackendError

TOKENS = range(100, 150)


@pytest.fixture
def start(rig_folder, tmp_path, monkeypatch):
    """Starts an engine on the disk. Engines with different names share no KV."""
    disk = {"disk_path": str(tmp_path / "kv"), "disk_capacity_bytes": 1 << 24}
    site = WorkerSite(0, 1, "cpu", None, "test", 60_000)

    def worker_side(pool, *, keyspace, **fields):
        epoch = EpochWatch(epoch_file(tmp_path), keyspace.namespace, has_own_memory=True)
        return WorkerSide(pool, keyspace=keyspace, shared_epoch=epoch, **fields)

    options = MemoryOptions(capacity_bytes=1 << 20, **disk)
    monkeypatch.setattr("scheduler_rig.HeldPool", functools.partial(DiskPool, options, site))
    monkeypatch.setattr("scheduler_rig.WorkerSide", worker_side)
    return lambda name="a": contextlib.closing(
        Rig(Engine(rig_folder, options=disk | {"key_namespace": name}))
    )


def epoch_file(tmp_path):
    return SharedEpoch(open_folder(tmp_path / "kv").epoch_path)


def finish(rig):
    until(lambda: not (rig.scheduler.has_requests() and rig.step()))
    rig.check_at_rest()


def computed(rig, *, forgets=True):
    """Serves the prompt, and returns how many of its tokens vLLM has computed."""
    if forgets:
        rig.forget_local()
    request, counts = rig.add(str(len(rig.requests)), TOKENS), []
    until(lambda: counts.append(rig.step().total_num_scheduled_tokens) or request.is_finished())
    finish(rig)
    return sum(counts)


def test_a_reset_leaves_the_kv_of_another_model_on_the_disk(start, tmp_path):
    for name in "ab":
        with start(name) as rig:
            assert computed(rig) == 50
    with start("b") as rig:
        assert computed(rig) == 2
        assert rig.scheduler.reset_prefix_cache(reset_connector=True)
        finish(rig)
    assert [one.object_count for one in survey(open_folder(tmp_path / "kv"))] == [3]
    for name, tokens in (("a", 2), ("b", 50)):
        with start(name) as rig:
            assert computed(rig) == tokens


def test_only_a_new_request_waits_for_a_slow_read_and_it_sees_the_reset(
    start, tmp_path, monkeypatch
):
    monkeypatch.setattr(epoch_watch, "LATE_S", 60)
    with start() as rig:
        computed(rig)
        running = rig.add("running", [1, 2, 3], outputs=9)
        until(lambda: rig.step() and running.num_output_tokens)
        epoch_file(tmp_path).advance()
        with stalled(tmp_path):
            new = rig.add("new", TOKENS)
            until(lambda: rig.step() and running.is_finished())
            assert not new.num_computed_tokens
        counts = []
        until(lambda: counts.append(rig.step().total_num_scheduled_tokens) or new.is_finished())
        assert sum(counts) == 50


def test_a_stall_costs_the_hits_of_the_disk_and_is_logged_once(start, tmp_path, caplog):
    with start() as rig:
        computed(rig)
    with start() as rig, caplog.at_level(logging.INFO, "umbp"):
        rig.add("first", [1])
        finish(rig)
        with stalled(open_folder(tmp_path / "kv").epoch_path):
            assert [computed(rig), computed(rig, forgets=False)] == [50, 2]
        until(lambda: computed(rig) == 2)
    lines = [one.message for one in caplog.records if one.name == epoch_watch.__name__]
    assert ["does not answer" in one for one in lines] == [True, False]


@pytest.fixture
def watch(tmp_path):
    return EpochWatch(epoch_file(tmp_path), bytes(16), has_own_memory=False)


def test_a_shared_pool_misses_while_the_epoch_is_unknown(watch, tmp_path):
    answer = LookupAnswer(1, (np.array([True]),))
    with stalled(tmp_path, OSError("broken")):
        watch.read_again().result()
        assert watch.screened(answer).present is None
    watch.read_again().result()
    assert watch.screened(answer) is answer


def test_a_reset_behind_a_stall_fails_and_does_not_happen_later(watch, tmp_path, monkeypatch):
    before = watch.current()
    # The last reset really syncs a file, so it keeps the usual time.
    with stalled(tmp_path), monkeypatch.context() as patch:
        patch.setattr(epoch_watch, "_RESET_S", 0.05)
        watch.read_again()
        with pytest.raises(BackendError, match="does not answer"):
            watch.advance()
    watch.read_again().result()
    assert watch.current() == before != watch.advance() == watch.current()


def test_an_idle_engine_reads_nothing(watch, monkeypatch):
    was_read = threading.Event()
    monkeypatch.setattr(SharedEpoch, "peek", lambda _: was_read.set() or 1)
    time.sleep(0.3)
    assert not was_read.is_set()
    watch.current()
    assert was_read.wait(30)


def test_only_a_new_read_replaces_a_file_that_was_deleted_during_a_stall(watch, tmp_path):
    before, path = watch.current(), open_folder(tmp_path / "kv").epoch_path
    with stalled(tmp_path):
        late = watch.read_again()
        until(watch.is_late)
        path.unlink()
    late.result()
    assert not path.exists()
    assert watch.screened(LookupAnswer(1, (np.array([True]),))).present is None
    watch.read_again().result()
    assert before != watch.current() == epoch_file(tmp_path).current()
