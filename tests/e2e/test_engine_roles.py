# SPDX-License-Identifier: Apache-2.0
"""A producer restores, a consumer only loads, and an engine without lookups only stores."""

from typing import Any

import pytest
from engine import EngineSettings, prompt
from engine_process import Engines

pytestmark = pytest.mark.xslow

TOKENS = prompt(205, seed=250)
CASES: dict[str, tuple[dict[str, Any], dict[str, Any], bool, bool]] = {
    # transfer configuration, options, looks up, stores
    "producer": ({"kv_role": "kv_producer"}, {}, True, True),
    "consumer": ({"kv_role": "kv_consumer"}, {}, True, False),
    "no_lookup": ({}, {"enable_lookup": False}, False, True),
}


@pytest.mark.parametrize("case", CASES)
def test_an_engine_does_the_work_of_its_role(engines: Engines, case: str) -> None:
    transfer, options, looks_up, stores = CASES[case]
    engine = engines.start(EngineSettings(transfer=transfer, options=options))
    cold = engine.answer(TOKENS)
    assert engine.reset_local()
    again = engine.answer(TOKENS)
    assert again.tokens == cold.tokens
    assert again.external_tokens == (192 if looks_up and stores else 0)
    counters = engine.counters()
    assert (counters["lookups"] > 0) == looks_up
    assert (counters["tokens_stored"] > 0) == stores
    assert engine.unrest() == []
    engine.close()
