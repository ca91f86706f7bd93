# SPDX-License-Identifier: Apache-2.0
"""The default policy beside its own LRU, where stores take time and conversations end."""

from unittest import mock

import agent_waves
import attrs
import pytest
from agent_waves import Machine, Wave

from lab.sim.models import ModelKind
from umbp.retention.learning import ReuseModel

pytestmark = pytest.mark.usefixtures("quiet_simulation")

XSLOW = pytest.mark.xslow
HYBRID = Machine(
    kind=ModelKind.HYBRID, gpu_blocks=270, pool_blocks=827, step_tokens=112, block_s=0.00034
)
WINDOW = Machine(kind=ModelKind.WINDOW, gpu_blocks=900, pool_blocks=1700)
SHARING = Wave(agents=20, turns=3, system_tokens=167, first_tokens=(62, 139), pause_s=4)


def most_computed_without_a_miss(wave):
    # A turn has at most 6 new tokens, and may compute those of a block again.
    return wave.agents * (wave.turns - 1) * (6 + 4)


@pytest.fixture
def beside_lru(tmp_path_factory):
    def play(machine, waves, seed):
        return [
            agent_waves.play(machine, waves, tmp_path_factory.mktemp("s"), seed, **options)
            for options in ({}, {"eviction_policy": "lru"})
        ]

    return play


@pytest.mark.slow
@pytest.mark.parametrize(
    ("machine", "waves", "seed"),
    [
        pytest.param(Machine(), [Wave()] * 3, 2, id="dense", marks=XSLOW),
        pytest.param(HYBRID, [SHARING] * 4, 1, id="hybrid with a long system prompt"),
        pytest.param(WINDOW, [Wave()] * 4, 1, id="window", marks=XSLOW),
        pytest.param(
            Machine(pool_blocks=1600),
            [Wave(turns=10, strangers=1)] * 2,
            2,
            id="among strangers",
            marks=XSLOW,
        ),
    ],
)
def test_a_pool_that_holds_all_live_agents_does_as_well_as_lru(beside_lru, machine, waves, seed):
    rounds = list(zip(*beside_lru(machine, waves, seed), strict=True))
    assert max(ours.computed / lru.computed for ours, lru in rounds) <= 1.02
    assert max(ours.stored / lru.stored for ours, lru in rounds) <= 1.02


@pytest.mark.slow
def test_an_exclusive_pool_loses_no_prompt_whose_last_store_is_late(tmp_path):
    """The strangers' stores fill the link, and their prompts the GPU, while a turn ends."""
    machine, wave = Machine(pool_blocks=1300), Wave(turns=10, strangers=1)
    with mock.patch.object(ReuseModel, "wants_exclusive", new=True):
        (outcome,) = agent_waves.play(machine, [wave], tmp_path)
    assert outcome.computed <= most_computed_without_a_miss(wave)


@pytest.mark.xslow
@pytest.mark.parametrize(
    ("machine", "wave"),
    [
        pytest.param(Machine(), Wave(agents=16), id="dense"),
        pytest.param(attrs.evolve(HYBRID, pool_blocks=300), SHARING, id="hybrid"),
        pytest.param(attrs.evolve(WINDOW, gpu_blocks=600, pool_blocks=520), Wave(), id="window"),
    ],
)
def test_a_pool_that_is_too_small_keeps_its_lead(beside_lru, machine, wave):
    ours, lru = (sum(one.computed for one in run) for run in beside_lru(machine, [wave] * 3, 0))
    assert ours < 0.7 * lru


@pytest.mark.slow
def test_a_pool_that_only_its_windows_make_too_small_loses_no_prompt(beside_lru):
    machine, wave = attrs.evolve(WINDOW, gpu_blocks=600, pool_blocks=700), Wave()
    ours, lru = (max(one.computed for one in run) for run in beside_lru(machine, [wave] * 2, 1))
    assert ours <= most_computed_without_a_miss(wave) < lru
