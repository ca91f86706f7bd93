# SPDX-License-Identifier: Apache-2.0
"""A disk leaves a part of its volume free, and gives up no more KV for that than it must."""

import contextlib
import math

import pytest
from disk_rig import BLOCK, DiskRig, prompt
from disk_volumes import SmallVolume
from waiting import until

from umbp.backends.cache.disk import room, space, writer

BLOCKS = 400
NO_BUDGET = {"disk_write_bytes_per_s": 1 << 30}


@pytest.fixture
def volume(tmp_path, monkeypatch):
    monkeypatch.setattr(writer, "ROUND_S", 0.01)
    return SmallVolume(tmp_path, BLOCKS * BLOCK, monkeypatch)


def open_rig(path, **site):
    return DiskRig(path, disk=100 * BLOCKS, options=NO_BUDGET, **site)


def rounds(rig, count=3):
    """Waits until the writer has nothing to write, and has looked at its volume again."""
    own = rig.tier._writer
    until(lambda: not own.backlog.has_work)
    for _ in range(count):
        until(lambda due_s=own._next_round_s: own._next_round_s > due_s)


def on_disk(rig, numbers, rank=0):
    return [sum(rig.tier.contains(prompt(one, rank=rank))) for one in numbers]


@pytest.mark.parametrize("count", [1, 4])
def test_ranks_fill_the_volume_evenly_up_to_its_free_share(tmp_path, volume, count):
    with contextlib.ExitStack() as stack:
        rigs = [
            stack.enter_context(open_rig(tmp_path, rank=rank, rank_count=count))
            for rank in range(count)
        ]
        for number in range(40 // count):
            for rank, rig in enumerate(rigs):
                rig.store(prompt(number, rank=rank))
            for rank, rig in enumerate(rigs):
                until(lambda: all(rig.tier.contains(prompt(number, rank=rank))))  # noqa: B023
            assert volume.free_share >= 0.05
        assert volume.free_share < 0.1
        assert min(one.count("disk_used_bytes") for one in rigs) > 0.8 * BLOCKS * BLOCK / count
        assert {one.state for one in rigs} == {"ok"}


def test_a_second_engine_gets_room_on_a_volume_that_the_first_has_filled(
    tmp_path, volume, monkeypatch
):
    # If the second writes while the first shrinks, the first seems to shrink in vain, and pauses.
    monkeypatch.setattr(space, "_GRACE_S", writer.ROUND_S)
    with open_rig(tmp_path / "a") as first, open_rig(tmp_path / "b") as second:
        for number in range(30):
            first.write(prompt(number))
        for number in range(60):
            second.store(prompt(number))
            rounds(second, 1)
            rounds(first, 1)
        assert second.count("disk_used_bytes") > 0.2 * BLOCKS * BLOCK
        assert volume.free_share >= 0.15


def test_an_idle_disk_gives_its_oldest_kv_to_a_program_that_fills_the_volume(tmp_path, volume):
    with open_rig(tmp_path) as rig:
        for number in range(12):
            rig.write(prompt(number))
        volume.fill(0.19)
        rounds(rig)
        assert on_disk(rig, range(12)) == [16] * 12
        volume.fill(0.12)
        until(lambda: volume.free_share >= 0.17)
        rounds(rig)
        assert on_disk(rig, range(2, 12)) == [16] * 10
        volume.others_bytes = 0
        for number in range(12, 20):
            rig.write(prompt(number))
    with open_rig(tmp_path) as rig:
        assert [rig.restore(prompt(one)) for one in range(2, 20)] == [16] * 18


def test_a_disk_works_on_a_large_volume_that_is_nearly_full(tmp_path, volume):
    volume.total_bytes *= 100
    volume.fill(0.01)
    with open_rig(tmp_path) as rig:
        for number in range(8):
            rig.write(prompt(number))
        rounds(rig)
        assert (on_disk(rig, range(8)), rig.state) == ([16] * 8, "ok")


def test_a_disk_leaves_a_full_node_alone_and_says_so(tmp_path, volume, monkeypatch, caplog):
    monkeypatch.setattr(room, "is_empty_dir", lambda _: True)
    with open_rig(tmp_path) as rig:
        rig.write(prompt(0))
        volume.fill(0.11)
        until(lambda: not rig.count("disk_used_bytes"))
        rig.store(prompt(1))
        rounds(rig)
        assert (on_disk(rig, range(2)), rig.state) == ([0, 0], "full")
        volume.others_bytes = 0
        rig.write(prompt(2))
    assert "umbp takes at most 0 bytes" in caplog.text


def test_the_engines_of_a_folder_keep_a_volume_for_their_own(tmp_path, volume):
    with open_rig(tmp_path, dp_index=0) as first, open_rig(tmp_path, dp_index=1) as second:
        for number in range(20):
            for rig in (first, second):
                rig.write(prompt(number))
        assert 0.05 <= volume.free_share < 0.1


def test_a_volume_that_frees_nothing_costs_only_one_try(tmp_path, volume):
    volume.keeps_deleted = True
    with open_rig(tmp_path) as rig:
        for number in range(12):
            rig.write(prompt(number))
        volume.fill(0.12)
        rounds(rig, 10)
        assert on_disk(rig, range(2, 12)) == [16] * 10


@pytest.mark.parametrize("later", ["writes", "time"])
def test_a_disk_that_has_filled_its_volume_opens_whole_and_shrinks_later(tmp_path, volume, later):
    with open_rig(tmp_path) as rig:
        for number in range(20):
            rig.write(prompt(number))
    volume.total_bytes = int(volume.total_bytes * (1.001 - volume.free_share))
    with open_rig(tmp_path) as rig:
        assert [rig.restore(prompt(one)) for one in range(20)] == [16] * 20
        rounds(rig)
        assert on_disk(rig, range(20)) == [16] * 20
        if later == "time":
            rig.tier._writer.space._grace_s = -math.inf
        for number in range(20, 24) if later == "writes" else ():
            rig.write(prompt(number))
        until(lambda: volume.free_share >= room.OWN_FREE)


def test_a_volume_without_a_size_limits_nothing(tmp_path, volume):
    volume.total_bytes = 0
    with DiskRig(tmp_path) as rig:
        rig.write(prompt(0))
        assert rig.count("disk_capacity_bytes") == 1024 * BLOCK
