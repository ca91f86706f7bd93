# SPDX-License-Identifier: Apache-2.0
"""Disks of earlier releases open whole, those of later ones stay untouched, and listing is safe."""

import re
import shutil
from pathlib import Path

import pytest
from disk_rig import BLOCK, NAMESPACE, DiskRig, prompt, snapshot, used_bytes
from old_releases import RELEASES

from umbp.backends.cache.disk.folder import open_folder
from umbp.backends.cache.disk.survey import saved_epoch, survey
from umbp.backends.memory import MemoryBackend
from umbp.cli.main import main

DISKS = {1: RELEASES / "367c53d/disk.zip", 2: RELEASES / "0.2.0/disk.zip"}
SIZES = (8192, 5000)


def unpack(number, path):
    """Unpacks a disk that a release has written in this format. Returns its epoch.

    On each of two ranks, and for each of ``SIZES``, ``DiskRig`` has stored prompts 0 to 2 with
    four blocks. It has then loaded prompt 0, for which format 1 wrote second copies.
    """
    shutil.unpack_archive(DISKS[number], path)
    return saved_epoch(open_folder(path))


def restored(rig, epoch, rank):
    return sum(
        rig.restore(prompt(number, 4, epoch=epoch, group=group, rank=rank))
        for number in range(3)
        for group in range(2)
    )


@pytest.mark.parametrize("number", [1, 2])
def test_a_released_format_opens_whole_and_takes_new_objects(tmp_path, number):
    epoch = unpack(number, tmp_path)
    (stored,) = survey(open_folder(tmp_path))
    assert (stored.namespace, stored.format) == (NAMESPACE, number)
    assert (stored.object_count, stored.size_bytes) == (48, 24 * sum(SIZES))
    for rank in range(2):
        with DiskRig(tmp_path, sizes=SIZES, rank=rank, rank_count=2) as rig:
            assert restored(rig, epoch, rank) == 24
            rig.write(prompt(0, 8, epoch=epoch, rank=rank))
    with DiskRig(tmp_path, sizes=SIZES) as rig:  # One pool for both ranks.
        assert [restored(rig, epoch, rank) for rank in range(2)] == [24, 24]
        assert rig.restore(prompt(0, 8, epoch=epoch, rank=1)) == 8


def test_a_full_disk_of_format_1_opens_whole_although_its_index_did_not_count(tmp_path):
    epoch = unpack(1, tmp_path)
    disk = sum(file.stat().st_size for file in tmp_path.rglob("*.data")) // BLOCK
    before = used_bytes(tmp_path)
    with DiskRig(tmp_path, disk, sizes=SIZES, rank_count=2) as rig:
        assert restored(rig, epoch, 0) == 24
    assert used_bytes(tmp_path) == before


def test_format_1_is_still_compared_with_its_checksums(tmp_path):
    epoch = unpack(1, tmp_path)
    for file in tmp_path.rglob("*.data"):
        file.write_bytes(file.read_bytes()[::-1])
    with DiskRig(tmp_path, sizes=SIZES) as rig:
        assert rig.hit(prompt(0, 4, epoch=epoch)) == 4
        assert restored(rig, epoch, 0) == 0


def test_format_1_gives_way_to_new_objects(tmp_path):
    unpack(1, tmp_path)
    with DiskRig(tmp_path, disk=65) as rig:
        rig.write(prompt(9, 64))
    assert used_bytes(tmp_path) <= 65 * BLOCK


def newer_folder(path):
    (open_folder(path).path / "format").write_text("3\n")


def newer_segments(path):
    for file in path.rglob("1.index"):
        file.write_bytes(b"umbpdisk\3\0\0\0 and something else")


def unknown_bytes(path):
    for file in path.rglob("*.index"):
        file.write_bytes(b"UMBP\0\7" + file.read_bytes())


@pytest.mark.parametrize("change", [newer_folder, newer_segments])
def test_a_newer_format_is_left_alone(tmp_path, caplog, change):
    unpack(2, tmp_path)
    change(tmp_path)
    before = snapshot(tmp_path)
    with DiskRig(tmp_path, disk=8) as rig:
        assert (MemoryBackend.open_epoch(rig.options) is None) == (change is newer_folder)
        rig.store(prompt(9))
        assert rig.restore(prompt(9)) == 16
    assert "has format 3, and this umbp reads up to format 2" in caplog.text
    assert main(["disk", str(tmp_path), "--remove"]) == 0
    assert snapshot(tmp_path) == before


def damaged_headers(path):
    for file in path.rglob("*.index"):
        file.write_bytes(file.read_bytes()[:8].ljust(500, b"\xff"))


@pytest.mark.parametrize("change", [unknown_bytes, damaged_headers])
def test_an_engine_keeps_unreadable_files_until_it_needs_their_space(tmp_path, change):
    unpack(2, tmp_path)
    change(tmp_path)
    before = used_bytes(tmp_path)
    with DiskRig(tmp_path, disk=65) as rig:
        assert rig.count("disk_used_bytes") == used_bytes(tmp_path) == before
        rig.write(prompt(9, 64))


@pytest.mark.parametrize(
    ("change", "shown"),
    [
        (Path.stat, "needs disk_adopt"),
        (unknown_bytes, "unreadable"),
        (newer_segments, "needs a newer umbp"),
        (newer_folder, "format 3, needs a newer umbp"),
    ],
)
def test_listing_changes_nothing(tmp_path, capsys, change, shown):
    shutil.unpack_archive(DISKS[1], tmp_path)
    change(tmp_path)
    before = snapshot(tmp_path)
    assert main(["disk", str(tmp_path)]) == 0
    assert shown in capsys.readouterr().out
    assert snapshot(tmp_path) == before


def test_the_command_names_models_and_deletes_only_what_no_engine_uses(tmp_path, capsys):
    def shown(*flags, status=0):
        assert main(["disk", str(tmp_path), *flags]) == status
        return re.sub(r" \d+ s ago", "", " ".join(capsys.readouterr().out.split()))

    assert main(["disk", str(tmp_path)]) == 2
    model = "/models" * 20 + "/Qwen3-8B"
    with DiskRig(tmp_path) as rig:
        epochs = MemoryBackend.open_epoch(rig.options)
        open_folder(tmp_path).save_manifest(NAMESPACE, {}, model)
        rig.write(prompt(0, 4, epoch=epochs.current()))
        rig.write(prompt(0, 16, epoch=epochs.advance()))
        assert "dp0-rank0: in use" in shown("--remove", status=1)
        assert f"dp0-rank0 {model} 000102030405 2 16 256 KiB unknown in use" in shown()
    assert "4 64 KiB unknown from before a reset" in shown()
    assert "dp0-rank0: deleted" in shown("--remove")
    assert used_bytes(tmp_path) == 0
