# SPDX-License-Identifier: Apache-2.0
"""Runs the conformance checks on the backend that ``--umbp-backend`` names.

    pytest -p umbp.testing.pytest_plugin --pyargs umbp.testing.checks --umbp-backend memory

pytest loads this plugin only with ``-p``, because the plugin imports numpy and torch.
"""

import functools
from typing import Final

import pytest

from umbp.errors import BackendError, ConfigError
from umbp.testing.conformance import checks_for
from umbp.testing.conformance_rig import PATIENCE_S
from umbp.testing.harness import (
    HARNESS_FLAG,
    OPTIONS_FLAG,
    Harness,
    harness_by_name,
    load_harness,
)
from umbp.utils.text import one_line

BACKEND_FLAG: Final = "--umbp-backend"
PATIENCE_FLAG: Final = "--umbp-patience-s"

_HARNESS: Final = pytest.StashKey[Harness]()


def pytest_addoption(parser: pytest.Parser) -> None:
    """Adds the command-line options of this plugin."""
    group = parser.getgroup("umbp", "conformance of a backend of umbp")
    group.addoption(BACKEND_FLAG, metavar="NAME", help="check the installed backend of this name")
    group.addoption(
        OPTIONS_FLAG, metavar="JSON", default="{}", help="options of that backend, an object"
    )
    group.addoption(
        HARNESS_FLAG,
        metavar="MODULE:NAME",
        help="check what this umbp.testing.conformance.Harness opens, instead of a backend by name",
    )
    group.addoption(
        PATIENCE_FLAG,
        type=float,
        default=PATIENCE_S,
        metavar="SECONDS",
        help="how long an answer may take before it counts as lost (default: %(default)s)",
    )


def pytest_configure(config: pytest.Config) -> None:
    """Finds the backend to check. Raises ``UsageError`` if a command-line option is wrong."""
    name, target = config.getoption(BACKEND_FLAG), config.getoption(HARNESS_FLAG)
    if name is None and target is None:
        return
    if name is not None and target is not None:
        raise pytest.UsageError(f"{BACKEND_FLAG} and {HARNESS_FLAG} are both given; remove one")
    try:
        if target is not None:
            config.stash[_HARNESS] = load_harness(target)
        else:
            config.stash[_HARNESS] = harness_by_name(name, config.getoption(OPTIONS_FLAG))
    except (BackendError, ConfigError) as error:
        raise pytest.UsageError(one_line(error)) from error


def pytest_generate_tests(metafunc: pytest.Metafunc) -> None:
    """Creates a test for each check, and skips the tests that do not apply to the backend."""
    if "umbp_check" not in metafunc.fixturenames:
        return
    harness = metafunc.config.stash.get(_HARNESS, None)
    if harness is None:
        raise pytest.Collector.CollectError(f"{BACKEND_FLAG} is missing: name the backend to check")
    patience_s = metafunc.config.getoption(PATIENCE_FLAG)
    metafunc.parametrize(
        "umbp_check",
        [
            pytest.param(
                functools.partial(check, *arguments),
                id=check.__name__,
                marks=[pytest.mark.skip(reason=obstacle)] if obstacle else [],
            )
            for check, arguments, obstacle in checks_for(harness, patience_s)
        ],
    )
