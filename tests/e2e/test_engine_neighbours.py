# SPDX-License-Identifier: Apache-2.0
"""Two engines of one model on one host, at the same time and one after the other."""

import pytest
from engine import EngineSettings, full_blocks, prompt
from engine_process import EngineError, Engines

pytestmark = pytest.mark.xslow

TOKENS = prompt(205, seed=190)
COVERED = full_blocks(205)


def test_engines_of_one_configuration_keep_to_their_own_pools(
    engines: Engines, backend: str
) -> None:
    """The second one starts while the first runs, as in a restart that overlaps."""
    settings = EngineSettings(backend=backend)
    first = engines.start(settings)
    cold = first.answer(TOKENS)
    second = engines.start(settings)
    missed = second.answer(TOKENS)
    assert (missed.external_tokens, missed.tokens) == (0, cold.tokens)
    assert second.reset_all()
    # A reset of one engine does not reach the other.
    assert first.reset_local()
    restored = first.answer(TOKENS)
    assert (restored.external_tokens, restored.tokens) == (COVERED, cold.tokens)
    assert second.answer(TOKENS).external_tokens == 0
    first.close()
    assert second.reset_local()
    restored = second.answer(TOKENS)
    assert (restored.external_tokens, restored.tokens) == (COVERED, cold.tokens)
    second.close()


def test_a_second_engine_with_the_same_engine_id_is_refused(engines: Engines, backend: str) -> None:
    settings = EngineSettings(backend=backend, transfer={"engine_id": "chosen"})
    first = engines.start(settings)
    with pytest.raises(EngineError, match="engine_id") as refused:
        engines.start(settings)
    assert refused.value.kind == "ConfigError"
    assert "\n" not in refused.value.message
    assert str(first.process_id) in refused.value.message
    # The first one does not notice.
    cold = first.answer(TOKENS)
    assert first.reset_local()
    restored = first.answer(TOKENS)
    assert (restored.external_tokens, restored.tokens) == (COVERED, cold.tokens)
    first.close()


@pytest.mark.parametrize("end", ["close", "kill"])
def test_the_next_engine_starts_from_nothing(engines: Engines, backend: str, end: str) -> None:
    settings = EngineSettings(backend=backend, transfer={"engine_id": "chosen"})
    first = engines.start(settings)
    cold = first.answer(TOKENS)
    if end == "kill":
        first.kill()
    first.close()
    second = engines.start(settings)
    missed = second.answer(TOKENS)
    assert (missed.external_tokens, missed.tokens) == (0, cold.tokens)
    assert second.reset_local()
    restored = second.answer(TOKENS)
    assert (restored.external_tokens, restored.tokens) == (COVERED, cold.tokens)
    second.close()
