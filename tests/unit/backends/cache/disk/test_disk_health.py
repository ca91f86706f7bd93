# SPDX-License-Identifier: Apache-2.0
"""A disk says in which state it is, also while it is idle, and counts only what it can serve."""

import contextlib
import errno
import os
import shutil
import threading
import time
from unittest import mock

import pytest
from disk_rig import BLOCK, DiskRig, prompt
from waiting import PATIENCE_S, until

from umbp.backends.cache.disk import health, space, tier, writer
from umbp.backends.cache.disk.segments import Segment


@pytest.fixture(autouse=True)
def hurry(monkeypatch):
    for module, name in ((writer, "RETRY_S"), (writer, "ROUND_S"), (health, "_LOOK_S")):
        monkeypatch.setattr(module, name, 0.01)
    for name in ("_ERROR_S", "_STALL_S", "_SLOW_S"):
        monkeypatch.setattr(health, name, 0.3)


@pytest.fixture
def rig(tmp_path):
    with DiskRig(tmp_path / "kv") as earlier:
        earlier.write(prompt(0))
    with DiskRig(tmp_path / "kv") as rig:
        assert shown(rig) == ("ok", 16, True)
        yield rig


def shown(rig):
    return rig.state, rig.count("disk_objects"), rig.count("disk_used_bytes") > 0


def failing(name, code):
    return mock.patch(f"os.{name}", side_effect=OSError(code, os.strerror(code)))


@contextlib.contextmanager
def hanging(name):
    call, goes_on = getattr(os, name), threading.Event()

    def hang(*arguments):
        goes_on.wait(PATIENCE_S)
        return call(*arguments)

    with mock.patch(f"os.{name}", hang):
        try:
            yield
        finally:
            goes_on.set()


@pytest.mark.parametrize("is_idle", [True, False], ids=["idle", "storing"])
@pytest.mark.parametrize(
    ("code", "state"),
    [("EROFS", "read_only"), ("EACCES", "read_only"), ("ENOSPC", "full"), ("EIO", "failing")],
)
def test_a_disk_that_refuses_writes_says_why_and_still_serves(rig, code, state, is_idle):
    with failing("pwritev", getattr(errno, code)):
        if not is_idle:
            rig.store(prompt(1))
        until(lambda: shown(rig) == (state, 16, True))
        assert rig.restore(prompt(0)) == 16
    until(lambda: shown(rig) == ("ok", 16 if is_idle else 32, True))


def overfill(rig, first, turnovers):
    for number in range(first, first + 8 * turnovers):
        written = rig.count("bytes_written_to_disk")
        rig.store(prompt(number))
        until(lambda written=written: rig.count("bytes_written_to_disk") >= written + 16 * BLOCK)


def test_a_disk_has_unseen_misses_only_while_it_may_have_evicted_kv_from_before_its_start(
    tmp_path, monkeypatch
):
    def is_blind(rig):
        return rig.count("disk_has_unseen_misses")

    with DiskRig(tmp_path, disk=128) as new:
        overfill(new, 0, 2)
        assert new.count("objects_evicted_from_disk")
        assert not is_blind(new)
    with DiskRig(tmp_path, disk=1024) as roomy:
        assert not is_blind(roomy)
    with DiskRig(tmp_path, disk=128) as full:
        overfill(full, 100, 3)
        assert is_blind(full)
        with monkeypatch.context() as later:
            later.setattr(health, "_DAY_S", 0)
            assert not is_blind(full)
        overfill(full, 200, 2)
        assert not is_blind(full)


def test_a_disk_that_refuses_reads_counts_nothing(rig):
    with failing("preadv", errno.EIO):
        until(lambda: shown(rig) == ("failing", 0, False))
    until(lambda: shown(rig) == ("ok", 16, True))


def test_it_also_counts_nothing_while_the_probe_tries_again(rig):
    counts = []

    def fail(*_):
        counts.append(rig.count("disk_objects"))
        raise OSError(errno.EIO, os.strerror(errno.EIO))

    with mock.patch("os.preadv", fail):
        until(lambda: len(counts) >= 3)
    assert counts[:3] == [16, 0, 0]


def test_an_index_that_cannot_be_read_keeps_the_disk_failing(tmp_path, monkeypatch):
    monkeypatch.setattr(health, "_ERROR_S", 0)
    with DiskRig(tmp_path) as rig:
        rig.write(prompt(0))
    (index,) = tmp_path.rglob("1.index")
    index.unlink()
    index.mkdir()
    with DiskRig(tmp_path) as rig:
        until(lambda: rig.state == "failing")
        index.rmdir()
        until(lambda: rig.state == "ok")


def test_a_disk_is_full_for_as_long_as_it_has_a_lower_capacity(rig, monkeypatch):
    monkeypatch.setattr(health, "_ERROR_S", 0)
    monkeypatch.setattr(space, "_FULL_AFTER_S", 0)
    with failing("pwritev", errno.ENOSPC):
        rig.store(prompt(1, 1))
        until(lambda: rig.state == "full")
    rig.write(prompt(1, 1))
    assert rig.state == "full"
    monkeypatch.setattr(space, "_FULL_FOR_S", 0)
    until(lambda: rig.state == "ok")


@pytest.mark.parametrize("call", ["preadv", "pwritev", "fstat"])
def test_a_stall_and_its_end_are_logged_once(rig, tmp_path, monkeypatch, caplog, call):
    monkeypatch.setattr(tier, "LATE_S", 0.1)
    monkeypatch.setattr(health, "_STALL_S", PATIENCE_S)
    for _ in range(2):
        with hanging(call):
            until(lambda: rig.tier.is_late and shown(rig) == ("stalled", 0, False))
        until(lambda: not rig.tier.is_late)
    monkeypatch.setattr(tier, "LATE_S", PATIENCE_S)
    monkeypatch.setattr(health, "_STALL_S", 0)
    begin, end = f"has stalled: {tmp_path}", f"answers again: {tmp_path}"
    until(lambda: shown(rig) == ("ok", 16, True) and end in caplog.text)
    assert (caplog.text.count(begin), caplog.text.count(end)) == (1, 1)
    assert rig.restore(prompt(0)) == 16


def test_a_deleted_disk_is_off(rig, tmp_path):
    shutil.rmtree(tmp_path / "kv", ignore_errors=True)
    until(lambda: shown(rig) == ("off", 0, False))


def test_deleted_files_do_not_count(rig, tmp_path):
    for file in tmp_path.rglob("*.data"):
        file.unlink()
    until(lambda: shown(rig) == ("ok", 0, False) and rig.count("objects_damaged") == 16)
    rig.write(prompt(0))


def test_a_deleted_file_counts_as_long_as_lookups_find_it(rig, tmp_path, monkeypatch):
    data_bytes, seen = Segment.data_bytes, []

    def look(segment):
        seen.append((rig.count("disk_objects"), rig.hit(prompt(0))))
        return data_bytes(segment)

    monkeypatch.setattr(Segment, "data_bytes", look)
    for file in tmp_path.rglob("*.data"):
        file.unlink()
    until(lambda: (0, 0) in seen)
    assert all(count == hits for count, hits in seen)


def test_a_disk_of_another_engine_is_held(rig, tmp_path):
    with DiskRig(tmp_path / "kv", instance="second") as second:
        assert shown(second) == ("held", 0, False)
        rig.pool.close(PATIENCE_S)
        until(lambda: shown(second) == ("ok", 16, True))


def test_a_disk_that_falls_behind_is_slow(tmp_path):
    with DiskRig(tmp_path, host=32, options={"disk_write_bytes_per_s": 20 * BLOCK}) as rig:
        numbers = iter(range(10_000))
        until(lambda: rig.store(prompt(next(numbers), 4)) or rig.state == "slow")
        until(lambda: rig.state == "ok")


def stays_ok_while_host_memory_turns_over(rig):
    skipped = rig.count("objects_not_written")
    for number in range(100, 104):
        rig.write(prompt(number))
        time.sleep(5 * health._LOOK_S)
        assert rig.state == "ok"
    assert rig.count("objects_not_written") > skipped


def test_a_damaged_disk_counts_its_losses_and_is_not_slow(tmp_path):
    with DiskRig(tmp_path, host=32) as rig:
        for number in range(4):
            rig.write(prompt(number))
        for file in tmp_path.rglob("*.data"):
            with file.open("r+b") as opened:
                opened.write(os.urandom(file.stat().st_size))
        assert rig.restore(prompt(0)) == 0
        until(lambda: rig.count("objects_damaged") == 64)
        stays_ok_while_host_memory_turns_over(rig)
        assert rig.count("objects_evicted_from_disk") == 0


def test_a_disk_that_is_smaller_than_its_pool_is_not_slow(tmp_path):
    with DiskRig(tmp_path, disk=24, host=48) as rig:
        stays_ok_while_host_memory_turns_over(rig)
        assert rig.count("objects_damaged") == 0


def test_a_full_disk_counts_its_evictions_also_of_an_earlier_engines_objects(tmp_path):
    held = 0
    for numbers in (range(6), range(6, 8)):
        with DiskRig(tmp_path, disk=64) as rig:
            assert rig.count("objects_evicted_from_disk") == 0
            for number in numbers:
                rig.write(prompt(number))
            total, held = held + 16 * len(numbers), rig.count("disk_objects")
            assert rig.count("objects_evicted_from_disk") == total - held > 0
            assert rig.count("disk_capacity_bytes") == 64 * BLOCK
