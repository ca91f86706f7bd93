# SPDX-License-Identifier: Apache-2.0
"""Sets how many examples property tests try, and selects the tests that run.

``UMBP_HYPOTHESIS_PROFILE`` names a Hypothesis profile. The default is ``ci`` if ``CI`` is ``true``,
otherwise ``dev``. ``ci`` always tries the same examples, so only a change of the code can break it.

``UMBP_TESTS`` selects one of the parts in ``support/suite_parts.py``. Without it, all tests run.
"""

import gc
import logging
import os
from collections.abc import Iterator

import lean_vllm
import pytest
from hypothesis import HealthCheck, Phase, settings
from suite_parts import parts_of

# Otherwise vLLM handles all log lines, even umbp's, and pytest's caplog sees none.
os.environ["VLLM_CONFIGURE_LOGGING"] = "0"
# Otherwise PyTorch's idle threads spin, and take the processor from tests that run beside them.
os.environ.setdefault("OMP_WAIT_POLICY", "PASSIVE")
lean_vllm.install()
os.environ["PYTHONPATH"] = os.pathsep.join(
    filter(None, [os.environ.get("PYTHONPATH"), os.path.dirname(lean_vllm.__file__)])
)

# No deadlines, because shared machines are slow at times. The blob reproduces a failure anywhere.
settings.register_profile(
    "dev",
    max_examples=50,
    deadline=None,
    print_blob=True,
    suppress_health_check=[*settings.default.suppress_health_check, HealthCheck.too_slow],
)
settings.register_profile("ci", settings.get_profile("dev"), max_examples=500, derandomize=True)
# For older releases of vLLM, while the newest tries all examples.
settings.register_profile("older", settings.get_profile("ci"), max_examples=50)
# Like ci, for tests that must fail. It does not shrink the counterexample, which would take longer.
settings.register_profile(
    "mutant", settings.get_profile("ci"), phases=(Phase.explicit, Phase.generate)
)
settings.register_profile("nightly", settings.get_profile("dev"), max_examples=20_000)

settings.load_profile(
    os.environ.get("UMBP_HYPOTHESIS_PROFILE") or ("ci" if os.environ.get("CI") == "true" else "dev")
)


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


@pytest.hookimpl(trylast=True)  # Folders add their markers first.
def pytest_collection_modifyitems(config: pytest.Config, items: list[pytest.Item]) -> None:
    """Selects the part of the tests that ``UMBP_TESTS`` names."""
    part = os.environ.get("UMBP_TESTS")
    if part is None:
        return
    left_out = [item for item in items if not _belongs_to(part, item)]
    config.hook.pytest_deselected(items=left_out)
    items[:] = [item for item in items if _belongs_to(part, item)]


def pytest_collection_finish(session: pytest.Session) -> None:
    """Keeps the garbage collector from looking through PyTorch and vLLM again and again."""
    gc.freeze()
    session.config.add_cleanup(gc.unfreeze)  # Otherwise Triton reports leaks at the exit.


def _belongs_to(part: str, item: pytest.Item) -> bool:
    return part in parts_of(item.path, {marker.name for marker in item.iter_markers()})
