# SPDX-License-Identifier: Apache-2.0
"""Several engines on one server: what they share, what they do not, and when the server ends."""

import logging
import stat
import threading
from collections import Counter
from concurrent.futures import ThreadPoolExecutor
from fractions import Fraction

import pytest
from disk_rig import BLOCK, NAMESPACE, DiskRig, prompt, snapshot
from shared_rig import has_ended
from waiting import PATIENCE_S, until

from umbp.backends.base import (
    DISK_READ_RATE,
    FROM_DISK,
    HostSite,
    PoolSite,
    PoolStats,
    Prefix,
    PrefixUse,
)
from umbp.backends.cache.client import CacheClient
from umbp.backends.shared import SharedPoolBackend
from umbp.backends.shared_epoch import EpochStart
from umbp.backends.sharing import pool as pool_module
from umbp.backends.sharing.messages import REST_S
from umbp.backends.sharing.options import SharedOptions
from umbp.backends.sharing.tally import BusyTime, PoolTally
from umbp.errors import ConfigError

pytestmark = pytest.mark.slow

OTHER = bytes(range(100, 116))


def of_other(keys):
    return [OTHER + key.removeprefix(NAMESPACE) for key in keys]


def test_engines_that_start_at_once_get_one_server_which_ends_after_the_last(host):
    with ThreadPoolExecutor(3) as threads:
        first, second, third = threads.map(lambda _: host.rank(), range(3))
    server = host.server_id
    first.store(prompt(1))
    first.close()
    assert second.restore(prompt(1)) == third.restore(prompt(1)) == 16
    second.close()
    assert third.restore(prompt(1)) == 16
    third.close()
    assert not list(host.folder.glob("pool*"))
    until(lambda: has_ended(server))


def test_each_model_gets_a_pool_of_its_own_without_an_address(host):
    options = SharedOptions(capacity_bytes=20 * BLOCK)
    ours, sibling = host.rank(options), host.rank(options)
    other = host.rank(options, namespace=OTHER, sizes=(BLOCK // 2,))
    ours.store(prompt(1))
    for number in range(4):
        other.store(of_other(prompt(number)))
    assert sibling.restore(prompt(1)) == 16


def test_the_oldest_prompt_of_any_engine_loses_its_end_whatever_its_priority(host):
    first, second = host.rank(host.options(40)), host.rank(host.options(40))
    for rank, number, priority in ((first, 1, 1e6), (second, 2, 1.0)):
        rank.store(prompt(number))
        rank.pool.refresh(Prefix(prompt(number), PrefixUse.IDLE, "id", priority)).result()
    second.store(prompt(3))
    assert [first.restore(prompt(number)) for number in (1, 2, 3)] == [8, 16, 16]


def test_ranks_with_other_sizes_and_shares_each_have_their_own_part_of_the_memory(host):
    pools = (PoolSite((0,), Fraction(1, 3)), PoolSite((1, 2), Fraction(2, 3)))
    sizes = (BLOCK // 2, BLOCK, BLOCK)

    def engine():
        options = host.options(48)
        return [
            host.rank(options, rank=rank, rank_count=3, pools=pools, sizes=(sizes[rank],))
            for rank in range(3)
        ]

    writers, readers = engine(), engine()
    for rank in (0, 1):
        writers[rank].store(prompt(1, 32, rank=rank))
    keys = [prompt(1, 32, rank=shard) for shard in (0, 1, 1)]
    assert [one.restore(own) for one, own in zip(readers, keys, strict=True)] == [32] * 3
    assert [one.pool.stats().is_reported_elsewhere for one in writers] == [False, False, True]


def test_a_reset_frees_the_objects_of_its_own_model_only(host):
    ours, other = host.rank(), host.rank(namespace=OTHER)
    ours.store(prompt(1, epoch=5))
    other.store(of_other(prompt(1, epoch=5)))
    ours.pool.drop_epoch(5)
    until(lambda: not any(other.pool.contains(prompt(1, epoch=5))))
    assert other.restore(of_other(prompt(1, epoch=5))) == 16


def test_a_reset_empties_the_disk_of_its_own_model_only(host):
    options = host.options(**host.disk())
    ours, other = host.rank(options), host.rank(options, namespace=OTHER)
    source = SharedPoolBackend.open_epoch(options)
    source.narrow_to(NAMESPACE)
    old = source.current()
    ours.write(prompt(1, epoch=old))
    other.store(theirs := of_other(prompt(1, epoch=old)))
    until(lambda: ours.count("disk_objects") == 32)
    ours.pool.enter_epoch(EpochStart(NAMESPACE, source.advance(), is_reset=True))
    ours.pool.drop_epoch(old)
    until(lambda: not any(ours.pool.contains(prompt(1, epoch=old))))
    ours.close()
    other.close()
    assert host.rank(options, namespace=OTHER).restore(theirs) == 16


def test_only_one_engine_counts_what_the_disk_evicts_and_loses(host):
    options = host.options(256, **host.disk(64))
    first, second = host.rank(options), host.rank(options)
    for number in range(6):
        second.store(prompt(number))
    until(lambda: first.count("objects_evicted_from_disk"))
    for file in host.folder.rglob("*.data"):
        file.unlink()
    until(lambda: first.count("objects_damaged"))
    assert second.count("objects_evicted_from_disk") == second.count("objects_damaged") == 0
    until(lambda: second.count("all_objects_damaged"))


def test_the_sum_over_engines_counts_the_pool_once_also_after_the_first_has_left(host):
    first, second = host.rank(host.options(16)), host.rank(host.options(16))
    for number in range(3):
        second.store(prompt(number))
    until(lambda: first.pool.stats().evicted_count == 32)
    assert second.pool.stats().evicted_count == 0
    assert [one.pool.stats().is_reported_elsewhere for one in (first, second)] == [False, True]
    first.close()
    until(lambda: not second.pool.stats().is_reported_elsewhere)
    second.store(prompt(3))
    stats = second.pool.stats()
    assert (stats.evicted_count, stats.capacity_bytes, stats.object_count) == (16, 16 * BLOCK, 16)


def test_the_sum_of_gauges_follows_the_pool_while_the_oldest_engine_rests(host):
    first, second = host.rank(), host.rank()

    def report(rank):
        stats = rank.pool.stats()
        gauges = {"capacity": stats.capacity_bytes, "objects": stats.object_count}
        return Counter(rank.pool.share_gauges({} if stats.is_reported_elsewhere else gauges))

    first.store(prompt(1))
    frozen = report(first)
    assert frozen == {"capacity": 64 * BLOCK, "objects": 16}
    second.store(prompt(2))
    first.pool._tally.reported_s -= REST_S
    until(lambda: frozen + report(second) == {"capacity": 64 * BLOCK, "objects": 32})
    # It wakes, and takes the pool back.
    until(lambda: (report(first), report(second)) == (frozen + Counter(objects=16), {}))


def test_every_engine_hears_of_an_eviction(host):
    ranks = [host.rank(host.options(16)) for _ in range(2)]
    ranks[0].store(prompt(1))
    ranks[1].store(prompt(2))
    for rank in ranks:
        gone = []
        until(lambda rank=rank, gone=gone: gone.extend(rank.pool.take_evictions()) or gone[15:])
        assert sorted(gone) == prompt(1)


@pytest.mark.xslow
@pytest.mark.parametrize(
    ("details", "problem"),
    [
        ({"sizes": (2 * BLOCK,)}, "blocks have 16,384 bytes, and this engine's have 32,768; give"),
        ({"rank_count": 2}, "has 1 rank, and this engine has 2; give it a server of its own"),
        ({"shards": {0: (0,)}}, "spreads its KV over its ranks in another way"),
    ],
)
def test_a_model_that_the_server_cannot_hold_is_refused_and_harms_no_other(host, details, problem):
    host.serve()
    first = host.rank(host.options(None))
    first.store(prompt(1))
    with pytest.raises(ConfigError, match=problem):
        host.rank(host.options(None), **details)
    assert first.restore(prompt(1)) == 16


def test_a_refused_first_engine_does_not_decide_what_the_server_holds(host):
    host.serve(8 * BLOCK)
    with pytest.raises(ConfigError, match="128 KiB for each rank, less than one KV block, 144 KiB"):
        host.rank(host.options(None), sizes=(9 * BLOCK,))
    host.rank(host.options(None)).store(prompt(1, 4))


def test_a_server_whose_only_engine_is_refused_ends(host):
    with pytest.raises(ConfigError, match="disk_capacity_bytes gives each rank 16 KiB"):
        host.rank(host.options(**host.disk(1)))
    until(lambda: not list(host.folder.glob("pool*")))


def test_an_engine_of_another_protocol_is_told_to_restart_the_server(host, monkeypatch):
    host.serve()
    monkeypatch.setattr(pool_module, "VERSION", 1)
    with pytest.raises(ConfigError, match="restart the server with the engine's release"):
        host.rank(host.options(None))


def test_an_engine_with_other_settings_is_warned_and_joins(host, caplog):
    host.rank().store(prompt(1))
    assert not caplog.messages
    assert host.rank(host.options(128)).restore(prompt(1)) == 16
    assert "has 1 MiB of memory, and keeps the settings" in caplog.text
    assert host.rank(host.options(**host.disk())).restore(prompt(1)) == 16
    assert caplog.text.count("keeps the settings") == 2


def test_only_the_servers_user_reaches_it(host):
    host.rank()
    assert stat.S_IMODE(host.address.path.stat().st_mode) == 0o600
    host.folder.chmod(0o755)
    for options in (host.options(), host.options(None)):
        with pytest.raises(ConfigError, match="has mode 0755 and must have 0700"):
            host.rank(options)


def test_a_disk_of_backend_memory_is_used_and_can_go_back(host):
    with DiskRig(host.folder / "disk") as private:
        private.write(prompt(1))
    rank = host.rank(host.options(**host.disk()))
    assert rank.pool.tiers_of(prompt(1)) == bytes([FROM_DISK] * 16)
    assert rank.pool.only_on_disk(prompt(1)) == [True] * 16
    assert rank.restore(prompt(1)) == rank.count("objects_from_disk") == 16
    rank.store(prompt(2))
    rank.close()  # It waits for the server, which writes the last prompt.
    with DiskRig(host.folder / "disk") as private:
        assert private.restore(prompt(1)) == private.restore(prompt(2)) == 16


def test_a_disk_of_data_parallel_engines_is_refused_and_stays_as_it_is(host):
    for dp_index in range(2):
        with DiskRig(host.folder / "disk", dp_index=dp_index) as private:
            private.write(prompt(dp_index))
    folders = list((host.folder / "disk").glob("*/dp*"))
    before, options = list(map(snapshot, folders)), host.options(**host.disk())
    problem = "2 data-parallel engines .* umbp disk .* --remove"
    with pytest.raises(ConfigError, match=problem):
        SharedPoolBackend.check_host(options, HostSite(rank_count=1))
    with pytest.raises(ConfigError, match=problem):
        host.rank(options)
    assert list(map(snapshot, folders)) == before


def test_engines_log_and_report_what_is_wrong_with_the_servers_disk(host, caplog):
    caplog.set_level(logging.INFO)
    with DiskRig(host.folder / "disk"):
        rank = host.rank(host.options(**host.disk()))
        assert rank.state == "held"
        assert "the pool's server: another engine uses option disk_path" in caplog.text
    until(lambda: rank.state == "ok" and "this one does now" in caplog.text)
    assert caplog.text.count("another engine uses") == 1


def test_an_engine_counts_as_a_reader_while_its_load_waits_for_the_disk(host, monkeypatch):
    with DiskRig(host.folder / "disk") as private:
        private.write(prompt(1))
    reader, other = (host.rank(host.options(**host.disk())) for _ in range(2))
    is_read, promote = threading.Event(), CacheClient.promote
    monkeypatch.setattr(CacheClient, "promote", lambda *a: is_read.wait(PATIENCE_S) and promote(*a))
    with ThreadPoolExecutor(1) as thread:
        load = thread.submit(reader.restore, prompt(1))
        until(lambda: other.pool._tally.other_readers > 0.99)
        assert reader.pool._tally.other_readers == 0
        is_read.set()
        assert load.result() == 16
    until(lambda: other.pool._tally.other_readers == 0)


@pytest.mark.parametrize(("readers", "rate"), [(0, 800), (0.25, 640), (7, 100)])
def test_an_engine_expects_only_its_share_of_the_disks_rate(readers, rate):
    tally = PoolTally(has_disk=True)
    tally.other_readers = readers
    tally.note(PoolStats(1, disk={DISK_READ_RATE: 800}), is_reporter=False)
    assert tally.stats.disk[DISK_READ_RATE] == rate


def test_reads_that_overlap_count_their_time_once():
    times = iter([0, 1, 2, 3, 4, 5, 8, 8])
    reads = BusyTime(lambda: next(times))
    with reads.call():
        with reads.call():
            pass
        assert reads.take_share() == 3 / 4
    assert (reads.take_share(), reads.take_share()) == (1 / 4, 0)
