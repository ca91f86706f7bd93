# SPDX-License-Identifier: Apache-2.0
"""Sets how many examples property tests try, and selects the tests that run.

``UMBP_HYPOTHESIS_PROFILE`` names a Hypothesis profile. The default is ``ci``, which always tries
the same examples, so only a change of the code can break it. ``make prove`` uses ``long``, which
does so, too. ``dev`` and ``nightly`` draw new examples.

``support/selection.py`` says which tests run.
"""

import gc
import logging
import os
import signal
from collections.abc import Iterator
from pathlib import Path

import any_host
import lean_imports
import lean_vllm
import newer_python
import pytest
import selection
from hypothesis import HealthCheck, Phase, settings
from hypothesis.internal.conjecture import providers
from suite import processors

# Otherwise vLLM handles all log lines, even umbp's, and pytest's caplog sees none.
os.environ["VLLM_CONFIGURE_LOGGING"] = "0"
# Otherwise PyTorch's idle threads spin, and take the processor from tests that run beside them.
os.environ.setdefault("OMP_WAIT_POLICY", "PASSIVE")
# A shell's background job ignores Ctrl-C, and so would every program that a test interrupts.
if signal.getsignal(signal.SIGINT) is signal.SIG_IGN:
    signal.signal(signal.SIGINT, signal.default_int_handler)
any_host.set_defaults()
lean_vllm.install()
lean_imports.keep_entry_points()
newer_python.install()
# The programs that tests start import `startup`'s modules and `lab`, which no environment has.
_FOLDERS = [str(Path(lean_vllm.__file__).parent), str(Path(__file__).parents[1])]
os.environ["PYTHONPATH"] = os.pathsep.join(filter(None, [os.environ.get("PYTHONPATH"), *_FOLDERS]))

# No deadlines, because shared machines are slow at times. The blob reproduces a failure anywhere.
settings.register_profile(
    "dev",
    max_examples=50,
    deadline=None,
    print_blob=True,
    derandomize=False,  # Hypothesis has another default where the variable CI is set.
    suppress_health_check=[*settings.default.suppress_health_check, HealthCheck.too_slow],
)
settings.register_profile("ci", settings.get_profile("dev"), derandomize=True)
settings.register_profile("long", settings.get_profile("ci"), max_examples=500)
# For tests that must fail. It does not shrink the counterexample, which would take longer.
settings.register_profile(
    "mutant", settings.get_profile("long"), phases=(Phase.explicit, Phase.generate)
)
settings.register_profile("nightly", settings.get_profile("dev"), max_examples=20_000)

settings.load_profile(os.environ.get("UMBP_HYPOTHESIS_PROFILE") or "ci")
if settings.default.derandomize:
    # Hypothesis also draws the literals of all imported modules of the project. Which those are
    # depends on the files that a worker has run before.
    providers.is_local_module_file = lambda _: False


@pytest.fixture(scope="module")
def quiet_simulation() -> Iterator[None]:
    """Silences vLLM and umbp while a module's simulations run, and leaves loggers as they were."""
    from lab.sim import quiet

    loggers = [logging.getLogger(name) for name in ("vllm", "umbp")]
    levels = [logger.level for logger in loggers]
    quiet()
    yield
    for logger, level in zip(loggers, levels, strict=True):
        logger.setLevel(level)


def pytest_addoption(pluginmanager: pytest.PytestPluginManager) -> None:
    """This is the only hook that runs before the folders' own files import vLLM."""
    if not selection.wants_gpu(pluginmanager.get_plugin("pytestconfig")):
        any_host.hide_gpus()


@pytest.hookimpl(tryfirst=True)  # Before pytest reads the option.
def pytest_configure(config: pytest.Config) -> None:
    any_host.use_short_folder(config)


@pytest.hookimpl(optionalhook=True)
def pytest_xdist_auto_num_workers() -> int:
    """pytest-xdist would ignore a container's quota. Each worker keeps engines in memory."""
    return int(os.environ.get("PYTEST_XDIST_AUTO_NUM_WORKERS") or min(processors.usable(), 4))


@pytest.hookimpl(trylast=True)  # Folders add their markers first.
def pytest_collection_modifyitems(config: pytest.Config, items: list[pytest.Item]) -> None:
    left_out = selection.left_out(config, items)
    config.hook.pytest_deselected(items=list(left_out))
    items[:] = [item for item in items if item not in left_out]


def pytest_collection_finish(session: pytest.Session) -> None:
    """Keeps the garbage collector from looking through PyTorch and vLLM again and again."""
    gc.freeze()
    session.config.add_cleanup(gc.unfreeze)  # Otherwise Triton reports leaks at the exit.


@pytest.hookimpl(tryfirst=True)  # Before any fixture.
def pytest_runtest_setup(item: pytest.Item) -> None:
    selection.begin(item)
    if item.get_closest_marker("e2e"):
        any_host.require_cpu_engines()
