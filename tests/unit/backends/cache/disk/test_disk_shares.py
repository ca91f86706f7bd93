# SPDX-License-Identifier: Apache-2.0
"""An engine with several shared pools divides its disk, and serves what single ranks have left."""

import contextlib
import shutil
from fractions import Fraction

import pytest
from disk_rig import BLOCK, NAMESPACE, DiskRig, prompt, used_bytes
from old_releases import RELEASES

from umbp.backends.base import PoolSite
from umbp.backends.cache.disk.folder import is_locked, locked, open_folder
from umbp.backends.cache.disk.ranks import DiskShare
from umbp.backends.cache.disk.survey import saved_epoch
from umbp.backends.memory import MemoryBackend
from umbp.backends.shared_epoch import EpochStart

OLD_PROMPTS = range(3, 12)


def unpack(path, name):
    """Returns a full disk of umbp 0.2, which had "eight" pools or "one".

    It has got prompts 0 to 11 as from ``Engine.write``, with a copy for each rank.
    """
    shutil.unpack_archive(RELEASES / "0.2.0/full_disks.zip", path)
    return path / name


def files(path):
    return {one: one.read_bytes() for one in path.rglob("*.data")}


class Engine(contextlib.ExitStack):
    """Eight ranks in pools of ``width``. Four ranks have equal attention, and each has a state."""

    def __init__(self, path, width, namespace=NAMESPACE):
        super().__init__()
        pools = tuple(
            PoolSite(tuple(range(first, first + width)), Fraction(width, 8))
            for first in range(0, 8, width)
        )
        self._shards = tuple(range(0, 8, min(width, 4)))
        self._rigs = []
        site = {"rank_count": 8, "pools": pools, "shards": {0: self._shards}}
        for pool in pools:
            rig = DiskRig(path, 128, sizes=(4096, 8192), rank=pool.ranks[0], **site)
            self._rigs += [self.enter_context(rig)] * width
            self._epoch = MemoryBackend.open_epoch(rig.options).current()
            if namespace != NAMESPACE:
                rig.pool.adopt_namespaces(namespace, [NAMESPACE])
            rig.pool.enter_epoch(EpochStart(namespace, self._epoch))

    def _parts(self, number):
        for rank, rig in enumerate(self._rigs):
            if rank in self._shards:
                yield rig, prompt(number, 4, epoch=self._epoch, rank=rank)
            yield rig, prompt(number, 4, epoch=self._epoch, rank=rank, group=1)[-1:]

    def write(self, numbers):
        for number in numbers:
            for rig, keys in self._parts(number):
                rig.write(keys)

    def restores(self, numbers):
        parts = (one for number in numbers for one in self._parts(number))
        return all(rig.restore(keys) == len(keys) for rig, keys in parts)


@pytest.mark.slow
def test_a_full_disk_of_0_2_serves_with_one_copy_and_again_with_all(tmp_path):
    path = unpack(tmp_path, "eight")
    before = files(path), saved_epoch(open_folder(path))
    for width in (4, 1, 8):
        with Engine(path, width) as engine:
            assert engine.restores(OLD_PROMPTS)
        assert (files(path), saved_epoch(open_folder(path))) == before


@pytest.mark.slow
@pytest.mark.parametrize(
    ("name", "width", "namespace"),
    [("eight", 4, NAMESPACE), ("eight", 4, bytes(16)), ("one", 8, NAMESPACE)],
    ids=["two pools", "renamed", "one pool"],
)
def test_the_copies_that_0_2_has_left_go_before_what_serves(tmp_path, name, width, namespace):
    path = unpack(tmp_path, name)
    with Engine(path, width, namespace) as engine:
        engine.write(range(12, 20))
    with Engine(path, width) as engine:
        assert engine.restores([*OLD_PROMPTS, *range(12, 20)])
    assert used_bytes(path) <= 128 * BLOCK


@pytest.mark.slow
@pytest.mark.parametrize("width", [4, 8])
def test_a_full_disk_of_0_3_serves_whole_and_takes_new_prompts(tmp_path, width):
    """It has got prompts 0 to 18 from ``Engine.write``, with two pools."""
    shutil.unpack_archive(RELEASES / "0.3.0/shared_disk.zip", tmp_path)
    with Engine(tmp_path, width) as engine:
        assert engine.restores(range(19))
        engine.write(range(19, 23))
    with Engine(tmp_path, width) as engine:
        assert engine.restores(range(19, 23))
    assert used_bytes(tmp_path) <= 128 * BLOCK


@pytest.mark.slow
def test_a_start_with_a_copy_for_each_rank_keeps_what_shared_pools_have_written(tmp_path):
    with Engine(tmp_path, 4) as engine:
        engine.write(range(19))
    before = files(tmp_path)
    assert used_bytes(tmp_path) > 0.9 * 128 * BLOCK
    Engine(tmp_path, 1).close()
    assert files(tmp_path) == before
    with Engine(tmp_path, 4) as engine:
        assert engine.restores(range(19))


@pytest.mark.parametrize("names", ["ab", "aa"], ids=["own disks", "one volume"])
def test_each_host_fills_its_share_and_leaves_the_other_s_files(tmp_path, names):
    pools = PoolSite((0, 1), Fraction(1, 4), 0), PoolSite((2, 3), Fraction(3, 4), 1)

    def open_host(host):
        site = {"rank": 2 * host, "rank_count": 4, "pools": pools}
        return DiskRig(tmp_path / names[host], 256, sizes=((BLOCK, 3 * BLOCK)[host],), **site)

    for host in range(2):
        before = files(tmp_path)
        with open_host(host) as rig:
            for number in range(6):
                rig.write(prompt(number, rank=2 * host))
            assert 0.9 < rig.count("disk_used_bytes") / (256 * BLOCK * pools[host].share) <= 1
        assert before.items() <= files(tmp_path).items()
    for host in range(2):
        with open_host(host) as rig:
            assert [rig.restore(prompt(at, rank=2 * host)) for at in (1, 3, 5)] == [0, 16, 16]


def test_a_pool_that_must_wait_for_one_folder_holds_no_other(tmp_path):
    folder, pools = open_folder(tmp_path), (PoolSite((0, 1), Fraction(1)),)
    folder.rank_folder(0, 1).mkdir()
    with locked(folder.rank_folder(0, 1)), pytest.raises(BlockingIOError):
        DiskShare(folder=folder, capacity_bytes=BLOCK, rank_count=2, pools=pools).claim()
    assert not is_locked(folder.rank_folder(0, 0))
