# SPDX-License-Identifier: Apache-2.0
"""The engine and the doctor try the same things of a volume, and name what other users left."""

import errno
import os
import shlex
import threading
from unittest import mock

import pytest
from disk_rig import DiskRig, prompt, snapshot, used_bytes
from waiting import PATIENCE_S

from umbp.backends.base import HostSite
from umbp.backends.cache.disk import volume
from umbp.backends.cache.disk.folder import DiskFolder, open_folder
from umbp.backends.cache.disk.leftovers import describe_leftovers
from umbp.backends.memory import MemoryBackend, MemoryOptions
from umbp.cli.main import main
from umbp.doctor import disk as doctor
from umbp.doctor.host import Host
from umbp.doctor.plan import read_plan
from umbp.errors import ConfigError


@pytest.fixture(autouse=True)
def small_sample(monkeypatch):
    monkeypatch.setattr(doctor, "_OBJECTS", 1)
    monkeypatch.setattr(doctor, "known_paying_rate", lambda *_: doctor.PayingRate(1, 1))


def options(path):
    return {"disk_path": str(path), "disk_capacity_bytes": 1 << 20}


def start(path):
    chosen = MemoryOptions(capacity_bytes=1 << 20, **options(path))
    MemoryBackend.check_host(chosen, HostSite(rank_count=1))


def examine(path):
    found = doctor.disk(Host(), read_plan({"capacity_bytes": 1 << 20, **options(path)}))
    return found.level.value, f"{found.what}; {found.advice}"


def failing(name, code):
    return mock.patch(name, side_effect=OSError(code, os.strerror(code)))


@pytest.mark.parametrize(
    ("call", "code", "words"),
    [
        ("fcntl.flock", errno.ENOSYS, "cannot lock a file with flock .*; mount it with locks"),
        ("fcntl.flock", errno.ENOLCK, "cannot lock a file with flock .*; mount it with locks"),
        ("os.replace", errno.EOPNOTSUPP, "cannot rename a file .*; set option disk_path"),
        ("os.ftruncate", errno.EPERM, "cannot overwrite and truncate .*; set option disk_path"),
        ("os.pwrite", errno.EROFS, "cannot write .*; use a writable volume"),
        ("os.pwrite", errno.EDQUOT, "cannot write .*; free some space"),
        ("os.pread", errno.EIO, "cannot write and read .*; check its server or device"),
        ("os.mkdir", errno.EROFS, "cannot make a folder .*; use a writable volume"),
        ("os.mkdir", errno.ENOTCONN, "cannot make a folder .*; check its server or device"),
    ],
)
def test_both_refuse_a_volume_with_the_same_advice(tmp_path, call, code, words):
    with failing(call, code):
        with pytest.raises(ConfigError, match=words) as raised:
            start(tmp_path / "kv")
        assert examine(tmp_path / "kv") == ("fail", str(raised.value))
    assert not os.listdir(tmp_path)


@pytest.mark.parametrize(
    ("fault", "level", "words"),
    [
        (failing("os.fsync", errno.EINVAL), "warn", "so a reset may fail"),
        (mock.patch("fcntl.flock"), "warn", "it grants one lock twice"),
        (failing("os.pwritev", errno.EOPNOTSUPP), "fail", "so the disk may give no hits"),
    ],
    ids=["fsync", "idle locks", "pages"],
)
def test_what_an_engine_can_start_without_is_a_warning(tmp_path, caplog, fault, level, words):
    with fault:
        start(tmp_path)
        found = examine(tmp_path)
    assert words in caplog.text
    assert found[0] == level
    assert level == "fail" or words in found[1]


def test_a_volume_needs_no_direct_io(tmp_path, monkeypatch, caplog):
    plain = os.open

    def refuse(path, flags, *more, **named):
        if flags & os.O_DIRECT:
            raise OSError(errno.EINVAL, "")
        return plain(path, flags, *more, **named)

    monkeypatch.setattr(os, "open", refuse)
    start(tmp_path)
    assert not caplog.text
    level, text = examine(tmp_path)
    assert (level, "through the page cache" in text) == ("ok", True)


def test_an_engine_starts_on_a_volume_that_its_own_kv_has_filled(tmp_path):
    open_folder(tmp_path)
    with failing("os.pwrite", errno.ENOSPC), failing("os.pwritev", errno.ENOSPC):
        start(tmp_path)
        assert examine(tmp_path)[0] == "warn"


def test_neither_waits_long_for_a_volume_that_hangs(tmp_path, monkeypatch):
    monkeypatch.setattr(volume, "TIMEOUT_S", 0.05)
    goes_on = threading.Event()
    with mock.patch.object(volume, "check_folder", side_effect=lambda _: goes_on.wait(PATIENCE_S)):
        with pytest.raises(ConfigError, match=r"does not answer .*; check its mount") as raised:
            start(tmp_path)
        assert examine(tmp_path) == ("fail", str(raised.value))
    goes_on.set()


@pytest.fixture
def left(tmp_path):
    """The folder of an earlier user."""
    with DiskRig(tmp_path / "k v") as rig:
        rig.write(prompt(0))
    return open_folder(tmp_path / "k v").path.rename(tmp_path / "k v" / "umbp-uid20017")


@pytest.mark.skipif(os.geteuid() != 0, reason="needs root")
def test_kv_of_another_user_is_named_and_stays_until_the_user_adds_remove(left, caplog):
    os.chown(left, 20017, -1)
    before = snapshot(left)
    with DiskRig(left.parent, disk=20) as rig:
        rig.write(prompt(1))
    with DiskRig(left.parent, rank=1, rank_count=2):
        pass
    (line,) = caplog.messages
    assert line.startswith(f"{left} has 257.")
    assert "KiB of KV of user 20017" in line
    level, text = examine(left.parent)
    assert (level, text.endswith(line)) == ("warn", True)
    assert snapshot(left) == before
    total_bytes, left_bytes = used_bytes(left.parent), used_bytes(left)
    command = shlex.split(line.partition(": umbp ")[2])
    assert main(command) == 0
    assert snapshot(left) == before
    assert main([*command, "--remove"]) == 0
    assert used_bytes(left.parent) == total_bytes - left_bytes > 0
    assert describe_leftovers(left.parent) == []


@pytest.mark.skipif(os.geteuid() != 0, reason="needs root")
def test_the_advised_removal_spares_other_users_of_the_volume(left):
    os.chown(left, 20017, -1)
    with DiskRig(left.parent) as rig:
        rig.write(prompt(1))
    own, before = open_folder(left.parent), snapshot(left)
    assert main(shlex.split(own.removal_command)[1:]) == 0
    assert not list(own.path.glob("*/*.data"))
    assert snapshot(left) == before


@pytest.mark.skipif(os.geteuid() != 0, reason="needs root")
@pytest.mark.parametrize("name", ["umbp-uid7", "umbp-uid7/dp0-rank0"])
def test_root_deletes_nothing_through_a_users_link_to_files_of_another(left, tmp_path, name):
    link, before = tmp_path / "volume" / name, snapshot(left)
    link.parent.mkdir(parents=True)
    link.symlink_to(left / name.partition("/")[2])
    os.lchown(link, 7, -1)
    assert main(["disk", str(tmp_path / "volume"), "--remove"]) == 0
    assert snapshot(left) == before
    os.lchown(link, 0, -1)
    assert main(["disk", str(tmp_path / "volume"), "--remove"]) == 0
    assert not list(left.glob("*/*.data"))


def test_a_folder_that_is_closed_to_this_user_is_named_too(left):
    (left.parent / f"umbp-uid{os.geteuid()}").mkdir()
    with mock.patch.object(DiskFolder, "rank_folders", side_effect=PermissionError):
        (line,) = describe_leftovers(left.parent)
    assert line.startswith(f"{left} has an unknown amount of KV")
