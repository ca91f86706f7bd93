# SPDX-License-Identifier: Apache-2.0
"""A mistake in ``umbp.retention`` costs only hits, and it keeps no record of an ended request."""

import logging
import random

import pytest
from soak.generator import draw
from soak.runner import run
from soak.scenario import Feature
from soak.watcher import Watcher

from lab.sim.engine import SimEngine
from lab.sim.models import sim_model
from lab.sim.options import EngineOptions
from lab.sim.site import SimWorld
from umbp.connector.metadata import DiskSpeed, WorkerMetadata
from umbp.fsm import EpochRaised
from umbp.retention.planner import Retention
from umbp.retention.policy import RetentionPolicy
from umbp.retention.proposals import Refill

pytestmark = pytest.mark.usefixtures("quiet_simulation")

FEATURES = (Feature.SOME_UNSTORED, Feature.ABORTS)


class Reckless(Watcher):
    """Proposes to store all of any request again, from any blocks that it has ever had."""

    promise = "reckless proposals"

    def __init__(self, engine):
        super().__init__(engine)
        self._side, self._random, self._seen = engine.connector.scheduler_side, random.Random(0), []

    def after_schedule(self, batch):
        gpu, requests = self._side._link._gpu, self._side.core.requests
        known = filter(None, (requests.get(work.request_id) for work in batch.work))
        self._seen += [(one, gpu.blocks_of(one)) for one in known]

    def after_complete(self, batch):
        if not (self._seen and batch.work):
            return
        gpu, pick = self._side._link._gpu, self._random.choice
        request, blocks = pick(pick([self._seen, self._seen[-4:]]))
        wanted = dict.fromkeys(range(len(blocks)), range(len(request.source.block_hashes)))
        refill = gpu.refill(Refill(request, blocks, wanted, 1 << 30), may_defer=pick([False, True]))
        self._side._driver.give(refill)
        if refill is not None:
            self.judged.add(batch.number)
        gpu.defer_again(request, [[one.block_id for one in row] for row in blocks])


class NoRecordLeft(Watcher):
    promise = "no record is left"

    def before_close(self):
        retention = self.engine.connector.scheduler_side.retention
        if not self.engine.stopped:
            assert [*retention._records, *retention._started, *retention.refreshes.held] == []
            self.judged.update(one.request_id for one in self.engine.requests)


@pytest.mark.slow
@pytest.mark.parametrize("watcher", [Reckless, NoRecordLeft])
def test_in_random_scenarios(watcher):
    scenarios = (draw(seed, is_quick=True, actions=30, features=FEATURES) for seed in range(24))
    outcomes = [run(one, watchers=[watcher]) for one in scenarios]
    assert sum(one.judged.get(watcher.promise, 0) for one in outcomes) > 50


@pytest.mark.parametrize("is_deferred", [False, True])
@pytest.mark.parametrize("bar", ["", "asks for no store", "is from before a reset"])
def test_a_proposal_stores_only_what_its_request_may_store(bar, is_deferred):
    engine = SimEngine(SimWorld(sim_model(EngineOptions(lazy_offload=is_deferred))))
    side = engine.connector.scheduler_side
    limit = {"kv_transfer_params": {"max_offload_tokens": 0}} if "no store" in bar else None
    engine.add(range(48), 1)  # So that the next request hits on the GPU.
    engine.drain()
    name = engine.add(range(49), 30, sampling={"extra_args": limit}).request_id
    for _ in range(8):
        engine.step()
    request, gpu = side.core.requests[name], side._link._gpu
    gpu.take_deferred()
    if "reset" in bar:
        side._driver.give(EpochRaised(local_cache_kept=False))
    if is_deferred:
        is_taken = gpu.defer_again(request, None) and gpu.has_deferred
    else:
        wanted = {0: range(len(request.source.block_hashes))}
        is_taken = gpu.refill(Refill(request, gpu.blocks_of(request), wanted, 1 << 30)) is not None
    assert is_taken == (not bar)


def test_a_request_from_before_a_reset_leaves_no_record():
    engine = SimEngine(SimWorld(sim_model(EngineOptions())))
    engine.add(range(48), 9)
    engine.step()
    engine.reset()
    engine.drain()
    assert not engine.connector.scheduler_side.retention._records


@pytest.mark.parametrize(
    "broken",
    ["queued", "started", "finished", "drained", "step", "stored", "stores_decode_kv", "note_disk"],
)
def test_an_error_is_logged_once_and_the_engine_goes_on_restoring(broken, monkeypatch, caplog):
    owner = Retention if hasattr(Retention, broken) else RetentionPolicy
    monkeypatch.setattr(owner, broken, lambda *_, **__: 1 / 0)
    engine = SimEngine(SimWorld(sim_model(EngineOptions(save_decode_cache=True))))
    side = engine.connector.scheduler_side
    side._link._strict = False
    with caplog.at_level(logging.WARNING, "umbp"):
        side.take_worker_metadata(WorkerMetadata([], disks=(DiskSpeed(0, {}),)))
        for _ in range(2):
            request = engine.add(range(50), 2)
            engine.drain()
            engine.forget()
    assert request.received == 2
    assert engine.counters()["tokens_restored"] > 0
    assert sum("ZeroDivisionError" in message for message in caplog.messages) == 1
    engine.close()
