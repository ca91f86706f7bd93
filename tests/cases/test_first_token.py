# SPDX-License-Identifier: Apache-2.0
"""Work that must not come between a request and its first token, or into every step."""

import pytest

from lab.sim.engine import SimEngine
from lab.sim.models import EngineOptions, ModelKind, sim_model
from lab.sim.site import SimWorld

PROMPT = list(range(33))


def refreshes_by_step(rig, monkeypatch, steps):
    counts, plan = [], rig.side.step_metadata

    def note(output):
        metadata = plan(output)
        counts.append(len(metadata.refreshes))
        return metadata

    monkeypatch.setattr(rig.side, "step_metadata", note)
    for _ in range(steps):
        rig.step()
    return counts


@pytest.mark.parametrize(("other", "expected"), [([7], [0, 1, 0]), ([7] * 81, [1, 0, 0])])
def test_a_hit_is_refreshed_after_its_first_token_but_before_a_store(
    make_rig, monkeypatch, other, expected
):
    rig = make_rig()
    rig.serve("first", PROMPT)
    rig.step()
    rig.add("other", other, outputs=8)
    rig.step()
    rig.step()  # The next step stores what this one has filled.
    rig.add("again", PROMPT, outputs=8)
    assert refreshes_by_step(rig, monkeypatch, 3) == expected


@pytest.mark.parametrize(
    ("options", "expected"), [({"eviction_policy": "lru"}, [1, 1]), ({}, [0, 0])]
)
def test_a_quiet_step_refreshes_one_running_request_unless_the_pool_is_known_to_be_large(
    make_rig, monkeypatch, options, expected
):
    rig = make_rig(blocks=32, step_tokens=512, max_pinned_percent=100, **options)
    for number in range(8):
        rig.add(str(number), [number, *PROMPT], outputs=10)
    rig.step()
    rig.step()  # Starts the stores.
    assert refreshes_by_step(rig, monkeypatch, 2) == expected


@pytest.mark.usefixtures("quiet_simulation")
def test_a_restored_state_is_not_stored_again():
    engine = SimEngine(SimWorld(sim_model(EngineOptions(kind=ModelKind.HYBRID, num_blocks=100))))
    stores = []
    for _ in range(2):
        engine.add(PROMPT, 1)
        engine.drain()
        engine.forget()
        stores.append(engine.counters()["stores_started"])
    assert (engine.counters()["tokens_restored"], stores[1]) == (32, stores[0])
