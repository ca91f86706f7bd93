# SPDX-License-Identifier: Apache-2.0
"""vLLM's scheduler with a disk whose volume is slow, stalls, or has neighbours."""

import contextlib
import functools
import logging
import os
import threading
import time
from unittest import mock

import numpy as np
import pytest
from scheduler_rig import Engine, Rig
from volumes import stalled
from waiting import until

from umbp.backends.base import LookupAnswer, WorkerSite
from umbp.backends.cache.disk.folder import open_folder
from umbp.backends.cache.disk.survey import survey
from umbp.backends.epoch_followers import FollowerLock
from umbp.backends.memory import DiskPool, MemoryOptions
from umbp.backends.shared_epoch import SharedEpoch
from umbp.cli.main import main
from umbp.connector.identity import epoch_follower, epoch_watch
from umbp.connector.identity.epoch_watch import EpochWatch
from umbp.connector.vllm_compat import scheduler
from umbp.connector.worker.side import WorkerSide
from umbp.errors import BackendError
from umbp.stored import reset as command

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


@contextlib.contextmanager
def slow_reads(rig, delay_s):
    """Delays each read of the epoch file by this engine's scheduler. None: they hang."""
    watch, is_over = rig.side._shared_epoch, threading.Event()

    def peek(plain=watch._file.peek):
        epoch = plain()
        is_over.wait(delay_s)
        return epoch

    with mock.patch.object(watch._file, "peek", peek):
        until(watch.is_late)
        try:
            yield
        finally:
            is_over.set()


@pytest.fixture
def impatient(monkeypatch):
    monkeypatch.setattr(epoch_watch, "LATE_S", 0.05)
    monkeypatch.setattr(epoch_follower, "_POLL_S", 0.01)


@pytest.fixture(params=["command", "program"])
def reset(request, impatient, start, tmp_path, monkeypatch):
    """Resets from outside an engine that runs, and returns whether that has reported success."""
    with contextlib.ExitStack() as stack:

        def run(patience_s=30):
            monkeypatch.setattr(command, "_ENGINES_S", patience_s)
            monkeypatch.setattr(epoch_watch, "_RESET_S", patience_s)
            if request.param == "command":
                return main(["reset", str(tmp_path / "kv")]) == 0
            return stack.enter_context(start()).scheduler.reset_prefix_cache(reset_connector=True)

        yield run


def test_a_reset_waits_for_an_engine_whose_volume_is_slow(start, reset):
    with start() as rig:
        computed(rig)
        with slow_reads(rig, 0.25):
            assert [computed(rig, forgets=False), computed(rig)] == [2, 2]
            assert reset()
            assert [computed(rig, forgets=False), computed(rig)] == [50, 2]


def test_a_reset_fails_while_an_engine_cannot_see_it(start, reset, capsys, caplog):
    with start() as rig:
        computed(rig)
        with slow_reads(rig, None):
            assert [reset(0.3), reset(0.3)] == [False, False]
            said = capsys.readouterr().out + caplog.text
            assert f"process id {os.getpid()} did not confirm" in said
            assert "reached" not in said
            assert computed(rig, forgets=False) == 2
        assert reset()
        assert computed(rig, forgets=False) == 50


def test_a_reset_waits_neither_for_another_model_nor_for_an_engine_that_has_ended(impatient, start):
    with start("a"):
        pass
    with start("b") as other, slow_reads(other, None), start("a") as rig:
        assert rig.scheduler.reset_prefix_cache(reset_connector=True)


@pytest.mark.parametrize("cause", ["no locks", "lease"])
def test_an_engine_that_no_reset_waits_for_misses_only_while_its_volume_hangs(
    impatient, start, monkeypatch, cause
):
    if cause == "no locks":
        monkeypatch.setattr(FollowerLock, "move_to", mock.Mock(side_effect=OSError))
    else:
        monkeypatch.setattr(epoch_follower, "is_local", lambda _: False)
        monkeypatch.setattr(epoch_follower, "_LEASE_S", 0)
    with start() as rig:
        computed(rig)
        with slow_reads(rig, None):
            assert [computed(rig, forgets=False), computed(rig, forgets=False)] == [50, 50]
        until(lambda: computed(rig, forgets=False) == 2)


def test_the_command_admits_that_a_foreign_scheduler_keeps_its_cache(start, tmp_path, capsys):
    with mock.patch.object(scheduler, "calling_object", return_value=None), start() as rig:
        computed(rig)
        assert main(["reset", str(tmp_path / "kv")]) == 1
        said = capsys.readouterr().out
        assert ("--scheduler-cls" in said, "reached" in said) == (True, False)
    with start():
        assert main(["reset", str(tmp_path / "kv")]) == 0
        assert f"reached process {os.getpid()}" in capsys.readouterr().out


def test_an_idle_engine_lets_its_folder_be_deleted(impatient, tmp_path, monkeypatch):
    monkeypatch.setattr(epoch_follower, "_RENEW_S", 0)
    watch = EpochWatch(file := epoch_file(tmp_path), bytes(16), has_own_memory=True)
    watch.follow(keeps_kv=False)
    with contextlib.closing(watch):
        for name in ("epoch.followers", "epoch"):
            file.path.with_name(name).unlink()
            time.sleep(0.1)
            assert not file.path.with_name(name).exists()
        assert not watch._follower.is_awaited()
        watch.read_again()
        until(watch._follower.is_awaited)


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


def test_an_idle_worker_reads_nothing(watch, monkeypatch):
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
