# SPDX-License-Identifier: Apache-2.0
"""Restores from a real disk on vLLM's scheduler: when it is read, and how its tokens count."""

from collections import Counter

import attrs
import managers
import pytest
from waiting import until

from lab.releases import vllm_is_before
from lab.sim.engine import SimEngine
from lab.sim.faults import FaultPlan
from lab.sim.models import EngineOptions, sim_model
from lab.sim.site import SimWorld
from umbp.backends.base import WorkerSite
from umbp.backends.cache.prefetch import Prefetcher
from umbp.backends.memory import DiskPool, MemoryBackend, MemoryOptions
from umbp.connector.scheduler.lookups import OpenLookups

PROMPT = range(100, 150)


@pytest.fixture
def rig(make_rig, tmp_path, monkeypatch):
    """Has the first third of the prompt in host memory, and the rest only on disk."""
    options = {"disk_path": str(tmp_path), "disk_capacity_bytes": 1 << 24}
    # The probe would find deleted files before a load does, and the lookup would miss.
    monkeypatch.setattr("umbp.backends.cache.disk.probe.Probe.run", lambda *_, **__: None)
    site = WorkerSite(0, 1, "cpu", None, "test", 60_000)
    pool = DiskPool(MemoryOptions(capacity_bytes=1 << 20, **options), site)
    monkeypatch.setattr("scheduler_rig.HeldPool", lambda: pool)
    rig = make_rig(counts=True, requests=1, **options)
    rig.add("first", PROMPT)
    finish(rig)
    keys = managers.held_keys(pool._manager.host)
    until(lambda: all(pool._manager.tier.contains(keys)))
    managers.evict(pool._manager.host, keys[len(keys) // 3 :])
    rig.forget_local()
    return rig


@pytest.fixture
def no_read_ahead(monkeypatch):
    """Leaves the disk to the load, even if a slow read of the epoch makes a request wait a step."""
    monkeypatch.setattr(Prefetcher, "_next", lambda _: None)


def finish(rig):
    """Runs until all work has ended. Returns vLLM's tokens by source, and umbp's counters."""
    counts, connector = Counter(), rig.scheduler.connector

    def step():
        rig.schedule()
        counts.update(getattr(rig.scheduler.connector_prefix_cache_stats, "hits_by_source", {}))
        rig.execute()
        return not rig.scheduler.has_requests() and not rig.side.has_open_transfers()

    until(step)
    rig.check_at_rest()
    return counts, connector._reports._read()[0]


@pytest.mark.parametrize("waits", [False, True])
def test_a_request_that_has_waited_reads_nothing_and_its_tokens_still_count_as_disk(
    rig, request, waits
):
    if waits:
        rig.add("ahead", [1], outputs=3)
    else:
        request.getfixturevalue("no_read_ahead")
    rig.add("second", PROMPT)
    if waits:
        before = rig.pool.stats().object_count
        rig.step()
        until(lambda: rig.pool.stats().object_count == 3 * before)
        assert not rig.scheduler.kv_cache_manager.get_block_ids("second")[0]
    sources, counters = finish(rig)
    assert bool(rig.pool.stats().disk.get("objects_from_disk")) != waits
    assert (counters["tokens_restored"], counters["tokens_from_disk"]) == (48, 32)
    assert vllm_is_before(0, 32) or sources == {"host": 16, "disk": 32}

    rig.forget_local()
    rig.add("third", PROMPT)
    sources, counters = finish(rig)
    assert (counters["tokens_restored"], counters["tokens_from_disk"]) == (96, 32)
    assert vllm_is_before(0, 32) or sources == {"host": 48}


@pytest.mark.usefixtures("no_read_ahead")
def test_a_load_that_fails_counts_no_tokens_from_disk(rig, tmp_path):
    for file in tmp_path.rglob("*.data"):
        file.unlink()
    rig.add("second", PROMPT)
    _, counters = finish(rig)
    assert (counters["loads_failed"], counters["tokens_from_disk"]) == (1, 0)


@pytest.mark.usefixtures("quiet_simulation")
def test_tokens_that_were_read_ahead_count_as_disk_in_a_load_inside_a_step(monkeypatch):
    def all_from_disk(lookups, lookup, answer, finish=OpenLookups._finish):
        return finish(lookups, lookup, attrs.evolve(answer, from_disk=answer.present))

    monkeypatch.setattr(OpenLookups, "_finish", all_from_disk)
    monkeypatch.setattr(MemoryBackend, "has_disk", lambda _: True)
    options = EngineOptions(
        load_overlap=True, num_blocks=40, async_scheduling=True, lookup_timeout_ms=1000
    )
    engine = SimEngine(SimWorld(sim_model(options)))
    engine.world.faults.plan = FaultPlan(latency_s=(0.004, 0.004), arrival_s=(0.1, 0.1))
    for outputs in (12, 1, 1, 1):
        engine.add(list(range(1, 42)), outputs)
        engine.drain()
        engine.forget()
    counters = engine.connector._reports._read()[0]
    assert counters["loads_in_step"]
    assert counters["tokens_from_disk"] == counters["tokens_restored"] == 120
