# SPDX-License-Identifier: Apache-2.0
"""An engine in the caller's process stores what is left when it shuts down."""

from unittest import mock

import pytest
from engine import EngineSettings, full_blocks, prompt

pytestmark = [pytest.mark.slow, pytest.mark.shared]

PROMPTS = [prompt(205, seed) for seed in range(2)]


def answer_and_stop(engine, prompts):
    """Takes no step after the last token, as vLLM's class ``LLM``. Another request is open."""
    answers = engine.finish(*[engine.submit(one, max_tokens=1) for one in prompts])
    engine.submit(prompt(900, seed=9))
    return answers


def test_the_last_call_reaches_the_disk_also_if_its_stores_are_deferred(engines, tmp_path):
    engines.end_started()
    options = {"disk_path": str(tmp_path / "kv"), "disk_capacity_bytes": 1 << 28}
    runs = []
    for count, is_lazy in ((1, False), (2, True), (2, False)):
        engine = engines.process()
        settings = EngineSettings(
            options=options | {"lazy_offload": is_lazy},
            arguments={"max_num_batched_tokens": 256, "num_gpu_blocks_override": 128},
        )
        engine.start(settings, tmp_path / "models")
        runs.append(engine.run(answer_and_stop, PROMPTS[:count]))
        engine.close()
    (first,), (restored, deferred), last = runs
    assert (restored.tokens, restored.external_tokens) == (first.tokens, full_blocks(205))
    assert deferred.external_tokens == 0
    assert (last[1].tokens, last[1].external_tokens) == (deferred.tokens, full_blocks(205))


def interrupt_after_planning(engine, tokens):
    """Ctrl-C comes when umbp has planned the stores of a step, which then never runs."""
    side = engine.scheduler.connector.scheduler_side
    engine.submit(tokens)
    cut = mock.patch.object(type(side._driver), "take_metadata", side_effect=KeyboardInterrupt)
    with cut, pytest.raises(KeyboardInterrupt):
        engine.step()
    return len(side.core.leases)


def test_the_shutdown_after_ctrl_c_stores_nothing_of_the_interrupted_step(engines, tmp_path):
    engines.end_started()
    options = {"disk_path": str(tmp_path / "kv"), "disk_capacity_bytes": 1 << 28}
    first, second = engines.process(), engines.process()
    first.start(EngineSettings(options=options), tmp_path / "models")
    first.answer(PROMPTS[0])
    assert first.run(interrupt_after_planning, PROMPTS[1]) > 0
    first.close()
    second.start(EngineSettings(options=options), tmp_path / "models")
    assert [second.answer(one).external_tokens for one in PROMPTS] == [full_blocks(205), 0]
    second.close()
