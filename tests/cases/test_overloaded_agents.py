# SPDX-License-Identifier: Apache-2.0
"""More agents than the caches hold take turns, under all checks of the soak."""

import random

import pytest
from soak.engine import ScenarioEngine, open_world
from soak.models import model_of
from soak.promises import GivingWayEnds
from soak.runner import WATCHERS
from soak.scenario import Scenario

from lab.releases import hybrid_may_run_ahead
from lab.sim.adapters import adapter_request
from lab.sim.memory import PAGE_BYTES
from lab.sim.models import EngineOptions, ModelKind

pytestmark = pytest.mark.slow

AGENTS, TURNS, POOL_BLOCKS = 16, 6, 200
SIZES = {"num_blocks": 50, "step_tokens": 24, "max_tokens": 128, "max_requests": 2}
PATIENT = {"timeout_ms": 60_000, "lookup_timeout_ms": 60_000}


def serve(**options):
    """Returns how many requests have given way."""
    # A simulated step takes time only while the next one is planned.
    options = EngineOptions(**SIZES, **PATIENT, async_scheduling=True, **options)
    scenario = Scenario(
        options=options, pool_objects=POOL_BLOCKS, step_s=0.1, copy_s=0.002, features="refreshes"
    )
    engine = ScenarioEngine(scenario, open_world(scenario, model_of(scenario)))
    engine.watchers += [watch(engine) for watch in WATCHERS]
    live = {}

    def send(agent, turn, before):
        added = random.Random(f"{agent} {turn}").choices(range(3, 500), k=4 if turn else 64)
        adapter = adapter_request(agent % 3 if options.max_loras else 0)
        live[agent] = turn, engine.add([*before, *added], 2, lora_request=adapter)

    for agent in range(AGENTS):
        send(agent, 0, [])
    for _ in range(20_000):
        engine.step()
        for agent, (turn, request) in [one for one in live.items() if one[1][1].finished]:
            del live[agent]
            if turn < TURNS:
                send(agent, turn + 1, request.source.all_token_ids)
        if not live:
            break
    assert not live
    engine.drain()
    engine.close()
    (watcher,) = (one for one in engine.watchers if isinstance(one, GivingWayEnds))
    return len(watcher.judged)


@pytest.mark.parametrize(
    "options",
    [
        {},
        {"max_loras": 1},
        {"max_loras": 2, "lookup_async": True},
        {"kind": ModelKind.HYBRID},
        {"kind": ModelKind.WINDOW, "load_async": False},
        {"lazy_offload": True, "has_priorities": True},
    ],
    ids=str,
)
def test_all_agents_are_served_although_some_give_way(options):
    if options.get("kind") is ModelKind.HYBRID and not hybrid_may_run_ahead():
        pytest.skip("umbp refuses this set-up on this vLLM")
    assert serve(**options)


def test_what_a_disk_has_is_not_lost(tmp_path):
    def passed(disk_blocks):
        pool = {
            "total_capacity_bytes": 60 * PAGE_BYTES,
            "disk_capacity_bytes": disk_blocks * PAGE_BYTES,
            "disk_path": str(tmp_path / str(disk_blocks)),
            "disk_restore": "always",
            "socket_dir": str(tmp_path),
        }
        return serve(real_pool=tuple(pool.items()))

    # The disk writes in real time, so even a large one may lose a prefix.
    assert passed(200) > passed(4000)
