# SPDX-License-Identifier: Apache-2.0
"""Sets how many examples property tests try, and selects the tests that run.

``UMBP_HYPOTHESIS_PROFILE`` names a Hypothesis profile. The default is ``ci`` if ``CI`` is ``true``,
otherwise ``dev``. ``ci`` always tries the same examples, so only a change of the code can break it.

``tools/run_tests.py`` runs pytest in several environments, and ``UMBP_TESTS`` selects the tests:

* ``shared``: tests that need to run in only one environment, because their module never imports
  vLLM or they are marked ``shared``.
* ``search``: those of them in ``tests/property``. They compute for minutes, and wait for nothing.
* ``profile``: all others.
* ``older``: the same without most tests of whole engines, which run on the newest vLLM. Engines
  with MORI stay, because only one environment has it.

Without the variable all tests run.
"""

import logging
import os
from collections.abc import Iterator

import pytest
from hypothesis import Phase, settings
from vllm_imports import meets_vllm

# Otherwise vLLM handles all log lines, even umbp's, and pytest's caplog sees none.
os.environ["VLLM_CONFIGURE_LOGGING"] = "0"

# No deadlines, because shared machines are slow at times. The blob reproduces a failure anywhere.
settings.register_profile("dev", max_examples=50, deadline=None, print_blob=True)
settings.register_profile("ci", settings.get_profile("dev"), max_examples=500, derandomize=True)
# Like ci, for tests that must fail. It does not shrink the counterexample, which would take longer.
settings.register_profile(
    "mutant", settings.get_profile("ci"), phases=(Phase.explicit, Phase.generate)
)
settings.register_profile("nightly", settings.get_profile("dev"), max_examples=20_000)

settings.load_profile(
    os.environ.get("UMBP_HYPOTHESIS_PROFILE") or ("ci" if os.environ.get("CI") == "true" else "dev")
)


_ENGINES_OF_ALL = ("test_engine_restore.py", "test_hybrid_restore.py")


@pytest.fixture(scope="module")
def quiet_simulation() -> Iterator[None]:
    """Silences vLLM and umbp while a module's simulations run, and leaves loggers as they were."""
    from umbp.sim.driver import quiet

    loggers = [logging.getLogger(name) for name in ("vllm", "umbp")]
    levels = [logger.level for logger in loggers]
    quiet()
    yield
    for logger, level in zip(loggers, levels, strict=True):
        logger.setLevel(level)


def pytest_collection_modifyitems(config: pytest.Config, items: list[pytest.Item]) -> None:
    """Selects the part of the tests that ``UMBP_TESTS`` names."""
    part = os.environ.get("UMBP_TESTS")
    if part is None:
        return
    left_out = [item for item in items if not _belongs_to(part, item)]
    config.hook.pytest_deselected(items=left_out)
    items[:] = [item for item in items if _belongs_to(part, item)]


def _belongs_to(part: str, item: pytest.Item) -> bool:
    folder = item.path.parent.name
    if _is_shared(item):
        return part == ("search" if folder == "property" else "shared")
    if part in ("search", "shared"):
        return False
    if part == "profile" or folder != "e2e":
        return True
    return item.path.name in _ENGINES_OF_ALL or item.get_closest_marker("mori") is not None


def _is_shared(item: pytest.Item) -> bool:
    return item.get_closest_marker("shared") is not None or not meets_vllm(item.path)
