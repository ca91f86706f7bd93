# SPDX-License-Identifier: Apache-2.0
"""vLLM's scheduler with real pools and disks. The disk's rate and that of computing are given."""

import contextlib
import json
import random
import time
from unittest import mock

import managers
import pytest
from partial_restores import serve
from sim_resets import checked_reset
from waiting import until

from lab.sim.engine import SimEngine
from lab.sim.models import EngineOptions, ModelKind, sim_model
from lab.sim.site import SimWorld
from umbp.backends.base import DISK_READ_RATE
from umbp.backends.cache.disk.tier import DiskTier
from umbp.connector.scheduler import resets
from umbp.connector.scheduler.rates import PrefillTimes
from umbp.explain.lookups import read_lookups
from umbp.fsm.disk_reads import SHORT_S

pytestmark = pytest.mark.usefixtures("quiet_simulation")

SLOW, FAST = 1, 1 << 40
PROMPT = random.Random(0).choices(range(3, 500), k=81)


class Site:
    def __init__(self, folder, rates, options, extra):
        pool = {"total_capacity_bytes": "16MiB", "disk_capacity_bytes": "64MiB", **extra}
        options = EngineOptions(
            num_blocks=200,
            step_tokens=96,
            lookup_timeout_ms=30_000,
            timeout_ms=30_000,
            real_pool=tuple({"disk_path": str(folder), **pool}.items()),
            **options,
        )
        self.engine, self.rates = SimEngine(SimWorld(sim_model(options))), rates
        pools = (one.worker_side._pool for one in self.engine.workers.connectors)
        self.managers = [one._manager for one in pools if hasattr(one._manager, "tier")]
        serve(self.engine, PROMPT)
        self.keys = [managers.held_keys(one.host) for one in self.managers]
        checked_reset(self.engine, connector=False)
        self.whole = serve(self.engine, PROMPT)[0]
        assert self.whole > 60

    def spill(self, tokens=range(81), ranks=slice(None)):
        """Leaves these tokens only on disk."""
        unit = self.engine.world.model.hash_tokens
        hashes = self.engine.requests[0].source.block_hashes
        spilled = tuple(one for at, one in enumerate(hashes) if at * unit in tokens)
        for manager, keys in list(zip(self.managers, self.keys, strict=True))[ranks]:
            until(lambda: all(manager.tier.contains(keys)))  # noqa: B023
            held = managers.held_keys(manager.host)
            managers.evict(manager.host, [key for key in held if key.endswith(spilled)])
        checked_reset(self.engine, connector=False)

    def set_rate(self, bytes_per_s):
        self.rates[0] = bytes_per_s
        serve(self.engine, [1, 2])

    @property
    def left(self):
        return self.engine.counters()["tokens_left_on_disk"]


@pytest.fixture
def make_site(tmp_path, monkeypatch):
    rates, counts = [0], DiskTier.counts
    monkeypatch.setattr(DiskTier, "counts", lambda tier: counts(tier) | {DISK_READ_RATE: rates[0]})
    monkeypatch.setattr(PrefillTimes, "predict_s", lambda _, begin, end: 0.01 * (end - begin))
    # A request that waited a step for the epoch file would be read ahead, at the disk's real rate.
    monkeypatch.setattr(resets, "_WAIT_S", 30)
    with contextlib.ExitStack() as sites:

        def make(extra=None, **options):
            site = Site(tmp_path / "disk", rates, options, extra or {})
            sites.callback(site.engine.close)
            return site

        yield make


@pytest.mark.parametrize(
    "options",
    [
        {},
        {"ranks": 2, "async_scheduling": True},
        {"kind": ModelKind.LATENT, "ranks": 2},
        {"kind": ModelKind.HYBRID},
        {"kind": ModelKind.WINDOW, "pp_size": 2},
    ],
    ids=["dense", "two ranks", "one copy", "hybrid", "window in two stages"],
)
def test_only_a_slow_disk_keeps_its_tokens(make_site, options):
    site = make_site(**options)
    for rate in (0, FAST):
        site.set_rate(rate)
        site.spill()
        assert (serve(site.engine, PROMPT)[0], site.left) == (site.whole, 0)

    site.set_rate(SLOW)
    site.spill()
    assert (serve(site.engine, PROMPT)[0], site.left) == (0, site.whole)
    checked_reset(site.engine, connector=False)
    assert (serve(site.engine, PROMPT)[0], site.left) == (site.whole, site.whole)


def test_host_memory_gives_its_part_if_every_rank_has_it(make_site, tmp_path):
    reports = tmp_path / "reports"
    reports.mkdir(mode=0o700)
    site = make_site({"report_dir": str(reports), "explain_lookups": 9}, ranks=2)
    site.set_rate(SLOW)
    site.spill(range(40, 81), ranks=slice(1, 2))
    assert (serve(site.engine, PROMPT)[0], site.left) == (40, site.whole - 40)
    site.engine.connector._report_files.write.flush(30)
    (log,) = reports.glob("*.lookups.jsonl")
    assert json.loads(log.read_text().splitlines()[-1])["first_missing"] is None
    *_, last = read_lookups(log)
    assert last.why.startswith(f"the disk or the store has {site.whole - 40} more tokens")
    assert last.cause == "slow_disk"


def test_an_early_block_is_read_for_the_many_that_follow_it_in_memory(make_site):
    site = make_site()
    unit = site.engine.world.model.hash_tokens
    site.spill([unit, *range(48, 81)])
    # The disk knows an object's size only once it has written it, which `spill` waits for.
    object_bytes = site.managers[0].tier.object_bytes(site.keys[0][0])
    site.set_rate(int(object_bytes / 0.3))
    assert serve(site.engine, PROMPT)[0] == 48


def test_the_option_restores_all(make_site):
    site = make_site({"disk_restore": "always"})
    site.set_rate(SLOW)
    site.spill()
    assert (serve(site.engine, PROMPT)[0], site.left) == (site.whole, 0)


@pytest.mark.parametrize("lookup_async", [False, True])
def test_a_request_restores_what_the_disk_has_read_while_it_waited(make_site, lookup_async):
    """It lacks room, so vLLM has asked about it before the disk has read anything."""
    site = make_site(lookup_async=lookup_async)
    engine, (manager,) = site.engine, site.managers
    site.set_rate(SLOW)
    site.spill()
    # The audit counts blocks, so only vLLM's refusal says that there is no room.
    with mock.patch.object(engine.scheduler.kv_cache_manager, "allocate_slots", return_value=None):
        engine.add(PROMPT, 3)
        until(lambda: engine.step() or all(manager.host.lookup(site.keys[0])))
        site.rates[0] += 1
        time.sleep(1.5 * SHORT_S)
        engine.step()
    assert (serve(engine, None)[0], site.left) == (site.whole, 0)
    assert not manager.stats().disk.get("objects_from_disk")
