# SPDX-License-Identifier: Apache-2.0
"""A reset reports a failure while its volume is away, or else no restart of the host undoes it."""

import contextlib
import errno
import os
import shutil
import subprocess
import tempfile

import pytest
from disk_rig import BLOCK, NAMESPACE, prompt
from selection import require_marker
from shared_rig import clean, end, epoch_of, stopped
from waiting import until

from umbp.backends.base import HostSite
from umbp.backends.cache.disk import mounts
from umbp.backends.cache.disk.folder import own_folder
from umbp.backends.epoch_file import read_table
from umbp.backends.memory import MemoryBackend, MemoryOptions
from umbp.backends.sharing.checks import check_server
from umbp.backends.sharing.options import SharedOptions
from umbp.backends.sharing.server import PoolServer
from umbp.errors import BackendError
from umbp.machine.finding import Level


class Volume:
    """A directory that stands for a device, and its mount point."""

    def __init__(self, host):
        self.device, self.point = host.folder / "device", host.folder / "mount point"
        self.device.mkdir()
        self.point.mkdir()
        self.disk = host.disk() | {"disk_path": str(self.point / "kv")}

    def mount(self, *how):
        require_marker("privileged")
        command = ["mount", *(how or ("--bind", self.device)), self.point]
        if not shutil.which("mount") or subprocess.run(command, check=False).returncode:
            pytest.skip("this user cannot mount")

    def unmount(self):
        """Returns whether anything was mounted."""
        command = ["umount", "--lazy", "--quiet", self.point]
        return bool(shutil.which("umount")) and not subprocess.run(command, check=False).returncode

    def saved_epoch(self):
        return read_table(own_folder(self.device / "kv").epoch_path).epoch_of(NAMESPACE)


@pytest.fixture
def volume(host, monkeypatch):
    monkeypatch.setattr(tempfile, "tempdir", str(host.folder))
    monkeypatch.setattr(mounts, "FSTAB", host.folder / "fstab")
    yield (volume := Volume(host))
    while volume.unmount():
        pass


def assert_reaches_engines_and_fails(source, other):
    before = other.current()
    with pytest.raises(BackendError, match="has reached all engines, but not the"):
        source.advance()
    assert source.current() == other.current() != before


@contextlib.contextmanager
def away(volume, how):
    if how == "not mounted":
        volume.unmount()
    elif how == "hidden":
        volume.mount("-t", "tmpfs", "none")
    else:
        volume.mount("--bind", "-o", "ro", volume.point)
    yield
    volume.mount() if how == "not mounted" else volume.unmount()


@pytest.mark.privileged
@pytest.mark.slow
@pytest.mark.parametrize("how", ["not mounted", "read-only"])
def test_a_server_that_starts_without_its_volume_refuses_resets_and_copies_them_later(
    host, volume, how
):
    volume.mount()
    server = host.serve(**volume.disk)
    ended = (source := epoch_of(host)).advance()
    end(server)
    with away(volume, how):
        assert_reaches_engines_and_fails(source, epoch_of(host))
        assert "is off" in host.serve(**volume.disk).start_line
        assert check_server(host.options(None)).level is Level.WARN
        assert_reaches_engines_and_fails(source, epoch_of(host))
        assert how == "read-only" or not list(volume.point.iterdir())
    until(lambda: volume.saved_epoch() == source.current() != ended)
    assert source.advance() == volume.saved_epoch()


@pytest.mark.privileged
@pytest.mark.parametrize("how", ["not mounted", "hidden", "read-only"])
def test_a_reset_fails_while_the_volume_of_a_running_server_is_away(host, volume, how):
    volume.mount()
    host.serve(**volume.disk)
    source = epoch_of(host)
    with away(volume, how):
        assert_reaches_engines_and_fails(source, epoch_of(host))
    assert source.advance() == volume.saved_epoch()


def test_a_folder_that_was_moved_away_is_not_taken_for_deleted(host):
    server = host.serve(**host.disk())
    source = epoch_of(host)
    (host.folder / "disk").rename(host.folder / "away")
    assert_reaches_engines_and_fails(source, epoch_of(host))
    end(server)
    assert_reaches_engines_and_fails(source, epoch_of(host))


def test_the_server_of_engines_without_an_address_knows_whether_its_folder_was_deleted(host):
    options = SharedOptions(capacity_bytes=64 * BLOCK, **host.disk())
    source = epoch_of(host, options)
    host.rank(options)
    (host.folder / "disk").rename(host.folder / "away")
    assert_reaches_engines_and_fails(source, source)
    with stopped(options.address_for(NAMESPACE).listener()):
        shutil.rmtree(host.folder / "away")
    source.advance()


@pytest.mark.privileged
def test_engines_that_start_their_server_make_no_folder_on_a_bare_mount_point(host, volume):
    volume.mount()
    options = host.options(**volume.disk)
    host.rank(options).close()
    until(lambda: host.address.listener() is None)
    with away(volume, "not mounted"):
        source = epoch_of(host, options)
        assert_reaches_engines_and_fails(source, epoch_of(host, options))
        rank = host.rank(options)
        assert_reaches_engines_and_fails(source, epoch_of(host, options))
        rank.store(prompt(1))
        assert rank.restore(prompt(1)) == 16
        assert not list(volume.point.iterdir())


@pytest.mark.privileged
def test_an_empty_volume_gets_a_new_folder(host, volume):
    for _ in range(2):
        volume.mount("-t", "tmpfs", "none")
        server = host.serve(**volume.disk)
        assert "is off" not in server.start_line
        epoch_of(host).advance()
        end(server)
        volume.unmount()


@pytest.mark.privileged
def test_a_full_volume_lets_no_reset_be_undone(host, volume):
    volume.mount("-t", "tmpfs", "-o", f"size={8 * BLOCK}", "none")
    host.serve(**volume.disk)
    ended = (source := epoch_of(host)).advance()
    with pytest.raises(OSError, match="No space"):
        (volume.point / "other").write_bytes(bytes(8 * BLOCK))
    with contextlib.suppress(BackendError):
        source.advance()
    host.kill()
    clean(host)
    (volume.point / "other").unlink()
    assert epoch_of(host, host.options(**volume.disk)).current() != ended


def test_a_reset_fails_if_its_copy_is_only_in_the_page_cache(host, monkeypatch):
    host.serve(**host.disk())
    source, copy = epoch_of(host), own_folder(host.folder / "disk").epoch_path
    source.after_reset, save_reset = None, source.after_reset
    epoch = source.advance()
    until(lambda: (table := read_table(copy)) and table.epoch_of(NAMESPACE) == epoch)

    def fail(_):
        raise OSError(errno.EIO, "the device has failed")

    monkeypatch.setattr(os, "fsync", fail)
    with pytest.raises(BackendError, match="the device has failed"):
        save_reset()


@pytest.mark.privileged
def test_after_a_restart_of_the_host_the_table_of_file_systems_names_the_volume(host, volume):
    def summary():
        settings = host.options(**volume.disk).own_settings()
        with contextlib.closing(PoolServer(host.address, settings, outlives_engines=True)) as one:
            return one.summary

    line = "/dev/nvme1n1 {} xfs nofail\n".format(str(volume.point).replace(" ", r"\040"))
    mounts.FSTAB.write_text(f"UUID=1 / ext4 defaults\n\n{line}")
    assert "is off" in summary()
    assert not list(volume.point.iterdir())
    mounts.FSTAB.write_text(f"UUID=1 / ext4 defaults\n#{line}")
    assert "is off" not in summary()


@pytest.mark.privileged
def test_a_directory_that_systemd_binds_onto_itself_is_no_volume(volume):
    mounts.FSTAB.write_text("/dev/nvme1n1 " + str(volume.point).replace(" ", r"\040"))
    volume.mount("--bind", volume.point)
    assert "no volume is mounted at" in mounts.missing_mount(volume.point / "kv")
    volume.mount()
    volume.mount("--bind", volume.point)
    assert not mounts.missing_mount(volume.point / "kv")


@pytest.mark.privileged
def test_a_reset_of_backend_memory_fails_while_its_volume_is_not_mounted(volume, caplog):
    options = MemoryOptions(capacity_bytes=64 * BLOCK, **volume.disk)
    volume.mount()
    (running := MemoryBackend.open_epoch(options)).advance()
    with away(volume, "not mounted"):
        with pytest.raises(BackendError, match="cannot be written"):
            running.advance()
        MemoryBackend.check_host(options, HostSite(rank_count=1))
        assert "no volume is mounted at" in caplog.text
        for source in (new := MemoryBackend.open_epoch(options), running):
            assert_reaches_engines_and_fails(source, new)
    assert new.advance() == volume.saved_epoch()
    volume.unmount()
    os.unlink(mounts.missing_mount(options.disk_path).split("delete ")[1].split(" if ")[0])
    new.advance()
