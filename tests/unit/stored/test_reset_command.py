# SPDX-License-Identifier: Apache-2.0
"""``umbp reset`` ends every epoch of a pool and its disk, and admits what it cannot reach."""

import contextlib
import errno
import os
import shutil
import tempfile
import time
from pathlib import Path

import attrs
import pytest
from cli_calls import usage_error
from disk_rig import BLOCK, NAMESPACE, DiskRig, prompt, snapshot, used_bytes
from old_releases import RELEASES
from shared_rig import Host, end, epoch_of
from volumes import stalled
from waiting import until

from umbp.backends import epoch_file
from umbp.backends.cache.disk.folder import open_folder
from umbp.backends.epoch_file import read_table
from umbp.backends.epoch_followers import FollowerLock
from umbp.backends.memory import MemoryBackend
from umbp.backends.sharing.messages import POLL_S
from umbp.backends.sharing.options import SharedOptions
from umbp.backends.sharing.settings import PoolSettings
from umbp.cli.main import main
from umbp.stored import reset as command

OTHER = bytes(range(100, 116))


@pytest.fixture
def host(monkeypatch):
    with Host() as host:
        monkeypatch.setattr(tempfile, "tempdir", str(host.folder))
        yield host


@pytest.fixture
def reset(host, capsys):
    def run(*target, status=0):
        found = main(["reset", *map(str, target)])
        said = capsys.readouterr().out
        assert (found, "KV may remain" in said) == (status, bool(status)), said
        return said

    return run


def epochs_in(path, names=(NAMESPACE, OTHER)):
    return {read_table(path).epoch_of(name) for name in names}


def test_a_disk_without_an_engine_is_emptied(host, reset):
    with DiskRig(disk := host.folder / "disk") as rig:
        rig.write(prompt(0, epoch=(before := MemoryBackend.open_epoch(rig.options).current())))
    assert "deleted 25" in reset(disk)
    assert used_bytes(disk) == 0
    assert MemoryBackend.open_epoch(rig.options).current() != before


def test_an_engine_with_a_disk_is_reached_and_named(host, reset):
    with DiskRig(disk := host.folder / "disk") as rig:
        source = MemoryBackend.open_epoch(rig.options)
        source.narrow_to(NAMESPACE)
        before = source.advance()
        assert f"reached process {os.getpid()} (" in reset(disk)
        assert source.current() != before


@pytest.mark.parametrize(
    "sample",
    sorted(one.parent for one in RELEASES.glob("*/epoch_files/*/epoch")),
    ids=lambda path: "-".join(path.parts[-3:]),
)
def test_no_epoch_of_an_earlier_release_survives_even_if_a_crash_loses_the_second_file(
    host, reset, sample
):
    path = open_folder(host.folder / "disk").epoch_path
    shutil.copytree(sample, path.parent, dirs_exist_ok=True)
    before = read_table(path).epochs
    names = [OTHER, *(bytes.fromhex(name) for name in before if len(name) == 32)]
    reset(host.folder / "disk")
    assert epochs_in(path, names).isdisjoint(before.values())
    path.with_name("epoch.spared").unlink()
    assert epochs_in(path, names).isdisjoint(before.values())


def test_the_reset_is_on_the_device_before_the_command_says_so(host, reset, monkeypatch):
    path, synced = open_folder(host.folder / "disk").epoch_path, {}

    def fsync(file):
        synced[Path(f"/proc/self/fd/{file}").resolve()] = read_table(path)

    monkeypatch.setattr(os, "fsync", fsync)
    reset(host.folder / "disk")
    assert synced == dict.fromkeys((path, path.parent), read_table(path))
    monkeypatch.setattr(os, "fsync", lambda _: os.close(-1))
    assert "reset the disk" not in reset(host.folder / "disk", status=1)


def test_a_full_volume_is_reset_too(host, reset, monkeypatch):
    def refuse(*_):
        raise OSError(errno.ENOSPC, "full")

    path = open_folder(host.folder / "disk").epoch_path
    reset(host.folder / "disk")
    before = epochs_in(path)
    monkeypatch.setattr(epoch_file, "replace_file", refuse)
    reset(host.folder / "disk")
    assert epochs_in(path).isdisjoint(before)


def test_a_folder_of_a_later_release_is_left_alone(host, reset):
    (open_folder(disk := host.folder / "disk").path / "format").write_text("3")
    before = snapshot(disk)
    assert "use a newer umbp" in reset(disk, status=1)
    assert snapshot(disk) == before


@pytest.mark.skipif(os.geteuid() != 0, reason="needs root")
def test_root_leaves_other_users_their_files_and_says_so(host, reset):
    own = open_folder(disk := host.folder / "disk")
    (theirs := disk / "umbp-uid7").mkdir()
    (theirs / "pool.epoch").write_bytes(bytes(range(8)))
    os.chown(theirs, 7, 7)
    before = snapshot(theirs)
    said = reset(disk, status=1)
    assert f"reset the disk in {own.path}" in said
    assert f"belongs to user 7; as that user, run umbp reset {theirs}" in said
    assert "belongs to user 7" in reset(f"unix://{theirs}/pool", status=1)
    assert snapshot(theirs) == before


def test_a_volume_that_is_not_mounted_is_not_called_empty(host, reset, monkeypatch):
    (fstab := host.folder / "fstab").write_text(f"/dev/kv {host.folder}/volume ext4\n")
    monkeypatch.setattr("umbp.backends.cache.disk.mounts.FSTAB", fstab)
    assert "no volume is mounted" in reset(host.folder / "volume/kv", status=1)


def test_a_holder_that_cannot_be_seen_is_not_called_reached(host, reset, monkeypatch):
    monkeypatch.setattr(command, "holders_of", lambda _: [])
    with DiskRig(disk := host.folder / "disk"):
        assert "cannot see its process" in reset(disk, status=1)


@pytest.mark.parametrize("target", [(), ("",), ("{}/none",), ("unix://{}/none",), ("http://a:1",)])
def test_nothing_to_reset_is_an_error_that_creates_nothing(host, capsys, target):
    line = usage_error(capsys, "reset", *(one.format(host.folder) for one in target))
    assert "disk_path" in line
    assert list(host.folder.iterdir()) == []


@pytest.mark.slow
@pytest.mark.parametrize("target", ["address", "socket", "disk"])
def test_either_name_reaches_the_engines_and_the_disk_of_a_server(host, reset, target):
    server, source = host.serve(**host.disk()), epoch_of(host)
    rank = host.rank(host.options(None))
    before = source.advance()
    rank.write(prompt(0, epoch=before))
    names = {"address": host.address, "socket": host.address.path, "disk": host.folder / "disk"}
    said = reset(names[target])
    after = source.current()
    server.kill()
    assert after != before
    assert f"{server.pid} (" in said
    assert f"{os.getpid()} (" in said
    # The host has crashed, and only the disk is left.
    assert read_table(open_folder(host.folder / "disk").epoch_path).epoch_of(NAMESPACE) == after


@pytest.mark.slow
def test_either_name_fails_once_for_an_engine_that_does_not_confirm(host, reset, monkeypatch):
    monkeypatch.setattr(command, "_ENGINES_S", 0.05)
    host.serve(**host.disk())
    source = epoch_of(host)
    lock = FollowerLock(source.path, NAMESPACE, keeps_kv=False)
    lock.move_to(source.number, creates=True)
    for name in (host.address, host.folder / "disk"):
        said = reset(name, status=1)
        assert (said.count("did not confirm"), "reached" in said) == (1, False)
    lock.release()
    assert "reached" in reset(host.address)


@pytest.mark.slow
def test_a_stopped_server_is_reached_by_its_address_but_not_through_its_disk(
    host, reset, monkeypatch
):
    monkeypatch.setattr(command, "_SERVER_S", 0.2)
    host.serve(**host.disk())
    before = (source := epoch_of(host)).advance()
    with host.stopped_server():
        assert "name that server's address" in reset(host.folder / "disk", status=1)
        assert source.current() == before
        reset(host.address)
        assert source.current() != before


@pytest.mark.slow
def test_the_disk_of_a_dead_server_is_reset_if_the_server_has_named_it(host, reset):
    server, path = host.serve(**host.disk()), open_folder(host.folder / "disk").epoch_path
    epoch_of(host)
    end(server)
    # While no server runs, an engine of ``memory`` resets a namespace that the server never had.
    source = MemoryBackend.open_epoch(host.options(**host.disk()))
    source.narrow_to(OTHER)
    source.advance()
    before = epochs_in(path)
    reset(host.address)
    assert epochs_in(path).isdisjoint(before)
    host.address.beside("json").unlink()
    assert "if it had a disk, name that disk_path" in reset(host.address, status=1)


@pytest.mark.slow
def test_a_broken_disk_fails_the_command_after_the_engines_have_the_reset(host, reset):
    server, source = host.serve(**host.disk()), epoch_of(host)
    before = source.current()
    end(server)
    with stalled(host.folder / "disk", OSError(errno.EIO, "broken")):
        assert f"KV may remain in the disk in {host.folder}/disk" in reset(host.address, status=1)
    assert source.current() != before


@pytest.mark.slow
def test_a_disk_that_only_the_server_sees_is_reset_through_it(host, reset):
    host.serve(**host.disk())
    path = open_folder(host.folder / "disk").epoch_path
    epoch_of(host).advance()
    before = epochs_in(path)
    attrs.evolve(PoolSettings.read(host.address), disk_path="/elsewhere").write(host.address)
    assert "through its server" in reset(host.address)
    assert epochs_in(path).isdisjoint(before)


@pytest.mark.xslow
def test_three_servers_of_one_disk_come_to_rest_after_each_reset(host, reset):
    hosts = [host, host.enter_context(Host()), host.enter_context(Host())]
    for one in hosts:
        one.serve(**host.disk())
    sources = [epoch_of(one) for one in hosts]
    until(lambda: len({one.current() for one in sources}) == 1)
    seen = {sources[0].current()}
    for target in (host.address, host.folder / "disk", hosts[1].address):
        reset(target)
        (epoch,) = {one.current() for one in sources}
        assert epoch not in seen
        seen.add(epoch)
    time.sleep(3 * POLL_S)
    assert {one.current() for one in sources} == {epoch}


@pytest.mark.slow
def test_without_a_name_it_resets_all_pools_at_default_addresses(host, reset):
    plain = SharedOptions(capacity_bytes=64 * BLOCK)
    options = [plain, attrs.evolve(plain, **host.disk())]
    sources = [epoch_of(host, one) for one in options]
    with contextlib.ExitStack() as ranks:
        for one in options:
            ranks.callback(host.rank(one).close)
        before = {one.current() for one in sources}
        said = reset()
        assert before.isdisjoint(one.current() for one in sources)
        assert (said.count("reset the pool at"), said.count("reset the disk in")) == (2, 1)
        before = [one.current() for one in sources]
        reset(host.folder / "disk")
        assert [one.current() == old for one, old in zip(sources, before, strict=True)] == [
            True,
            False,
        ]


@pytest.mark.parametrize("command", ["reset", "disk"])
@pytest.mark.parametrize("url", ["http://vllm:8000", "HTTPS://me:hush@vllm/v1", "localhost:8000"])
def test_the_url_of_a_server_is_not_said_to_have_no_kv(capsys, command, url):
    assert main([command, url]) == 2
    said = "".join(capsys.readouterr())
    assert ("URL of a server" in said, "no KV" in said, "hush" in said) == (True, False, False)
