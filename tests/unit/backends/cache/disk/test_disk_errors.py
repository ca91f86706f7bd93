# SPDX-License-Identifier: Apache-2.0
"""An error that is no damage costs nothing that is on disk."""

import contextlib
import errno
import os
import resource
from unittest import mock

import pytest
from disk_rig import DiskRig, prompt, snapshot
from waiting import until

from umbp.backends.cache.disk import space
from umbp.backends.cache.disk.retries import Backoff
from umbp.backends.memory import MemoryBackend

PROMPTS = [prompt(number) for number in range(8)]


@pytest.fixture
def path(tmp_path):
    with DiskRig(tmp_path / "kv") as rig:
        for keys in PROMPTS:
            rig.write(keys, step=16)
    return tmp_path / "kv"


@pytest.fixture
def retries():
    with mock.patch.object(Backoff, "fail", autospec=True, side_effect=Backoff.fail) as fail:
        yield fail


def require_whole(rig, prompts=PROMPTS):
    until(lambda: all(all(rig.tier.contains(keys)) for keys in prompts))
    assert list(map(rig.restore, prompts)) == list(map(len, prompts))


@contextlib.contextmanager
def no_descriptors(_):
    limits = resource.getrlimit(resource.RLIMIT_NOFILE)
    resource.setrlimit(resource.RLIMIT_NOFILE, (3, limits[1]))
    try:
        yield
    finally:
        resource.setrlimit(resource.RLIMIT_NOFILE, limits)


@contextlib.contextmanager
def volume_away(path):
    away = path.rename(path.with_name("away"))
    yield
    away.rename(path)


def failing_reads(_):
    return mock.patch("os.preadv", side_effect=OSError(errno.EIO, os.strerror(errno.EIO)))


def short_reads(_):
    return mock.patch("os.preadv", return_value=512)


@pytest.mark.parametrize("outage", [no_descriptors, volume_away, failing_reads, short_reads])
def test_a_load_during_an_outage_changes_no_file_and_logs_one_line(path, caplog, retries, outage):
    def data():
        return {file: state for file, state in snapshot(path).items() if file.suffix == ".data"}

    with DiskRig(path) as rig:
        before = data()
        assert rig.restore(PROMPTS[1]) == 16
        with outage(path):
            assert rig.restore(PROMPTS[0]) == 0
            until(lambda: retries.call_count > 5)
        require_whole(rig)
    assert data() == before
    assert caplog.text.count("the disk has failed") == 1


def test_an_epoch_that_seems_to_end_while_the_volume_is_away_keeps_its_objects(path, retries):
    with DiskRig(path) as rig, contextlib.closing(MemoryBackend.open_epoch(rig.options)) as epochs:
        epoch = epochs.current()
        rig.write(prompt(0, epoch=epoch))
        with volume_away(path):
            rig.pool.drop_epoch(epoch)
            until(lambda: retries.called)
        rig.write(prompt(9))
        require_whole(rig, [prompt(0, epoch=epoch)])


def test_objects_that_stay_unreadable_are_stored_again_and_stop_no_write(path):
    with DiskRig(path) as rig, failing_reads(path):
        assert rig.restore(PROMPTS[0]) == 0
        rig.store(PROMPTS[0])
        assert rig.restore(PROMPTS[0]) == 16
        rig.write(prompt(9))


def test_an_index_that_cannot_be_read_hides_only_its_own_objects_until_it_can(path):
    (index,) = path.rglob("1.index")
    away = index.rename(path / "away")
    index.mkdir()
    with DiskRig(path) as rig:
        assert list(map(rig.restore, PROMPTS)) == [0] * 4 + [16] * 4
        rig.write(PROMPTS[0])
        with mock.patch("os.listdir", side_effect=OSError):  # Or it is missing for a moment.
            index.rmdir()
            away.rename(index)
        require_whole(rig)
        until(lambda: rig.count("disk_objects") == 8 * 16)


def test_a_file_that_takes_no_writes_keeps_its_objects_and_stops_no_write(path):
    with DiskRig(path) as rig:
        rig.write(prompt(8))
        next(path.rglob("3.index")).unlink()
        rig.write(prompt(9))
        require_whole(rig, [prompt(8), prompt(9)])


def test_evictions_that_do_not_help_a_full_volume_stop(path, monkeypatch, retries):
    monkeypatch.setattr(space, "_FULL_AFTER_S", 0)
    monkeypatch.setattr("umbp.backends.cache.disk.writer.RETRY_S", 0.001)
    with DiskRig(path) as rig, mock.patch("os.pwritev", side_effect=OSError(errno.ENOSPC, "")):
        rig.store(prompt(9, 1))
        until(lambda: retries.call_count > 150)
        assert 7 * 16 <= rig.count("disk_objects") < 8 * 16
