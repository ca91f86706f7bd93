# SPDX-License-Identifier: Apache-2.0
"""A worker's disk follows the epoch of vLLM's scheduler, on whichever host that runs."""

import contextlib
import functools
import shutil

import pytest
from disk_rig import used_bytes
from scheduler_rig import Engine, Rig
from waiting import until

from umbp.backends.base import WorkerSite
from umbp.backends.cache.disk.folder import open_folder
from umbp.backends.cache.disk.survey import survey
from umbp.backends.memory import DiskPool, MemoryBackend, MemoryOptions, MemoryPool
from umbp.backends.shared_epoch import SharedEpoch
from umbp.cli.main import main
from umbp.connector.metadata import ModelChange, StepMetadata, WorkerMetadata
from umbp.connector.worker.side import WorkerSide


@pytest.fixture
def start(rig_folder, tmp_path, monkeypatch):
    """Starts an engine whose worker is on the host "worker". Each host has a folder."""

    def disk_of(host):
        return {"disk_path": str(tmp_path / host), "disk_capacity_bytes": 1 << 24}

    def start(scheduler_host, dp_index=0, kind=DiskPool):
        options = MemoryOptions(capacity_bytes=1 << 20, **disk_of("worker"))
        site = WorkerSite(0, 1, "cpu", None, "test", 60_000, dp_index=dp_index)
        side = functools.partial(WorkerSide, shared_epoch=MemoryBackend.open_epoch(options))
        monkeypatch.setattr("scheduler_rig.HeldPool", lambda: kind(options, site))
        monkeypatch.setattr("scheduler_rig.WorkerSide", side)
        return contextlib.closing(Rig(Engine(rig_folder, options=disk_of(scheduler_host))))

    return start


def finish(rig):
    until(lambda: not (rig.scheduler.has_requests() and rig.step()))
    rig.check_at_rest()


def restored(rig):
    """Serves the one prompt of these tests, which has three blocks."""
    before = rig.side.counters()["tokens_restored"]
    rig.forget_local()
    rig.add(str(len(rig.requests)), range(100, 150))
    finish(rig)
    return rig.side.counters()["tokens_restored"] - before


def reset(rig):
    assert rig.scheduler.reset_prefix_cache(reset_connector=True)
    finish(rig)


def listed(path, dp_index=0):
    return sum(one.object_count for one in survey(open_folder(path / "worker"), dp_index))


@pytest.mark.parametrize("host", ["worker", "head"])
def test_kv_survives_restarts_until_a_reset_frees_it(start, tmp_path, host):
    with start(host) as rig:
        assert [restored(rig), restored(rig)] == [0, 48]
    assert listed(tmp_path) == 3
    with start(host) as rig:
        assert restored(rig) == 48
        reset(rig)
    assert used_bytes(tmp_path) == 0
    assert len(open_folder(tmp_path / "worker").marked_epochs()) == (host == "head")
    with start(host) as rig:
        assert [restored(rig), restored(rig)] == [0, 48]


@pytest.mark.slow
@pytest.mark.parametrize("hosts", [("a", "b"), ("worker", "b"), ("a", "worker")], ids=str)
def test_a_scheduler_that_comes_back_finds_its_kv_unless_another_has_reset(start, hosts):
    for host, tokens in zip([*hosts, hosts[0]], (0, 0, 48), strict=True):
        with start(host) as rig:
            assert restored(rig) == tokens
    with start(hosts[1]) as rig:
        reset(rig)
    with start(hosts[0]) as rig:
        assert restored(rig) == 0


@pytest.mark.parametrize("hosts", [("a", "worker"), ("worker", "a")], ids=str)
def test_a_reset_exempts_an_engine_whose_scheduler_is_on_another_host(start, tmp_path, hosts):
    with start(hosts[0]) as rig, start(hosts[1], dp_index=1) as other:
        assert restored(rig) == restored(other) == 0
        reset(other)
        assert restored(rig) == 48
    assert [listed(tmp_path, index) for index in range(2)] == [3, 0]


def test_a_scheduler_whose_volume_is_away_for_a_while_costs_no_kv(start, tmp_path):
    with start("head") as rig:
        restored(rig)
    with start("head") as rig:
        assert restored(rig) == 48
        saved = (path := open_folder(tmp_path / "head").epoch_path).read_bytes()
        path.unlink()
        path.parent.rename(tmp_path / "away")
        assert restored(rig) == 0
        (tmp_path / "away").rename(path.parent)
        path.write_bytes(saved)
        restored(rig)
        assert rig.side.counters()["tokens_restored"] == 96


def test_a_change_of_the_model_leaves_the_kv_for_the_next_engine(start):
    with start("head") as rig:
        restored(rig)
    with start("head") as rig:
        assert restored(rig) == 48
        rig.worker.take_metadata(StepMetadata(7, model_version=1))
        until(lambda: not rig.pool.stats().object_count)
    with start("head") as rig:
        assert restored(rig) == 48


def test_a_pool_without_enter_epoch_loads_on_another_host(start, monkeypatch):
    monkeypatch.setattr("umbp.connector.kv.topology.Topology.host_count", 2)
    with start("head", kind=MemoryPool) as rig:
        assert [restored(rig), restored(rig)] == [0, 48]


def test_the_weights_are_checked_at_the_first_request_after_a_reset(start):
    with start("head") as rig:
        reset(rig)
        rig.add("next", [1])
        assert rig.step().kv_connector_metadata.was_reset


def test_a_deleted_folder_counts_as_a_reset_and_host_memory_then_goes_on(start, tmp_path):
    """The folder may have had the reset of another engine, which an idle engine has not read."""
    with start("worker") as rig:
        assert [restored(rig), restored(rig)] == [0, 48]
        while (tmp_path / "worker").exists():
            shutil.rmtree(tmp_path / "worker", ignore_errors=True)
        assert [restored(rig), restored(rig)] == [0, 48]


def test_the_command_reaches_an_engine_only_on_the_host_of_its_scheduler(start, tmp_path, capsys):
    with start("head") as rig:
        restored(rig)
        until(lambda: listed(tmp_path) == 3)
        assert main(["reset", str(tmp_path / "worker")]) == 1
        assert "scheduler is on another host" in capsys.readouterr().out
        assert restored(rig) == 48
        assert main(["reset", str(tmp_path / "head")]) == 0
        assert [restored(rig), restored(rig)] == [0, 48]
    assert main(["reset", str(tmp_path / "worker")]) == 0
    with start("head") as rig:
        assert restored(rig) == 0


def test_the_command_also_reaches_an_engine_whose_weights_have_changed(start, tmp_path):
    with start("worker") as rig:
        rig.side.take_worker_metadata(WorkerMetadata([], changes=(ModelChange(1, False, "new"),)))
        rig.worker.follows_shared_epoch = False
        assert [restored(rig), restored(rig)] == [0, 48]
        other = SharedEpoch(open_folder(tmp_path / "worker").epoch_path)
        other.narrow_to(rig.side._shared_epoch._file._namespace)
        other.advance()
        assert restored(rig) == 48
        for _ in range(2):
            assert main(["reset", str(tmp_path / "worker")]) == 0
            assert [restored(rig), restored(rig)] == [0, 48]
