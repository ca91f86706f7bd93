# SPDX-License-Identifier: Apache-2.0
"""An engine restores although its scheduler is on a host without workers, as it may with Ray."""

import pytest
from engine import EngineSettings, full_blocks, prompt

pytestmark = pytest.mark.xslow


def test_the_scheduler_looks_up_on_another_host(engines, backend):
    settings = EngineSettings(
        backend=backend,
        arguments={"worker_extension_cls": "separate_hosts.Extension"},
        environment={"VLLM_HOST_IP": "127.0.0.1"},
    )
    engine, tokens = engines.start(settings), prompt(200, seed=1)
    computed = engine.answer(tokens)
    assert engine.reset_local()
    restored = engine.answer(tokens)
    assert (restored.tokens, restored.external_tokens) == (computed.tokens, full_blocks(200))
    assert engine.counters()["lookup_breaker_opened"] == 0  # Only a client of ports counts this.
