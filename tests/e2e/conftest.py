# SPDX-License-Identifier: Apache-2.0
"""Tests on vLLM's real engine, with tiny models on a CPU.

If MORI cannot be loaded, the tests of the ``embedded`` backend are skipped. If
``UMBP_REQUIRE_MORI`` is 1, they fail instead.
"""

import os
from collections.abc import Iterator
from pathlib import Path

import pytest
from engine import EngineSettings
from engine_process import EngineError, EngineProcess, Engines, load_mori
from hybrids import HYBRIDS, MORE_HYBRIDS, Hybrid

from lab.releases import vllm_is_before

pytest.register_assert_rewrite("served_checks")

HERE = Path(__file__).parent


def pytest_collection_modifyitems(items: list[pytest.Item]) -> None:
    for item in items:
        if item.path.is_relative_to(HERE):
            item.add_marker(pytest.mark.e2e)


@pytest.fixture(scope="session")
def engines(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Engines]:
    """Starts engines."""
    engines = Engines(tmp_path_factory.mktemp("engines"))
    yield engines
    engines.close()


@pytest.fixture(scope="module", autouse=True)
def no_engines_left(engines: Engines) -> Iterator[None]:
    """Ends a module's engines. Their counters would depend on which modules a worker has run."""
    yield
    engines.close()


@pytest.fixture(scope="session")
def mori_problem(engines: Engines) -> str | None:
    """Says why MORI cannot be loaded. Another process tries it, because MORI stays loaded."""
    process = engines.process()
    try:
        process.run(load_mori)
    except EngineError as error:
        if error.kind != "BackendUnavailable":
            raise
        return error.message
    finally:
        process.close()
    return None


@pytest.fixture(scope="session")
def needs_mori(mori_problem: str | None) -> None:
    """Skips a test if MORI cannot be loaded, or fails it if MORI is required."""
    if mori_problem is not None and os.environ.get("UMBP_REQUIRE_MORI") == "1":
        pytest.fail(f"UMBP_REQUIRE_MORI is 1, but {mori_problem}", pytrace=False)
    if mori_problem is not None:
        pytest.skip(mori_problem)


@pytest.fixture(scope="module", params=["memory", pytest.param("embedded", marks=pytest.mark.mori)])
def backend(request: pytest.FixtureRequest) -> str:
    """Name of the backend. Every test that uses this fixture runs once per backend."""
    name: str = request.param
    if name == "embedded":
        request.getfixturevalue("needs_mori")
    return name


@pytest.fixture(scope="module", params=HYBRIDS)
def hybrid(request: pytest.FixtureRequest) -> Hybrid:
    """A hybrid model. Every test that uses this fixture runs once per model."""
    hybrid = (HYBRIDS | MORE_HYBRIDS)[request.param]
    if vllm_is_before(*hybrid.release):
        pytest.skip(f"{hybrid.name} needs vLLM {'.'.join(map(str, hybrid.release))}")
    return hybrid


@pytest.fixture
def settings(backend: str) -> EngineSettings:
    """The settings of ``engine``. A module that needs others overrides this fixture."""
    return EngineSettings(backend=backend)


@pytest.fixture
def engine(engines: Engines, settings: EngineSettings) -> Iterator[EngineProcess]:
    """An engine with empty caches. The fixture checks that the test leaves no work behind."""
    yield engines.shared(settings)
    problems = engines.release(settings)
    assert not problems, problems
