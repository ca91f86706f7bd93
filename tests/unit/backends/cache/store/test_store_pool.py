# SPDX-License-Identifier: Apache-2.0
"""Hosts share blocks through a folder, whatever happens to it."""

import errno
import logging
import os
import shutil
import stat
import time
from types import SimpleNamespace
from unittest import mock

import pytest
from disk_rig import BLOCK
from store_pools import Fleet, Gate
from waiting import until

from umbp.backends.base import DISK_READ_RATE, DISK_RELIABLE_BYTES, Prefix, PrefixUse
from umbp.backends.cache.store import keeper, listing, pace, packs
from umbp.backends.cache.store.tier import StoreTier
from umbp.backends.records import DISK_PREFILL_RATE, PrefillRate
from umbp.errors import ConfigError


@pytest.fixture
def fleet(tmp_path):
    with Fleet(tmp_path / "volume") as fleet:
        yield fleet


@pytest.fixture
def hasty(tmp_path):
    """A fleet that soon takes a silent store for hung."""
    with Fleet(tmp_path / "volume", late_s=0.5) as fleet:
        yield fleet


def test_a_running_host_restores_what_another_has_stored(fleet):
    a, b = fleet.host(), fleet.host()
    a.write(keys := a.prompt(1, 60))
    b.await_hit(keys)
    assert b.restore(keys) == 60
    assert len(fleet.packs()) == 4  # A pack has a 64th of this small store.
    assert a.count("bytes_written_to_disk") == b.count("bytes_read_from_disk") == 60 * BLOCK


def test_a_new_host_finds_all_and_knows_the_rate_before_its_first_lookup(fleet):
    with fleet.host(sizes=(BLOCK, 1000)) as a:
        rows = a.prompt(1, 30), a.prompt(1, 3, group=1)
        for keys in rows:
            a.store(keys)  # No request ends, so only the pool's end writes the last packs.
    b = fleet.host(sizes=(BLOCK, 1000))
    assert b.count(DISK_READ_RATE) > 0
    assert [b.restore(keys) for keys in rows] == [30, 3]


def test_a_lookup_calls_no_storage_and_neither_does_a_step(fleet):
    a, b = fleet.host(), fleet.host()
    a.write(keys := a.prompt(1))
    b.await_hit(keys)
    b.pool.tiers_of(keys), b.pool.only_on_disk(keys), b.pool.stats(), b.epoch.current()
    b.write(b.prompt(2))
    assert {thread.rsplit("-")[1] for thread, _ in b.gate.calls} == {"store"}


def test_no_block_is_written_twice(fleet):
    a, b = fleet.host(), fleet.host()
    a.write(keys := a.prompt(1, 20))
    b.await_hit(keys)
    b.write(b.prompt(1, 25))
    assert b.count("bytes_written_to_disk") == 5 * BLOCK


def test_host_memory_keeps_what_the_engine_has_computed(fleet):
    a, b = fleet.host(), fleet.host()
    a.write(keys := a.prompt(1))
    b.await_hit(keys)
    b.store(keys)
    assert b.pool.only_on_disk(keys) == [False] * len(keys)


def test_a_waiting_request_is_read_ahead(fleet):
    a, b = fleet.host(), fleet.host()
    a.write(keys := a.prompt(1))
    b.await_hit(keys)
    b.pool.refresh(Prefix(keys, PrefixUse.WAITING, "r"))
    until(lambda: not any(b.pool.only_on_disk(keys)))


def test_a_load_may_be_larger_than_the_pool(fleet):
    a, b = fleet.host(), fleet.host(host=16)
    a.write(keys := a.prompt(1, 100))
    b.await_hit(keys)
    assert b.restore(keys) == 100


def test_each_rank_finds_only_its_own_packs_and_all_count_against_the_capacity(fleet):
    ranks = [fleet.host(rank=rank, rank_count=2) for rank in range(2)]
    ranks[1].write(keys := ranks[1].prompt(1, rank=1))
    until(lambda: ranks[0].count("disk_used_bytes") == fleet.used_bytes())
    assert ranks[0].hit(keys) == 0
    assert fleet.host(rank=1, rank_count=2).restore(keys) == 16


def zero(file):
    with file.open("r+b") as opened:
        opened.seek(BLOCK // 2)
        opened.write(bytes(64))


def swap_blocks(file):
    data, step = file.read_bytes(), BLOCK + packs.SUM_BYTES
    file.write_bytes(data[step : 2 * step] + data[:step] + data[2 * step :])


def truncate(file):
    os.truncate(file, BLOCK + 100)


@pytest.mark.parametrize("harm", [zero, swap_blocks, truncate, os.unlink])
def test_a_harmed_pack_is_a_miss_until_a_host_has_computed_it_again(fleet, harm):
    a, b = fleet.host(), fleet.host()
    a.write(keys := a.prompt(1, 40))
    b.await_hit(keys)
    for file in fleet.files():
        harm(file)
    assert b.restore(keys) == 0
    assert b.hit(keys) == 0
    assert bool(b.count("objects_damaged")) == (harm is not os.unlink)
    b.write(keys)
    assert fleet.host().restore(keys) == 40


@pytest.mark.parametrize("harm", [zero, truncate])
def test_a_new_host_replaces_the_packs_of_a_harmed_store(fleet, harm):
    with fleet.host() as a:
        a.write(keys := a.prompt(1, 40))
    for file in fleet.files():
        harm(file)
    b = fleet.host()
    assert b.restore(keys) == 0
    b.write(keys)
    assert fleet.host().restore(keys) == 40


def test_one_missing_pack_shows_a_host_all_that_are_missing(fleet):
    a, b = fleet.host(), fleet.host()
    prompts = [a.prompt(number) for number in range(3)]
    for keys in prompts:
        a.write(keys)
        b.await_hit(keys)
    shutil.rmtree(fleet.objects.path / "v1" / packs.FOLDER)
    assert b.restore(prompts[0]) == 0
    until(lambda: not any(map(b.hit, prompts)))


def test_a_hung_store_is_a_miss_takes_no_memory_and_comes_back(hasty, caplog):
    a, b = hasty.host(), hasty.host(host=32)
    a.write(keys := a.prompt(1))
    b.await_hit(keys)
    with b.gate.hanging():
        b.store(b.prompt(2, 32))
        assert b.restore(keys) == 0
        until(lambda: b.state == "stalled")
        assert (b.hit(keys), b.count("disk_capacity_bytes")) == (0, 0)
        b.store(own := b.prompt(3, 32))
        assert b.restore(own) == 32
    until(lambda: b.restore(keys) == 16)
    a.await_hit(own[:1])
    assert "the store has stalled" in caplog.text


def test_a_pool_that_cannot_read_the_epoch_hides_the_store(hasty):
    a, b = hasty.host(), hasty.host()
    a.write(keys := a.prompt(1))
    b.await_hit(keys)
    b.gate.errors["get"] = OSError(errno.EIO, "no route")
    until(lambda: not b.hit(keys))


@pytest.mark.parametrize("fault", ["hangs", "fails"])
def test_a_host_starts_while_the_store_is_down_and_joins_later(hasty, fault):
    a = hasty.host()
    a.write(keys := a.prompt(1))
    gate = Gate(hasty.objects)
    if fault == "hangs":
        gate.is_open.clear()
    else:
        gate.errors["all"] = OSError(errno.EIO, "no route")
    b = hasty.host(gate=gate)
    b.store(own := b.prompt(2))
    assert b.restore(own) == 16
    until(lambda: b.state == {"hangs": "stalled", "fails": "failing"}[fault])
    gate.errors.clear(), gate.is_open.set()
    until(lambda: b.prompt(1) == keys and b.restore(keys) == 16)
    until(lambda: b.state == "ok")


def test_a_store_that_cannot_be_written_still_serves(fleet):
    a, gate = fleet.host(), Gate(fleet.objects)
    a.write(keys := a.prompt(1))
    gate.errors["put"] = PermissionError(errno.EACCES, "denied")
    b = fleet.host(gate=gate)
    b.write(b.prompt(2))
    until(lambda: b.state == "read_only")
    assert b.count("objects_not_written") >= 16
    assert b.count(DISK_RELIABLE_BYTES) == 0
    assert b.restore(keys) == 16


def test_two_hosts_stay_below_the_capacity_and_keep_the_prompt_in_use(fleet, monkeypatch):
    monkeypatch.setattr(listing, "_GRACE_MS", 200)
    hosts, most = [fleet.host(400), fleet.host(400)], 0
    hosts[0].write(used := hosts[0].prompt(0, 24))
    hosts[0].write(unused := hosts[0].prompt(1, 24))
    for turn in range(2, 52):
        host = hosts[turn % 2]
        until(lambda host=host: host.count("disk_used_bytes") == fleet.used_bytes())
        host.write(host.prompt(turn, 24))
        host.end(used)
        until(lambda host=host: not host.tier._writer.has_work)
        most = max(most, fleet.used_bytes())
    assert 0.9 * 400 * BLOCK < most < 1.02 * 400 * BLOCK
    assert hosts[0].count("bytes_written_to_disk") == 27 * 24 * BLOCK
    new = fleet.host(400)
    assert (new.restore(used), new.hit(unused)) == (24, 0)


def test_a_new_namespace_takes_the_space_of_a_dead_one(fleet):
    with fleet.host(100) as old:
        old.write(old.prompt(1, 80))
    before, new = set(fleet.packs()), fleet.host(100, namespace=bytes(range(1, 17)))
    new.write(new.prompt(1, 120))
    until(lambda: before.isdisjoint(fleet.packs()))


def test_what_nobody_has_used_for_a_week_is_deleted_and_no_file_of_the_user(fleet):
    long_ago_s = time.time() - listing.AGE_MAX_S - 60
    with (
        mock.patch.object(StoreTier, "_wall_clock", staticmethod(lambda: long_ago_s)),
        fleet.host() as old,
    ):
        old.write(keys := old.prompt(1))
        old.end(keys, PrefillRate(10, 10))
        until(lambda: any(fleet.objects.paths("rates")))
    root, slot = fleet.objects.path / "v1", fleet.files()[0].parent
    killed = slot / "000-0123456789abcdef.tmp"
    foreign = [
        fleet.path / "notes",
        root / "epochs/mine",
        root / "engines/x",
        slot / "000-0-1-a.bin",
    ]
    for file in (killed, *foreign):
        file.write_text("data")
    for file in root.glob("*/*"):
        os.utime(file, (long_ago_s, long_ago_s))
    with mock.patch.object(keeper, "_WHOLE_S", 0.0), mock.patch.object(listing, "_GRACE_MS", 0):
        fleet.host(namespace=bytes(range(1, 17)))
        until(lambda: not (fleet.packs() or killed.exists() or any(root.glob("*/00010203*"))))
    assert all(file.read_text() == "data" for file in foreign)


def test_the_store_leaves_part_of_its_volume_free(fleet):
    def volume(_):
        used = 600 * BLOCK + fleet.used_bytes()
        return SimpleNamespace(total=1000 * BLOCK, used=used, free=1000 * BLOCK - used)

    with mock.patch.object(shutil, "disk_usage", volume):
        a = fleet.host(10_000)
        for number in range(20):
            a.write(a.prompt(number, 24))
        until(lambda: 200 * BLOCK < fleet.used_bytes() <= 230 * BLOCK)
        assert fleet.host(10_000).hit(a.prompt(19, 24)) == 24


def test_a_quota_makes_the_store_shrink_and_take_new_blocks(fleet):
    a = fleet.host(10_000)
    for number in range(20):
        a.write(a.prompt(number, 24))
    before, a.gate.errors["put"] = fleet.used_bytes(), OSError(errno.EDQUOT, "quota")
    a.write(keys := a.prompt(20))
    assert a.state == "full"
    until(lambda: fleet.used_bytes() < 0.9 * before)
    a.gate.errors.clear()
    a.end(keys)
    fleet.host(10_000).await_hit(keys)


@pytest.mark.parametrize("skew_s", [-86_400, -30, 30, 86_400])
def test_hosts_whose_clocks_differ_find_each_others_packs(fleet, skew_s):
    a = fleet.host()
    with mock.patch.object(StoreTier, "_wall_clock", staticmethod(lambda: time.time() + skew_s)):
        b = fleet.host()
    for number, (writer, reader) in enumerate([(b, a), (a, b), (b, a), (a, b)]):
        writer.write(keys := writer.prompt(number))
        reader.await_hit(keys)


def test_a_pack_that_a_listing_shows_late_is_found(fleet):
    now_s = time.time()
    with (
        mock.patch.object(StoreTier, "_wall_clock", staticmethod(lambda: now_s)),
        mock.patch.object(keeper, "_RECENT_S", 0.1),
    ):
        a, b = fleet.host(), fleet.host()
        b.gate.shows = lambda path: path > packs.path_at(int(1000 * now_s) + 1000)
        a.write(late := a.prompt(1))
        hidden = set(fleet.packs())
        b.gate.shows = lambda path: path not in hidden
        for number in (2, 3):
            now_s += 30
            a.write(keys := a.prompt(number))
            b.await_hit(keys)
        assert b.hit(late) == 0
        b.gate.shows = lambda path: True
        b.await_hit(late)


def test_a_store_that_is_too_slow_is_left_alone_until_it_is_fast(fleet, caplog):
    with mock.patch.object(pace, "sample_rate", return_value=100) as sample:
        a = fleet.host()
        a.write(keys := a.prompt(1))
        a.end(keys, PrefillRate(tokens_per_s=7, bytes_per_s=301))
        until(lambda: a.state == "too_slow" and any(fleet.objects.paths("rates")))
        assert "reads 100 bytes/s, and the engine prefills 301 bytes/s" in caplog.text
        b = fleet.host()
        assert (b.count(DISK_PREFILL_RATE), b.count(DISK_RELIABLE_BYTES)) == (7, 0)
        b.pool.refresh(Prefix(keys, PrefixUse.WAITING, "r")).result()
        b.write(b.prompt(2))
        assert not b.pool._manager._prefetcher.needs_tier(Prefix(keys))
        assert b.count("bytes_written_to_disk") == b.count("bytes_read_from_disk") == 0
        sample.return_value = 200
        with mock.patch.object(pace, "_STALE_S", 0.0):
            until(lambda: b.state == "ok")
        assert b.count(DISK_RELIABLE_BYTES) == 1024 * BLOCK


def test_one_slow_sample_does_not_switch_a_store_off(fleet):
    rates, states = [1000, 1, 1000], set()
    sample = mock.Mock(side_effect=lambda *_: rates.pop(0) if rates else 1000)
    with mock.patch.object(pace, "sample_rate", sample):
        a = fleet.host()
        a.write(keys := a.prompt(1))
        a.end(keys, PrefillRate(tokens_per_s=7, bytes_per_s=301))
        until(lambda: a.count(DISK_READ_RATE) == 1000)
        with mock.patch.object(pace, "_STALE_S", 0.0), mock.patch.object(pace, "_DOUBT_S", 0.3):
            a.pool.only_on_disk(a.prompt(2))
            until(lambda: states.add(a.state) or not rates)
    assert "too_slow" not in states


def test_the_folder_and_its_files_are_private(fleet):
    a = fleet.host()
    a.write(a.prompt(1))
    fleet.objects.path.chmod(0o2770)  # As Kubernetes does for fsGroup.
    until(lambda: not fleet.objects.path.stat().st_mode & 0o077)
    modes = {stat.S_IMODE(one.stat().st_mode) for one in fleet.objects.path.rglob("*")}
    assert modes == {0o600, 0o700}


def test_a_link_in_place_of_the_folder_is_not_followed(fleet, tmp_path, caplog):
    fleet.path.mkdir()
    (tmp_path / "elsewhere").mkdir(0o700)
    fleet.objects.path.symlink_to(tmp_path / "elsewhere")
    a = fleet.host()
    until(lambda: a.state == "failing")
    assert "set option store_url to another directory" in caplog.text
    assert not any((tmp_path / "elsewhere").iterdir())


def test_no_folder_is_made_where_a_volume_is_missing(tmp_path, caplog):
    caplog.set_level(logging.WARNING)
    with Fleet(tmp_path / "mount" / "kv") as fleet:
        a = fleet.host()
        until(lambda: a.state == "failing")
        assert f"{tmp_path}/mount does not exist; mount or create it" in caplog.text
        assert not any(tmp_path.iterdir())
        (tmp_path / "mount").mkdir()
        until(lambda: a.state == "ok")


def test_a_store_must_hold_a_few_blocks(fleet):
    with pytest.raises(ConfigError, match="less than four KV blocks, 128 KiB; raise it"):
        fleet.host(7, sizes=(2 * BLOCK,))
