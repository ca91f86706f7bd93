# SPDX-License-Identifier: Apache-2.0
"""Unless its rate is set, a disk writes at most three times its volume in any 24 hours."""

import contextlib
import errno
import os
import struct
import zlib
from time import CLOCK_BOOTTIME
from types import SimpleNamespace

import pytest
from disk_rig import BLOCK, DiskRig, prompt
from disk_volumes import SmallVolume
from waiting import until

from umbp.backends.base import DISK_RELIABLE_BYTES
from umbp.backends.cache.disk import budget, writer
from umbp.backends.cache.disk.folder import DiskFolder
from umbp.utils.private_files import open_locked

VOLUME, HOUR_S = 128 * BLOCK, 3600
BUDGET = 3 * VOLUME


@pytest.fixture(autouse=True)
def volume(tmp_path, monkeypatch):
    monkeypatch.setattr(writer, "ROUND_S", 0.01)
    monkeypatch.setattr(budget, "_LOOK_S", 0)
    return SmallVolume(tmp_path, VOLUME, monkeypatch)


class Clocks:
    def __init__(self):
        self.wall_s, self.up_s = 1.8e9, 50.0 * HOUR_S

    def wait(self, hours):
        self.wall_s += hours * HOUR_S
        self.up_s += hours * HOUR_S


@pytest.fixture
def clocks(monkeypatch):
    now = Clocks()
    faked = SimpleNamespace(time=lambda: now.wall_s, monotonic=lambda: now.up_s)
    monkeypatch.setattr(budget, "time", faked)
    monkeypatch.setattr(budget, "open_locked", lambda path, _: open_locked(path))
    return now


class Pool:
    """A process that writes through a budget. It never closes, as if it were killed."""

    def __init__(self, path):
        self._store = SimpleNamespace(written_bytes=0)
        self._budget = budget.Budget(DiskFolder(path), self._store, is_on=True)

    def write(self, most=10.0, **closing):
        """Writes up to this share of the budget at once, and returns the share that it could."""
        before = self._store.written_bytes
        while self._store.written_bytes - before + BLOCK <= most * BUDGET and self._budget.allows(
            BLOCK, **closing
        ):
            self._store.written_bytes += BLOCK
        return round((self._store.written_bytes - before) / BUDGET, 2)


def test_a_burst_gets_the_whole_budget_and_a_shutdown_the_rest(tmp_path, clocks):
    pool = Pool(tmp_path)
    assert [pool.write(), pool.write(), pool.write(is_closing=True)] == [0.98, 0, 0.02]
    assert Pool(tmp_path).write(is_closing=True) == 0


@pytest.mark.parametrize("restarts", [False, True])
def test_writes_count_for_a_day(tmp_path, clocks, restarts):
    pool, shares = Pool(tmp_path), []
    for hours, most in ((0, 0.25), (12, 9), (11.9, 9), (0.5, 9), (11.5, 9), (0.5, 9), (99, 9)):
        clocks.wait(hours)
        shares.append((Pool(tmp_path) if restarts else pool).write(most))
    assert shares == [0.25, 0.73, 0, 0.25, 0, 0.73, 0.98]


@pytest.mark.parametrize("days", [-400, 2, 400])
def test_a_clock_that_jumps_neither_renews_nor_blocks_the_budget(tmp_path, clocks, days):
    pool = Pool(tmp_path)
    pool.write()
    clocks.wall_s += days * 24 * HOUR_S
    assert (pool.write(), Pool(tmp_path).write()) == (0, 0)
    clocks.wait(24.5)
    assert pool.write() == 0.98


@pytest.mark.parametrize("up_hours", [0.1, 51])
@pytest.mark.parametrize(("hours", "share"), [(-9000, 0), (23, 0), (24.5, 0.98), (64, 0.98)])
def test_the_budget_ages_while_the_host_is_off(tmp_path, clocks, up_hours, hours, share):
    Pool(tmp_path).write()
    clocks.wall_s, clocks.up_s = clocks.wall_s + hours * HOUR_S, up_hours * HOUR_S
    assert [(pool := Pool(tmp_path)).write(), Pool(tmp_path).write()] == [share, 0]
    clocks.wait(24.5)
    assert pool.write() == 0.98


def test_the_budget_ages_while_the_host_is_suspended(tmp_path, clocks, monkeypatch):
    monkeypatch.setattr(budget, "clock_gettime", lambda _: 0)
    (pool := Pool(tmp_path)).write()
    monkeypatch.setattr(budget, "clock_gettime", lambda one: 25 * HOUR_S * (one == CLOCK_BOOTTIME))
    assert pool.write() == 0.98


def test_a_pool_is_not_blocked_by_a_later_one_that_has_trusted_a_jump(tmp_path, clocks):
    (pool := Pool(tmp_path)).write()
    clocks.wall_s += 400 * 24 * HOUR_S
    assert [Pool(tmp_path).write(), pool.write()] == [0.98, 0]
    clocks.wait(24.5)
    assert pool.write() == 0.98


def test_a_ledger_of_0_15_still_counts(tmp_path, clocks):
    body = struct.pack("<3d97Q", 7200.0, clocks.wall_s, clocks.up_s, 0, BUDGET // 2, *[0] * 95)
    (tmp_path / "written").write_bytes(body + zlib.crc32(body).to_bytes(4, "little"))
    assert Pool(tmp_path).write() == 0.48


def test_a_host_that_has_run_for_longer_renews_nothing(tmp_path, clocks):
    Pool(tmp_path).write()
    clocks.up_s *= 100
    assert Pool(tmp_path).write() == 0


def test_a_ledger_that_cannot_be_used_for_a_while_loses_no_bytes(tmp_path, clocks, monkeypatch):
    def refuse(*_):
        raise OSError(errno.ENOSPC, "full")

    pool = Pool(tmp_path)
    assert pool.write(0.25) == 0.25
    with monkeypatch.context() as full:
        full.setattr(budget, "write_whole", refuse)
        assert pool.write(0.25) == 0.25
    paused = open_locked(tmp_path / "written")
    assert pool.write(0.125) == pytest.approx(0.125, abs=0.01)
    os.close(paused)
    assert pool.write(0.125) == pytest.approx(0.125, abs=0.01)
    assert Pool(tmp_path).write() == 0.23


@pytest.mark.parametrize("content", [b"", b"\xff" * 804, b"\xff" * 5000])
def test_a_damaged_ledger_is_replaced(tmp_path, clocks, content):
    (tmp_path / "written").write_bytes(content)
    assert [Pool(tmp_path).write(), Pool(tmp_path).write()] == [0.98, 0]


def flood(rigs, first=0):
    """Stores five times the volume's size, and returns what the disks have written by then."""
    for number in range(first, first + 5 * VOLUME // BLOCK // 8 // len(rigs)):
        for rank, rig in enumerate(rigs):
            rig.store(prompt(number, 8, rank=rank))
        for own in (rig.tier._writer for rig in rigs):
            until(lambda own=own: own.budget.is_spent or not own.backlog.has_work)
    return sum(rig.count("bytes_written_to_disk") for rig in rigs)


@pytest.mark.parametrize("count", [1, 2])
def test_all_ranks_and_restarts_share_the_budget(tmp_path, caplog, count):
    written = []
    for life in range(3):
        with contextlib.ExitStack() as stack:
            rigs = [
                stack.enter_context(DiskRig(tmp_path, 64, 32, rank=rank, rank_count=count))
                for rank in range(count)
            ]
            flood(rigs, 100 * life)
            for rig in rigs:
                assert (rig.state, rig.count(DISK_RELIABLE_BYTES)) == ("budget_spent", 0)
        assert not any(rig.tier._writing.is_alive() for rig in rigs)
        written.append(sum(rig.tier._writer.written_bytes for rig in rigs))
    assert 0.95 * BUDGET < written[0] <= sum(written) <= BUDGET
    assert caplog.text.count("set option disk_write_bytes_per_s") == 3 * count


def test_a_spent_disk_still_restores_and_writes_again_a_day_later(tmp_path, clocks):
    with DiskRig(tmp_path, 64, 32) as rig:
        flood([rig])
        assert sum(rig.restore(prompt(number, 8)) for number in range(60)) >= 48
        clocks.wait(24.5)
        until(lambda: rig.state != "budget_spent")
        rig.write(prompt(999, 8))


def test_a_rate_lifts_a_spent_budget(tmp_path):
    with DiskRig(tmp_path, 64, 32) as rig:
        flood([rig])
    with DiskRig(tmp_path, 64, 32, options={"disk_write_bytes_per_s": 1 << 30}) as rig:
        assert flood([rig], 100) > BUDGET
