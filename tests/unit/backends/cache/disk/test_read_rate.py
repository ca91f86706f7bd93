# SPDX-License-Identifier: Apache-2.0
"""A disk's rate, from its reads."""

import contextlib
import os
import time
from functools import partial

import managers
import pytest
from disk_rig import BLOCK, DiskRig, prompt
from waiting import until

from umbp.backends.base import DISK_READ_RATE, TransferJob
from umbp.backends.cache.disk.read_rate import STALE_S, ReadRate

MB = 1 << 20


class Disk:
    def __init__(self):
        self.now_s = 0.0
        self.rate = ReadRate(lambda: self.now_s)

    def read(self, size, seconds, readers=1):
        """The readers begin together, and end together."""
        with contextlib.ExitStack() as reads:
            for _ in range(readers):
                reads.enter_context(self.rate.reading(size))
            self.now_s += seconds
        return self.rate.bytes_per_s / MB


def test_reads_that_overlap_count_their_time_once():
    assert Disk().read(8 * MB, 1.0, readers=4) == pytest.approx(32)


def test_the_short_pieces_of_a_long_load_show_the_rate():
    disk = Disk()
    for _ in range(4):
        disk.now_s += 0.005
        rate = disk.read(MB, 0.04)
    assert rate == pytest.approx(25)


def test_small_reads_say_nothing_against_a_fast_disk():
    disk = Disk()
    assert disk.read(2 * MB, 0.03) == 0
    disk.now_s += 1
    disk.read(1000 * MB, 0.2)
    for _ in range(1000):
        disk.now_s += STALE_S + 1
        assert disk.read(2 * MB, 0.03) == pytest.approx(5000)


@pytest.mark.parametrize(("before", "after"), [(100, 5000), (5000, 100)])
def test_the_rate_follows_a_disk_that_has_changed(before, after):
    disk = Disk()
    disk.read(10 * before * MB, 10)
    assert disk.read(after * MB // 2, 0.5) == pytest.approx(after)


@pytest.mark.parametrize(
    ("size", "seconds", "least"), [(500 * MB, 0.1, 4000), (MB // 2, 0.001, 20)]
)
def test_one_sample_outweighs_an_old_rate(size, seconds, least):
    disk = Disk()
    disk.read(10 * MB, 10)
    disk.now_s += STALE_S + 1
    assert disk.read(size, seconds) > least


def test_a_read_that_fails_gives_no_rate():
    disk = Disk()
    with pytest.raises(OSError, match="gone"), disk.rate.reading(8 * MB):  # noqa: PT012
        disk.now_s += 1
        raise OSError("gone")
    assert (disk.rate.bytes_per_s, disk.rate.begun_s) == (0, ())


def forget_in_memory(rig, keys):
    managers.evict(rig.pool._manager.host, keys)


def test_a_lookup_alone_shows_that_a_disk_is_fast_again(tmp_path, monkeypatch):
    monkeypatch.setattr("umbp.backends.cache.disk.read_rate.STALE_S", 0.0)
    read, keys = os.preadv, prompt(0, 64)
    with DiskRig(tmp_path) as rig:
        rig.write(keys, step=64)
        forget_in_memory(rig, keys)
        with monkeypatch.context() as slow:
            slow.setattr(os, "preadv", lambda *arguments: time.sleep(0.5) or read(*arguments))
            assert rig.restore(keys[:1]) == 1
        slow_rate = rig.count(DISK_READ_RATE)
        assert 0 < slow_rate <= 2 * BLOCK
        assert list(rig.pool.only_on_disk(keys[:2])) == [False, True]
        until(lambda: rig.pool.only_on_disk(keys) and rig.count(DISK_READ_RATE) > 10 * slow_rate)
        assert sum(rig.pool.only_on_disk(keys)) == 63


def test_blocks_that_were_computed_again_return_to_host_memory(tmp_path, monkeypatch):
    keys = prompt(0)
    with DiskRig(tmp_path) as rig:
        rig.write(keys)
        written = rig.count("bytes_written_to_disk")
        forget_in_memory(rig, keys)
        rig.store(keys)
        assert all(rig.pool.only_on_disk(keys))
        monkeypatch.setattr("disk_rig.TransferJob", partial(TransferJob, stays_in_memory=True))
        rig.store(keys)
        assert rig.pool.tiers_of(keys) == b"\1" * len(keys)
        assert rig.restore(keys) == len(keys)
        assert rig.count("bytes_read_from_disk") == 0
    assert rig.tier.counts()["bytes_written_to_disk"] == written


def test_a_disk_is_measured_again_after_one_read_has_stalled(tmp_path, monkeypatch):
    read, keys = os.preadv, prompt(0, 192)
    with DiskRig(tmp_path) as rig:
        rig.write(keys, step=64)
        forget_in_memory(rig, keys)
        assert rig.restore(keys[:128]) == 128
        with monkeypatch.context() as slow:
            slow.setattr(os, "preadv", lambda *arguments: time.sleep(1) or read(*arguments))
            with rig.tier._rate.reading(0):  # The sample must not come before the load.
                assert all(rig.pool.only_on_disk(keys[128:]))
                assert rig.restore(keys[:129]) == 129
        until(lambda: rig.count(DISK_READ_RATE) > 10 * BLOCK)
