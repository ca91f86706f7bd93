# SPDX-License-Identifier: Apache-2.0
"""Whatever happens to a server's folder and to its disks, no epoch that was ended comes back."""

import errno
import shutil
import tempfile
from pathlib import Path

from hypothesis import given, settings
from hypothesis import strategies as st

from umbp.backends import epoch_file
from umbp.backends.cache.disk.folder import open_folder
from umbp.backends.epoch_file import read_table
from umbp.backends.shared_epoch import SharedEpoch
from umbp.backends.sharing.epochs import reconcile

NAMES = (b"a" * 16, b"b" * 16)
STEPS = st.tuples(
    st.sampled_from(["reset", "reset on the disk", "reconcile", "swap the disk"]),
    st.sampled_from([*NAMES, b""]),
)


def opened(path, namespace):
    source = SharedEpoch(path)
    source.narrow_to(namespace)
    return source


@settings(deadline=None)
@given(st.lists(STEPS, max_size=12))
def test_no_reset_at_the_address_or_on_its_disk_is_undone(steps):
    with tempfile.TemporaryDirectory() as name:
        path, disks = Path(name, "epoch"), [open_folder(Path(name, one)) for one in "xy"]
        SharedEpoch(path).close()
        ended, ended_on = set(), {one: set() for one in disks}
        for step, namespace in (*steps, ("reconcile", b"")):
            if step == "swap the disk":
                disks.reverse()
            elif step == "reconcile":
                reconcile(path, disks[0])
                assert read_table(path) == read_table(disks[0].epoch_path)
                now = {(one, read_table(path).epoch_of(one)) for one in NAMES}
                assert now.isdisjoint(ended | ended_on[disks[0]])
            else:
                source = opened(path if step == "reset" else disks[0].epoch_path, namespace)
                table = read_table(source.path)
                gone = {(one, table.epoch_of(one)) for one in NAMES if namespace in (one, b"")}
                (ended if step == "reset" else ended_on[disks[0]]).update(gone)
                source.advance()


def test_one_reset_changes_one_epoch_once(tmp_path):
    disk = open_folder(tmp_path / "kv")
    ours, others = (opened(tmp_path / "epoch", one) for one in NAMES)
    for source in (ours, opened(disk.epoch_path, NAMES[0]), ours):
        reconcile(ours.path, disk)
        spared, epoch = others.current(), source.advance()
        reconcile(ours.path, disk)
        assert (ours.current(), others.current()) == (epoch, spared)


def test_a_lost_second_file_comes_back_from_the_other_side(tmp_path):
    disk, source = open_folder(tmp_path / "kv"), opened(tmp_path / "epoch", NAMES[0])
    source.advance()
    reconcile(source.path, disk)
    whole = read_table(source.path)
    for folder in (tmp_path, disk.path):
        (folder / "epoch.spared").unlink()
        reconcile(source.path, disk)
        assert read_table(source.path) == read_table(disk.epoch_path) == whole


def test_a_full_disk_loses_its_epoch_and_gets_the_reset_later(tmp_path, monkeypatch):
    disk, source = open_folder(tmp_path / "kv"), opened(tmp_path / "epoch", NAMES[0])
    reconcile(source.path, disk)
    epoch = source.advance()

    def refuse(*_):
        raise OSError(errno.ENOSPC, "full")

    with monkeypatch.context() as patch:
        patch.setattr(epoch_file, "replace_file", refuse)
        reconcile(source.path, disk)
    assert read_table(disk.epoch_path) is None
    reconcile(source.path, disk)
    assert opened(disk.epoch_path, NAMES[0]).current() == source.current() == epoch


def test_a_deleted_disk_is_not_made_again(tmp_path):
    disk = open_folder(tmp_path / "kv")
    shutil.rmtree(disk.path)
    reconcile(SharedEpoch(tmp_path / "epoch").path, disk)
    assert not disk.path.exists()
