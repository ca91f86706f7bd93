# SPDX-License-Identifier: Apache-2.0
"""A disk never costs the pool above it a hit, and one that keeps up costs no copy.

Prompts come back in a cycle that GPU and pool hold only together, so the pool must be exclusive
unless the disk restores them.
"""

import contextlib
import math
import random

import attrs
import managers
import pytest
from hybrid_queue import steady_engine
from partial_restores import serve
from waiting import PATIENCE_S, until

from lab.sim.memory import PAGE_BYTES
from lab.sim.models import EngineOptions, sim_model
from lab.sim.site import SimWorld
from umbp.backends.base import DISK_READ_RATE
from umbp.backends.cache.disk.tier import DiskTier
from umbp.connector.scheduler import resets
from umbp.connector.scheduler.rates import PrefillTimes

pytestmark = pytest.mark.usefixtures("quiet_simulation")

BLOCKS = 200
PROMPTS = [random.Random(seed).choices(range(3, 500), k=65) for seed in range(17)]
ALL = 64 * len(PROMPTS)
STARVED = {"disk_write_bytes_per_s": 500}


class Site:
    """An engine whose pool has the GPU's size. ``disk`` is in times that size."""

    def __init__(self, folder, disk=0, **extra):
        pool = {"total_capacity_bytes": BLOCKS * PAGE_BYTES, "socket_dir": str(folder), **extra}
        if disk:
            size_bytes = int(disk * BLOCKS * PAGE_BYTES)
            pool |= {"disk_path": str(folder / "disk"), "disk_capacity_bytes": size_bytes}
        options = EngineOptions(
            num_blocks=BLOCKS,
            step_tokens=32,
            lookup_timeout_ms=30_000,
            timeout_ms=30_000,
            real_pool=tuple(pool.items()),
        )
        self.engine = steady_engine(SimWorld(sim_model(options)))
        self.side = self.engine.connector.scheduler_side
        manager = self.engine.workers.connectors[0].worker_side._pool._manager
        self.host, self.writer = (manager.host, manager.tier._writer) if disk else (manager, None)
        self.waits_for_disk = disk and not extra.get("disk_write_bytes_per_s")

    def cycle(self, rounds=3):
        """Returns the tokens that the last round has restored, and the blocks it has stored."""
        for _ in range(rounds):
            restored, before = 0, self.side.counters()["bytes_stored"]
            for prompt in PROMPTS:
                restored += serve(self.engine, prompt)[0]
                if self.waits_for_disk:
                    self.wait_for_disk()
        return restored, (self.side.counters()["bytes_stored"] - before) // PAGE_BYTES

    def wait_for_disk(self):
        until(lambda: not self.writer.backlog.has_work)
        until(lambda: self.writer.begun_s == math.inf)

    def close(self):
        self.engine.close()


@pytest.fixture
def open_site(tmp_path_factory, monkeypatch):
    monkeypatch.setattr(resets, "_WAIT_S", 30)
    folder = tmp_path_factory.mktemp("site")
    return lambda *disk, **options: contextlib.closing(Site(folder, *disk, **options))


@pytest.fixture
def slow_reads(monkeypatch):
    counts = DiskTier.counts
    monkeypatch.setattr(DiskTier, "counts", lambda tier: counts(tier) | {DISK_READ_RATE: 1})
    monkeypatch.setattr(PrefillTimes, "is_known", True)
    monkeypatch.setattr(PrefillTimes, "predict_s", lambda _, begin, end: 0.01 * (end - begin))


def test_without_a_disk_only_an_exclusive_pool_holds_the_cycle(open_site):
    with open_site() as site:
        assert site.cycle()[0] == ALL
    with open_site(eviction_policy="lru") as site:
        assert site.cycle()[0] == 0


@pytest.mark.parametrize(("disk", "options"), [(8, STARVED), (0.5, {})], ids=["starved", "small"])
def test_a_useless_disk_costs_no_hit(open_site, disk, options):
    with open_site(disk, **options) as site:
        assert site.cycle()[0] == ALL


@pytest.mark.usefixtures("slow_reads")
def test_a_disk_that_is_slow_to_read_costs_no_hit(open_site):
    with open_site(8) as site:
        assert site.cycle()[0] == ALL


def test_a_disk_that_keeps_up_costs_no_copy_and_has_every_prompt_after_a_restart(open_site):
    with open_site(8) as site:
        assert site.cycle() == (ALL, 0)
    with open_site(8) as site:
        assert site.cycle(1) == (ALL, 0)


def test_a_disk_that_has_caught_up_gets_new_prompts_at_once(open_site):
    with open_site(8, **STARVED) as site:
        site.cycle()
        assert site.side._lazy.defers
        site.writer._share = attrs.evolve(site.writer._share, write_bytes_per_s=math.inf)
        site.writer._next_write_s, site.waits_for_disk = 0.0, True
        site.cycle(1)
        assert not site.side._lazy.defers


@pytest.mark.usefixtures("slow_reads")
def test_a_disk_that_is_slow_to_read_gets_new_prompts_at_once(open_site):
    with open_site(8) as site:
        site.cycle(2)
        assert site.side.retention.policy.is_exclusive
        serve(site.engine, last := [7] * 65)
    with open_site(8, disk_restore="always") as site:
        assert serve(site.engine, last)[0] == 64


@pytest.mark.usefixtures("slow_reads")
def test_a_running_prompt_that_the_disk_has_takes_no_room_in_an_exclusive_pool(open_site):
    with open_site(8) as site:
        site.cycle(3)
        request = site.engine.add(random.Random(99).choices(range(3, 500), k=97), 30)
        for _ in range(12):
            site.engine.step()
            site.wait_for_disk()
        assert request.received
        for one in PROMPTS[:3]:  # Their blocks need room in the pool.
            site.engine.add(one, 1)
        for _ in range(12):
            site.engine.step()
        assert not request.finished
        in_pool = b"".join(managers.held_keys(site.host))
        hashes = request.source.block_hashes[:24]
        assert sum(one in in_pool for one in hashes) <= len(hashes) / 2


def test_an_orderly_shutdown_writes_all_that_only_the_gpu_has(open_site, monkeypatch):
    monkeypatch.setattr("umbp.backends.cache.disk.tier._SHUTDOWN_S", PATIENCE_S)
    pool = {"total_capacity_bytes": BLOCKS // 2 * PAGE_BYTES}
    with open_site(8, **pool, **STARVED) as site:
        site.cycle()
        assert site.side._lazy.defers
        site.side.store_deferred()
        until(lambda: not (site.engine.step() or site.side.has_open_transfers()))
    with open_site(8, disk_restore="always") as site:
        assert [serve(site.engine, one)[0] for one in PROMPTS[-10:]] == [64] * 10


@pytest.mark.parametrize("is_slow", [False, True])
def test_a_hit_on_the_gpu_refills_host_memory_only_if_the_disk_is_slow(open_site, request, is_slow):
    if is_slow:
        request.getfixturevalue("slow_reads")
    with open_site(8) as site:
        serve(site.engine, PROMPTS[0])
        until(lambda: not site.writer.backlog.has_work and site.writer.begun_s == math.inf)
        managers.evict(site.host, keys := managers.held_keys(site.host))
        serve(site.engine, PROMPTS[0])
        assert any(site.host.lookup(keys[:16])) == is_slow
