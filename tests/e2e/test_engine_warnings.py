# SPDX-License-Identifier: Apache-2.0
"""Where umbp cannot reach into vLLM, it says so in one line and still restores."""

import pytest
from engine import EngineSettings, full_blocks, prompt

pytestmark = pytest.mark.xslow

NO_PLUGIN = "vLLM has not loaded umbp's plugin"
FOREIGN = "--scheduler-cls is not derived from vLLM's Scheduler"
FOREIGN_ARGUMENTS = {"scheduler_cls": "foreign_scheduler.Scheduler", "async_scheduling": False}


@pytest.mark.parametrize(
    ("settings", "warnings"),
    [
        (EngineSettings(), []),
        (EngineSettings(environment={"VLLM_PLUGINS": ""}), [NO_PLUGIN]),
        (EngineSettings(arguments=FOREIGN_ARGUMENTS), [FOREIGN]),
    ],
    ids=["usual", "no plugin", "foreign scheduler"],
)
def test_an_engine_warns_once_of_what_umbp_cannot_reach(engines, settings, warnings):
    engine, tokens = engines.start(settings), prompt(205, seed=31)
    cold = engine.answer(tokens)
    engine.settle()
    assert engine.reset_local()
    restored = engine.answer(tokens)
    assert (restored.external_tokens, restored.tokens) == (full_blocks(205), cold.tokens)
    lines = engine.log().splitlines()
    assert [one for line in lines for one in (NO_PLUGIN, FOREIGN) if one in line] == warnings
