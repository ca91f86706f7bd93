# SPDX-License-Identifier: Apache-2.0
"""An operator changes the server's disk, cleans its folder, and restarts it or its host."""

import os
import shutil
import signal
from pathlib import Path
from types import SimpleNamespace

import psutil
import pytest
from disk_rig import BLOCK, NAMESPACE, prompt
from shared_rig import clean, end, epoch_of, has_ended, stopped
from waiting import PATIENCE_S, until

from umbp.backends.base import HostSite
from umbp.backends.cache.disk import budget
from umbp.backends.cache.disk.folder import open_folder, own_folder
from umbp.backends.shared import SharedPoolBackend
from umbp.backends.shared_epoch import EpochStart, SharedEpoch
from umbp.backends.sharing import server_disk
from umbp.backends.sharing.settings import PoolSettings
from umbp.errors import BackendError, ConfigError

pytestmark = pytest.mark.slow

RELEASES = Path(__file__).parents[3] / "releases"


@pytest.fixture
def without_mount(host, monkeypatch):
    """Engines find another folder at the disk's path, as in a container. The server does not."""
    monkeypatch.setattr(server_disk, "own_folder", lambda _: own_folder(host.folder / "unmounted"))


def test_engines_from_before_and_after_a_new_disk_follow_one_epoch(host, caplog):
    server = host.serve()
    old, rank = epoch_of(host), host.rank(host.options(None))
    before = old.current()
    end(server)
    host.serve(**host.disk())
    new = epoch_of(host)
    assert new.current() == old.current() == before
    assert new.advance() == old.current() != before
    until(lambda: rank.has_server)
    assert "has got a disk; this engine uses it" in caplog.text


def test_an_engine_starts_and_resets_after_the_disk_was_deleted(host):
    server = host.serve(**host.disk())
    running, source = host.rank(host.options(None)), epoch_of(host)
    shutil.rmtree(host.folder / "disk")
    assert SharedPoolBackend.list_kv_on_disk(host.options(None), 0) is None
    SharedPoolBackend.label_kv_on_disk(host.options(None), NAMESPACE, {}, "model")
    running.store(prompt(1))
    assert host.rank(host.options(None)).restore(prompt(1)) == 16
    assert epoch_of(host).advance() == source.current()
    end(server)
    # Only the server could tell a deleted folder from a hidden one.
    with pytest.raises(BackendError, match="no server runs"):
        source.advance()
    assert not (host.folder / "disk").exists()


def test_engines_that_start_their_server_go_on_without_a_lost_volume(host, caplog):
    (volume := host.folder / "volume").mkdir()
    options = host.options(disk_path=str(volume / "kv"), disk_capacity_bytes=1024 * BLOCK)
    first, source = host.rank(options), epoch_of(host, options)
    with host.stopped_server():
        shutil.rmtree(volume)
    SharedPoolBackend.check_host(options, HostSite(rank_count=1))
    assert epoch_of(host, options).advance() == source.current()
    host.kill()
    until(lambda: "the disk is off until the server restarts" in caplog.text)
    until(lambda: first.has_server)
    first.store(prompt(1))
    assert host.rank(options).restore(prompt(1)) == 16


def test_a_server_that_restarts_without_its_volume_serves_from_memory(host, caplog):
    (volume := host.folder / "volume").mkdir()
    disk = host.disk() | {"disk_path": str(volume / "kv")}
    end(host.serve(**disk))
    shutil.rmtree(volume)
    host.serve(**disk)
    with pytest.raises(BackendError, match="has reached all engines, but not the disk"):
        epoch_of(host).advance()
    host.rank(host.options(None)).store(prompt(1))
    assert "the disk is off until the server restarts" in caplog.text
    assert not volume.exists()


@pytest.mark.parametrize("who", ["the engine", "the server", "the engine, while no server runs"])
def test_a_reset_outlasts_the_host_on_a_disk_of_0_10(host, who, request):
    shutil.unpack_archive(RELEASES / "0.10.0/adapter_disk.zip", host.folder)
    own_folder(host.folder / "kv").path.chmod(0o700)
    disk = host.disk() | {"disk_path": str(host.folder / "kv")}
    saved = SharedEpoch(own_folder(host.folder / "kv").epoch_path).current()
    # A server without a disk has left its epoch at this address.
    SharedEpoch(host.address.beside("epoch")).close()
    server = host.serve(**disk)
    if who == "the server":
        request.getfixturevalue("without_mount")
    source = epoch_of(host)
    assert source.current() == saved
    if "no server" in who:
        end(server)
    epoch = source.advance()
    host.kill()
    clean(host)
    host.serve(**disk)
    assert epoch_of(host).current() == epoch != saved
    assert epoch_of(host, namespace=bytes(16)).current() == saved


def test_a_reset_that_no_disk_has_got_fails_and_the_next_server_copies_it(host, without_mount):
    server = host.serve(**host.disk())
    SharedPoolBackend.label_kv_on_disk(host.options(None), NAMESPACE, {"a": 1}, "model")
    assert own_folder(host.folder / "disk").load_manifest(NAMESPACE)[:2] == ("model", {"a": 1})
    source, other = epoch_of(host), epoch_of(host)
    before = source.advance()
    end(server)
    with pytest.raises(BackendError, match="has reached all engines, but not the disk in"):
        source.advance()
    epoch = other.current()
    end(host.serve(**host.disk()))
    clean(host)
    host.serve(**host.disk())
    assert epoch_of(host).current() == epoch != before


def test_a_backup_of_the_disk_does_not_undo_a_reset(host):
    server, disk = host.serve(**host.disk()), host.folder / "disk"
    source = epoch_of(host)
    ended = [source.advance()]
    shutil.copytree(disk, host.folder / "backup")
    ended.append(source.advance())
    source.advance()
    end(server)
    shutil.rmtree(disk)
    (host.folder / "backup").rename(disk)
    host.serve(**host.disk())
    assert source.current() not in ended


def test_a_reset_on_the_disk_by_an_engine_of_0_10_reaches_the_servers_engines(host):
    host.serve(**host.disk())
    source = epoch_of(host)
    before = source.advance()
    SharedEpoch(own_folder(host.folder / "disk").epoch_path).advance()
    until(lambda: source.current() != before)


@pytest.mark.parametrize("has_disk", [False, True])
def test_a_cleaning_costs_no_kv(host, has_disk):
    host.serve(**host.disk() if has_disk else {})
    source, rank = epoch_of(host), host.rank(host.options(None))
    rank.pool.enter_epoch(EpochStart(NAMESPACE, epoch := source.advance()))
    (rank.write if has_disk else rank.store)(keys := prompt(1, epoch=epoch))
    until(lambda: not rank.pool._member._entered)
    assert host.rank(host.options(None)).restore(keys) == 16
    with host.stopped_server():
        clean(host)
        detour = source.current()
        rank.pool.enter_epoch(EpochStart(NAMESPACE, detour, is_reset=True))
        rank.pool.drop_epoch(epoch)
    until(lambda: source.current() == epoch)
    until(lambda: host.options(None).find_server() and host.address.beside(0).exists())
    assert host.rank(host.options(None)).restore(keys) == rank.restore(keys) == 16
    if has_disk:
        # The disk has done all earlier work when it writes this, and has written nothing twice.
        rank.store(prompt(2, 1, epoch=epoch))
        until(lambda: rank.count("disk_objects") == 17)
        assert rank.count("bytes_written_to_disk") == 17 * BLOCK


@pytest.mark.parametrize("when", ["before", "after"])
def test_a_server_that_restores_its_files_undoes_no_reset_that_it_has_not_seen(host, when):
    source = epoch_of(host, host.options())
    host.rank().pool.enter_epoch(EpochStart(NAMESPACE, before := source.current()))
    host.address.beside("json").unlink()
    until(host.address.beside("json").exists)
    with host.stopped_server():
        for step in (source.advance, lambda: clean(host))[:: 1 if when == "before" else -1]:
            step()
    for _ in range(2):
        until(host.address.beside("json").exists)
        assert source.current() != before
        host.address.beside("json").unlink()


@pytest.mark.xslow
def test_a_server_that_has_lost_its_address_ends_and_its_engines_join_the_next(host):
    old, rank = host.serve(), host.rank(host.options(None))
    with stopped(old.pid):
        clean(host)
        new = host.rank()
    assert old.wait(PATIENCE_S) == 1
    new.store(prompt(1))
    until(lambda: rank.has_server and rank.restore(prompt(1)) == 16)
    assert host.rank(host.options(None)).restore(prompt(1)) == 16


def test_a_server_that_cannot_listen_again_ends(host, capfd):
    server = host.serve()
    with stopped(server.pid):
        clean(host)
        host.folder.chmod(0o755)
    assert server.wait(PATIENCE_S) == 1
    assert "its socket was deleted, and cannot be made again" in capfd.readouterr().err


def two_ranks(host, **disk):
    server = host.serve(**disk)
    ranks = [host.rank(host.options(None), rank=rank, rank_count=2) for rank in range(2)]
    return server, ranks, psutil.Process(server.pid).children()


@pytest.mark.xslow
def test_each_ranks_pool_has_a_process_which_writes_its_last_blocks_at_a_stop(host):
    slow = host.disk() | {"disk_write_bytes_per_s": BLOCK}
    server, ranks, children = two_ranks(host, **slow)
    with stopped(children[0].pid):
        assert ranks[1].hit(prompt(1, rank=1)) == 0
    for rank, one in enumerate(ranks):
        one.store(prompt(1, rank=rank))
    for process in (*children, server):  # As systemd does by default.
        process.terminate()
    assert server.wait(PATIENCE_S) in (0, 1)
    host.serve(**slow)
    for rank, one in enumerate(ranks):
        until(lambda one=one, rank=rank: one.has_server and one.restore(prompt(1, rank=rank)) == 16)


@pytest.mark.xslow
@pytest.mark.parametrize("victim", ["the server", "a pool"])
def test_a_server_and_its_processes_end_together(host, victim):
    server, _, children = two_ranks(host)
    children[1].suspend()
    os.kill(server.pid if victim == "the server" else children[0].pid, signal.SIGKILL)
    assert server.wait(PATIENCE_S) != 0
    until(lambda: all(has_ended(one.pid) for one in children))


def test_engines_get_the_log_of_a_pools_process(host, caplog):
    two_ranks(host, **host.disk())
    shutil.rmtree(host.folder / "disk", ignore_errors=True)
    until(lambda: "the pool's server: the disk is off" in caplog.text)


def test_a_disk_may_be_larger_than_its_volume_but_needs_its_path(host):
    assert not PoolSettings(capacity_bytes=1 << 20, **host.disk((1 << 60) // BLOCK)).check_tiers()
    with pytest.raises(ConfigError, match="does not exist"):
        PoolSettings(capacity_bytes=1 << 20, disk_path="/no/kv").check_tiers()


@pytest.mark.parametrize("rate", [None, "1GiB"])
def test_a_server_keeps_to_the_write_budget_unless_it_has_a_rate(host, rate):
    folder = open_folder(host.disk()["disk_path"])
    earlier = budget.Budget(folder, SimpleNamespace(written_bytes=0), is_on=True)
    assert earlier.allows(budget.daily_bytes(folder.path), is_closing=True)
    host.serve(**host.disk(), **({"disk_write_bytes_per_s": rate} if rate else {}))
    rank = host.rank(host.options(None))
    rank.store(prompt(1))
    until(lambda: rank.count("bytes_written_to_disk" if rate else "disk_is_budget_spent"))
    assert bool(rank.count("bytes_written_to_disk")) == bool(rate)
