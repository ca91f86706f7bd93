# SPDX-License-Identifier: Apache-2.0
"""A pool that several engines use has more reads and writes under way, if its disk is fast."""

import errno
import os
import random
import threading
import time
from concurrent.futures import ThreadPoolExecutor

import pytest
from disk_rig import BLOCK, DiskRig, prompt, used_bytes
from waiting import PATIENCE_S, until

from umbp.backends.base import Prefix, PrefixUse
from umbp.backends.cache.base import Chain
from umbp.backends.cache.disk.depth import QueueDepth
from umbp.backends.cache.disk.read_rate import ReadRate
from umbp.backends.memory import MemoryBackend

MIB = 1 << 20
pytestmark = pytest.mark.usefixtures("no_probe")


class Held:
    """Makes each call of a function of ``os`` wait for ``release``, and notes its file."""

    def __init__(self, monkeypatch, name):
        self.files, self._may_end, call = [], threading.Event(), getattr(os, name)

        def held(file, *others):
            self.files.append(os.fstat(file).st_ino)
            assert self._may_end.wait(PATIENCE_S)
            return call(file, *others)

        monkeypatch.setattr(os, name, held)

    def settle_at(self, count):
        until(lambda: len(self.files) >= count)
        time.sleep(0.1)  # Gives a call that should not begin its chance.
        return len(self.files)

    def release(self):
        self._may_end.set()


def open_rig(path, engines, **others):
    rig = DiskRig(path, **{"disk": 1 << 16} | others)
    rig.tier.note_engines(engines)
    return rig


@pytest.mark.parametrize(("engines", "calls"), [(1, 4), (3, 12)])
def test_each_engine_adds_four_reads(tmp_path, monkeypatch, engines, calls):
    prompts = [prompt(number, 2) for number in range(16)]
    with DiskRig(tmp_path) as rig:
        for keys in prompts:
            rig.write(keys)
    with open_rig(tmp_path, engines) as rig, ThreadPoolExecutor(16) as ranks:
        reads, promote = Held(monkeypatch, "preadv"), rig.pool._manager.promote
        loads = [ranks.submit(promote, Chain(keys, BLOCK), PATIENCE_S) for keys in prompts]
        found = reads.settle_at(calls)
        reads.release()
        assert not any(one.result().missing_keys for one in loads)
        assert found == calls


@pytest.mark.slow
def test_one_waiting_request_gets_the_reads_of_idle_engines(tmp_path, monkeypatch):
    site = {"sizes": (16 * BLOCK,), "host": 1 << 14}
    with open_rig(tmp_path, 1, **site) as rig:
        rig.write(prompt(0, 32), step=32)
    with open_rig(tmp_path, 8, **site) as rig:
        rig.tier._rate.bytes_per_s = 1 << 34
        reads = Held(monkeypatch, "preadv")
        rig.pool.refresh(Prefix(prompt(0, 32), PrefixUse.WAITING))
        found = reads.settle_at(8)
        reads.release()
        assert found == 8


@pytest.mark.parametrize("engines", [1, 3])
def test_each_engine_adds_a_write_that_extends_a_file_of_its_own(tmp_path, monkeypatch, engines):
    writes, prompts = Held(monkeypatch, "pwritev"), [prompt(number, 4) for number in range(6)]
    with open_rig(tmp_path, engines) as rig:
        for keys in prompts:
            rig.store(keys)
        found = writes.settle_at(engines), len(set(writes.files)), rig.count("disk_objects")
        writes.release()
        assert found == (engines, engines, 0)
    with open_rig(tmp_path, 1) as rig:
        assert list(map(rig.restore, prompts)) == [4] * 6


def test_a_prompt_that_grows_during_its_write_is_written_once(tmp_path, monkeypatch):
    writes, keys = Held(monkeypatch, "pwritev"), prompt(0, 8)
    with open_rig(tmp_path, 4) as rig:
        rig.store(keys[:4])
        writes.settle_at(1)
        rig.store(keys[4:], parent=keys[3])
        writes.settle_at(2)
        writes.release()
    assert rig.count("bytes_written_to_disk") == 8 * BLOCK


def test_all_writes_under_way_count_against_one_limit(tmp_path, monkeypatch):
    writes = Held(monkeypatch, "pwritev")
    with open_rig(tmp_path, 4, options={"disk_write_bytes_per_s": 1}) as rig:
        for number in range(4):
            rig.store(prompt(number, 4))
        found = writes.settle_at(1)
        writes.release()
        assert found == 1


def test_a_write_that_hangs_on_another_thread_is_a_stall(tmp_path, monkeypatch):
    writes = Held(monkeypatch, "pwritev")
    monkeypatch.setattr("umbp.backends.cache.disk.tier.LATE_S", 0.05)
    with open_rig(tmp_path, 2) as rig:
        rig.store(prompt(0))
        until(lambda: writes.files and rig.tier._writer.begun_s > time.monotonic())
        until(lambda: rig.tier.is_late)
        writes.release()
        until(lambda: all(rig.tier.contains(prompt(0))))


def test_a_reset_also_frees_what_is_being_written(tmp_path, monkeypatch):
    writes = Held(monkeypatch, "pwritev")
    with open_rig(tmp_path, 2) as rig:
        epochs = MemoryBackend.open_epoch(rig.options)
        old, _ = epochs.current(), epochs.advance()
        epochs.close()
        rig.store(prompt(0, epoch=old))
        writes.settle_at(1)
        rig.pool.drop_epoch(old)
        writes.settle_at(1)
        writes.release()
    assert used_bytes(tmp_path) == 0


@pytest.mark.slow
def test_writes_that_fail_or_overtake_each_other_lose_nothing(tmp_path, monkeypatch):
    chance, write = random.Random(0), os.pwritev

    def uneven(*arguments):
        time.sleep(chance.uniform(0, 0.004))
        if chance.random() < 0.1:
            raise OSError(errno.EIO, os.strerror(errno.EIO))
        return write(*arguments)

    site = {"disk": 400, "host": 512, "sizes": (BLOCK, 5000)}
    prompts = [prompt(number, 8, group=number // 60 % 2) for number in range(240)]
    with open_rig(tmp_path, 8, **site) as rig, monkeypatch.context() as patch:
        patch.setattr(os, "pwritev", uneven)
        for first in range(0, len(prompts), 10):
            for keys in (some := prompts[first : first + 10]):
                rig.store(keys)
            until(lambda some=some: all(all(rig.tier.contains(keys)) for keys in some))
            assert used_bytes(tmp_path) == rig.count("disk_used_bytes") <= 400 * BLOCK
    with open_rig(tmp_path, 1, **site) as rig:
        assert [rig.restore(keys) for keys in prompts[-70:]] == [8] * 70


@pytest.mark.parametrize(
    ("bytes_per_s", "call_bytes", "large_calls"),
    [(0, MIB, 4), (10 * MIB, MIB, 4), (256 * MIB, 4 * MIB, 16), (20_000 * MIB, 8 * MIB, 32)],
)
def test_a_slow_disk_gets_no_more_bytes_at_once_than_from_one_engine(
    bytes_per_s, call_bytes, large_calls
):
    depth = QueueDepth(4, rate := ReadRate())
    depth.engine_count, rate.bytes_per_s = 8, bytes_per_s
    assert depth.call_bytes == call_bytes
    assert sum(depth.has_room(count, count * 8 * MIB) for count in range(100)) == large_calls


def test_a_read_waits_only_from_the_end_of_those_before_it():
    times = [0.0]
    rate = ReadRate(lambda: times[0])
    reads = [rate.reading(1) for _ in range(3)]
    for at_s, read in enumerate(reads):
        times[0] = at_s
        read.__enter__()
    waits = []
    for at_s, read in zip((5, 6, 7), (reads[2], reads[0], reads[1]), strict=True):
        times[0] = at_s
        read.__exit__(None, None, None)
        waits.append(rate.waiting_since_s)
    assert waits == [0, 6, float("inf")]
