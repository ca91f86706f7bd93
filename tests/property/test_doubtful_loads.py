# SPDX-License-Identifier: Apache-2.0
"""A connector that umbp does not know brings KV of older weights, which no pool may take."""

import random
from unittest import mock

import attrs
import pytest
from hypothesis import given
from hypothesis import strategies as st
from sim_driver import rough_actions, rough_engine
from sim_scenarios import seeds, siblings, some_examples
from soak.actions import apply
from soak.generator import draw
from soak.runner import calm_down

from lab.sim.engine import SimEngine
from lab.sim.models import ModelKind, sim_model
from lab.sim.sibling import SiblingConnector
from umbp.connector.vllm_compat import other_connectors

pytestmark = pytest.mark.usefixtures("quiet_simulation")

OLDER = -1


@pytest.fixture(scope="module", autouse=True)
def older_weights():
    """The simulator follows the age of all KV. Steps may now read any, but pools still may not."""
    write = SiblingConnector._write
    any_age = property(lambda _: OLDER, lambda *_: None)
    with (
        mock.patch.object(
            SiblingConnector,
            "_write",
            lambda other, load: write(other, attrs.evolve(load, weights=OLDER)),
        ),
        mock.patch.object(SimEngine, "_oldest_weights", any_age, create=True),
        mock.patch.object(other_connectors, "is_exact", return_value=False),
    ):
        yield


@pytest.mark.slow
@some_examples
@given(st.data(), st.sampled_from(ModelKind), st.booleans(), seeds)
def test_nothing_that_builds_on_its_loads_is_stored(data, kind, is_lazy, seed):
    sibling = attrs.evolve(data.draw(siblings(kind)), load_percent=25, fail_percent=0)
    fixed = {"lazy_offload": is_lazy, "save_decode_cache": True, "kv_role": "kv_both"}
    options = draw(seed, actions=1, is_quick=True, kind=kind, sibling=sibling, **fixed).options
    engine = rough_engine(sim_model(options), seed)
    for action in rough_actions(random.Random(seed), 40):
        apply(engine, action)
    calm_down(engine)
    engine.close()
