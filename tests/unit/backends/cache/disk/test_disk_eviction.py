# SPDX-License-Identifier: Apache-2.0
"""What a disk keeps when it is full, behind, damaged, or opened by another deployment."""

import errno
import fcntl
import os
import random
import threading

import managers
import pytest
from disk_rig import BLOCK, DiskRig, prompt, used_bytes
from waiting import PATIENCE_S, until

from umbp.backends.base import Prefix, PrefixUse
from umbp.backends.memory import MemoryBackend

pytestmark = pytest.mark.slow


@pytest.mark.parametrize("restarts", [False, True])
def test_a_prompt_loses_its_end_first(tmp_path, restarts):
    prompts = [prompt(number, 28) for number in range(3)]
    for batch in [[one] for one in prompts] if restarts else [prompts]:
        with DiskRig(tmp_path, disk=81) as rig:  # 80 blocks and their records.
            for keys in batch:
                rig.write(keys)
    with DiskRig(tmp_path, disk=81) as rig:
        assert list(map(rig.restore, prompts)) == [24, 28, 28]


def test_a_prompt_that_is_longer_than_the_disk_keeps_its_beginning(tmp_path):
    with DiskRig(tmp_path, disk=33) as rig:
        rig.store(prompt(0, 100))
    with DiskRig(tmp_path, disk=33) as rig:
        assert rig.restore(prompt(0, 100)) == 32


def load(rig, keys):
    assert rig.restore(keys) == len(keys)


def hit_on_the_gpu(rig, keys):
    assert all(rig.pool.refresh(Prefix(keys, PrefixUse.IDLE, "request")).result(PATIENCE_S))


@pytest.mark.parametrize("use", [load, hit_on_the_gpu, DiskRig.store])
def test_a_use_keeps_a_prefix_beyond_a_restart(tmp_path, use):
    with DiskRig(tmp_path, disk=49) as rig:
        for number in range(3):
            rig.write(prompt(number))
        use(rig, prompt(0, 10))
    with DiskRig(tmp_path, disk=49) as rig:
        rig.write(prompt(3))
        assert [rig.hit(prompt(number)) for number in range(4)] == [10, 6, 16, 16]


def test_a_window_that_is_in_use_does_not_keep_the_blocks_that_it_has_left(tmp_path):
    def end_turn(keys):
        prefix = Prefix(keys, PrefixUse.IDLE, "request", tail_counts={1: 6})
        assert all(rig.pool.refresh(prefix).result(PATIENCE_S))

    window = prompt(0, group=1)
    with DiskRig(tmp_path, disk=49, sizes=(BLOCK, BLOCK)) as rig:
        end_turn([])
        for keys in (window, prompt(1), prompt(2)):
            rig.write(keys)
        end_turn(window[-8:])
    with DiskRig(tmp_path, disk=49, sizes=(BLOCK, BLOCK)) as rig:
        rig.write(prompt(3, 8))
        assert [rig.hit(keys) for keys in (prompt(1), prompt(2), window[-8:])] == [16, 16, 8]


def test_loads_write_nothing_and_lose_nothing(tmp_path):
    with DiskRig(tmp_path, disk=400, host=64) as rig:
        for number in range(20):
            rig.write(prompt(number))
        for number in random.Random(1).choices(range(20), k=80):
            load(rig, prompt(number))
        assert rig.count("bytes_written_to_disk") == 20 * 16 * BLOCK


def test_a_disk_that_falls_behind_holds_only_blocks_that_can_be_restored(tmp_path, monkeypatch):
    write, turns = os.pwritev, threading.Semaphore(0)

    def write_in_turn(*arguments):
        assert turns.acquire(timeout=PATIENCE_S)
        return write(*arguments)

    monkeypatch.setattr(os, "pwritev", write_in_turn)
    monkeypatch.setattr("umbp.backends.cache.disk.bounce.CALL_BYTES", 2 * BLOCK)
    prompts = [prompt(number, 32) for number in range(16)]
    with DiskRig(tmp_path, host=64) as rig:
        for keys in prompts:
            for first in range(0, 32, 8):
                rig.store(keys[first : first + 8], parent=keys[first - 1] if first else None)
                turns.release()  # The disk takes two blocks of every eight.
        turns.release(1000)
    assert rig.count("objects_not_written") + rig.count("disk_objects") == 16 * 32
    with DiskRig(tmp_path) as rig:
        assert 32 < sum(map(rig.restore, prompts)) == rig.count("disk_objects") < 8 * 32


def test_the_rest_of_a_skipped_prompt_waits_until_its_beginning_is_written(tmp_path, monkeypatch):
    keys = prompt(0)
    with DiskRig(tmp_path) as rig:
        with monkeypatch.context() as patch:
            patch.setattr(rig.tier, "write_behind", lambda _: None)
            rig.store(keys[:8])
        managers.evict(rig.pool._manager.host, keys)
        rig.pool.refresh(Prefix(keys[:8])).result(PATIENCE_S)
        rig.store(keys[8:], parent=keys[7])
        until(lambda: rig.count("objects_not_written") == 16)
        assert not any(rig.tier.contains(keys))
        rig.store(keys[:8])
        hit_on_the_gpu(rig, keys)
        until(lambda: all(rig.tier.contains(keys)))


def test_a_reset_frees_the_old_epoch(tmp_path):
    with DiskRig(tmp_path) as rig:
        epochs = MemoryBackend.open_epoch(rig.options)
        old, new = epochs.current(), epochs.advance()
        rig.write(prompt(0, 128, epoch=old))
        rig.write(prompt(0, epoch=new))
        rig.pool.drop_epoch(new)  # Only this engine has left it: the epoch's file still names it.
        rig.pool.drop_epoch(old)
        until(lambda: rig.count("disk_objects") <= 16)
        epochs.close()
    assert used_bytes(tmp_path) < 17 * BLOCK
    with DiskRig(tmp_path) as rig:
        load(rig, prompt(0, epoch=new))


def zero(file):
    file.write_bytes(bytes(file.stat().st_size))


@pytest.mark.parametrize("damage", [zero, os.unlink, lambda file: os.truncate(file, 0)])
@pytest.mark.usefixtures("no_probe")
def test_after_one_failed_load_a_damaged_prompt_is_whole_again(tmp_path, damage):
    keys = prompt(0, 192)
    with DiskRig(tmp_path) as rig:
        rig.store(keys)
        rig.store(prompt(1, 128))
    with DiskRig(tmp_path, host=2048) as rig:
        for file in tmp_path.rglob("*.data"):
            damage(file)
        assert (rig.hit(keys), rig.restore(keys)) == (192, 0)
        rig.store(keys)
        load(rig, keys)
        until(lambda: not rig.hit(prompt(1)))  # No load had to fail for this one.
    with DiskRig(tmp_path) as rig:
        load(rig, keys)


def test_one_wrong_bit_costs_one_block(tmp_path):
    with DiskRig(tmp_path) as rig:
        rig.store(prompt(0))
        rig.store(prompt(1))
    (file,) = tmp_path.rglob("*.data")
    damaged = bytearray(file.read_bytes())
    damaged[10 * BLOCK + 5] ^= 1
    file.write_bytes(damaged)
    with DiskRig(tmp_path) as rig:
        assert rig.restore(prompt(0)) == 0
        until(lambda: sum(rig.pool.contains(prompt(0) + prompt(1))) == 31)
        assert [rig.restore(prompt(0)), rig.restore(prompt(1))] == [10, 16]


@pytest.mark.parametrize("disk", [220, 1 << 20])
@pytest.mark.parametrize("code", [errno.ENOSPC, errno.EDQUOT])
def test_on_a_full_volume_old_prompts_make_room(tmp_path, monkeypatch, caplog, code, disk):
    write = os.pwritev

    def copy_on_write(file, buffers, offset):
        if used_bytes(tmp_path) + sum(map(len, buffers)) > 200 * BLOCK:
            raise OSError(code, os.strerror(code))
        return write(file, buffers, offset)

    monkeypatch.setattr(os, "pwritev", copy_on_write)
    monkeypatch.setattr("umbp.backends.cache.disk.space._FULL_AFTER_S", 0.05)
    with DiskRig(tmp_path, disk) as rig:
        for number in range(20):
            rig.write(prompt(number))
    assert caplog.text.count(os.strerror(code)) == 1
    with DiskRig(tmp_path, disk) as rig:
        assert [rig.restore(prompt(number)) for number in range(10, 20)] == [16] * 10


@pytest.mark.parametrize("name", ["open", "pwritev", "preadv"])
def test_without_direct_io_the_page_cache_is_used(tmp_path, monkeypatch, name):
    call = getattr(os, name)

    def refuse(file, second, *rest, **keywords):
        if (second if name == "open" else fcntl.fcntl(file, fcntl.F_GETFL)) & os.O_DIRECT:
            raise OSError(errno.EINVAL, os.strerror(errno.EINVAL))
        return call(file, second, *rest, **keywords)

    monkeypatch.setattr(os, name, refuse)
    with DiskRig(tmp_path) as rig:
        rig.store(prompt(0))
    with DiskRig(tmp_path) as rig:
        load(rig, prompt(0))


@pytest.mark.parametrize("deployments", [(2, 1), (4, 3), (1, 4)], ids=str)
def test_the_capacity_holds_when_the_number_of_ranks_changes(tmp_path, deployments):
    for ranks in deployments:
        for rank in range(ranks):
            with DiskRig(
                tmp_path, 128, sizes=(BLOCK // ranks,), rank=rank, rank_count=ranks
            ) as rig:
                for number in range(10):
                    rig.write(prompt(100 * ranks + number, rank=rank), step=16)
        assert 110 * BLOCK < used_bytes(tmp_path) <= 128 * BLOCK


def test_a_lower_capacity_holds_from_the_start_and_keeps_the_newest(tmp_path):
    with DiskRig(tmp_path, disk=256) as rig:
        for number in range(12):
            rig.write(prompt(number))
    with DiskRig(tmp_path, disk=44) as rig:
        assert used_bytes(tmp_path) <= 44 * BLOCK
        assert [rig.restore(prompt(number, 8)) for number in range(8, 12)] == [0, 8, 8, 8]


def test_data_parallel_engines_leave_each_other_s_files_alone(tmp_path):
    with DiskRig(tmp_path, rank=1, rank_count=2, dp_index=1) as rig:
        rig.store(prompt(0))
    with DiskRig(tmp_path) as rig:
        assert rig.hit(prompt(0)) == 0
    with DiskRig(tmp_path, rank=1, rank_count=2, dp_index=1) as rig:
        load(rig, prompt(0))
