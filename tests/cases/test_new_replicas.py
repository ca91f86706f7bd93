# SPDX-License-Identifier: Apache-2.0
"""A new replica reads its store only where that pays, from its first request on."""

import contextlib
import math
import random
from types import SimpleNamespace

import msgspec
import pytest
from partial_restores import serve
from waiting import until

from lab.sim.engine import SimEngine
from lab.sim.models import EngineOptions, sim_model
from lab.sim.site import SimWorld
from umbp.backends.cache.store import pace, packs
from umbp.backends.cache.store.folder import Folder
from umbp.backends.disk_state import DiskState
from umbp.backends.records import PrefillRate
from umbp.connector.scheduler import rates
from umbp.connector.scheduler.prefill_watch import PrefillWatch
from umbp.connector.scheduler.rates import PrefillTimes

pytestmark = pytest.mark.usefixtures("quiet_simulation")

PROMPT = random.Random(0).choices(range(3, 500), k=81)


@pytest.fixture
def start(tmp_path, monkeypatch):
    """Gives a function that starts a replica. An earlier one has left the prompt in the store.

    The store reads that prompt in two seconds.
    """
    # The replicas' own small steps make prefill seem very slow.
    monkeypatch.setattr(PrefillTimes, "predict_s", lambda _, begin, end: 0.5 * (end - begin))
    objects, complete = Folder(tmp_path), SimEngine.complete

    def complete_later(engine):
        engine.world.clock.advance(0.001)
        complete(engine)

    monkeypatch.setattr(SimEngine, "complete", complete_later)

    def make(**extra):
        pool = {"total_capacity_bytes": "16MiB", "store_capacity_bytes": "64MiB", **extra}
        options = EngineOptions(
            num_blocks=200,
            step_tokens=96,
            lookup_timeout_ms=30_000,
            timeout_ms=30_000,
            real_pool=tuple({"store_url": str(tmp_path), **pool}.items()),
        )
        return contextlib.closing(SimEngine(SimWorld(sim_model(options))))

    with make() as first:
        serve(first, PROMPT)
        until(lambda: any(objects.paths(pace.FOLDER)))
    (path,) = objects.paths(pace.FOLDER)
    assert msgspec.json.decode(objects.get(path))["tokens_per_s"] == 2
    size_bytes = sum(packs.Pack.parse(one).size_bytes for one in objects.paths(packs.FOLDER))
    monkeypatch.setattr(pace, "sample_rate", lambda *_: size_bytes // 2)

    @contextlib.contextmanager
    def start(tokens_per_s, **extra):
        expected = PrefillRate(tokens_per_s, tokens_per_s * size_bytes // len(PROMPT))
        objects.put(path, msgspec.json.encode(expected))
        with make(**extra) as engine:
            serve(engine, [1, 2])  # A real engine's workers greet its scheduler with the rates.
            yield engine

    return start


def state_of(engine):
    return engine.workers.connectors[0].worker_side._pool._manager.tier._health.state


@pytest.mark.parametrize("has_warmed_up", [False, True])
@pytest.mark.parametrize(("tokens_per_s", "restores"), [(20, True), (1000, False)])
def test_the_speed_of_earlier_replicas_decides(start, tokens_per_s, restores, has_warmed_up):
    with start(tokens_per_s) as engine:
        if has_warmed_up:
            serve(engine, PROMPT[::-1])
        assert (serve(engine, PROMPT)[0] > 60) == restores
        until(lambda: state_of(engine) is (DiskState.OK if restores else DiskState.TOO_SLOW))


def test_a_step_that_fills_the_gpu_outweighs_earlier_replicas(start, monkeypatch):
    monkeypatch.setattr(rates, "_FILLING_TOKENS", 50)
    with start(1000) as engine:
        serve(engine, PROMPT[::-1])
        until(lambda: state_of(engine) is DiskState.OK)
        assert serve(engine, PROMPT)[0] > 60


def test_the_share_of_prefill_follows_the_last_half_minute():
    core = SimpleNamespace(steps=SimpleNamespace(oldest=math.inf))
    watch = PrefillWatch(core)
    for second in range(300):
        step = SimpleNamespace(number=second, tokens=4096, planned_s=second, seconds=0.6)
        watch._timed.append((step, 2048))
    watch.time_steps()
    assert watch.busy_share(299.5) == pytest.approx(0.6, rel=0.02)
    assert watch.busy_share(400) < 0.05


def test_the_option_restores_from_a_store_that_is_too_slow(start):
    with start(1000, disk_restore="always") as engine:
        assert serve(engine, PROMPT)[0] > 60
        until(lambda: state_of(engine) is DiskState.OK)
