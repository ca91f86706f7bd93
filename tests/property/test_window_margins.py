# SPDX-License-Identifier: Apache-2.0
"""With several MTP modules, vLLM keeps tokens below a sliding window. A load fills them, too."""

import pytest
from hypothesis import given
from hypothesis import strategies as st
from sim_scenarios import LAZY_MAX_TOKENS, answer, restored, some_examples

from lab.releases import vllm_is_before
from lab.sim.engine import SimEngine
from lab.sim.models import EngineOptions, ModelKind, sim_model
from lab.sim.site import SimWorld

pytestmark = pytest.mark.usefixtures("quiet_simulation")


@some_examples
@given(st.integers(1, 9), st.integers(20, 50), st.sampled_from((8, 24)), st.booleans())
def test_a_model_with_a_margin_restores_every_block(margin, length, step_tokens, lazy_offload):
    lookahead = 0 if vllm_is_before(0, 34) else margin + 1
    options = EngineOptions(
        kind=ModelKind.WINDOW,
        num_blocks=44,
        max_pinned_percent=100,
        max_tokens=LAZY_MAX_TOKENS,
        step_tokens=step_tokens,
        lazy_offload=lazy_offload,
        margin_tokens=margin,
        hash_lookahead_tokens=lookahead,
    )
    engine = SimEngine(SimWorld(sim_model(options), capacity_objects=4000))
    answer(engine, range(length))
    assert restored(engine, range(length)) == (length - max(1, lookahead)) // 4 * 4
