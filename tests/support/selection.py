# SPDX-License-Identifier: Apache-2.0
"""Says which tests a call of pytest runs. ``tests/README.md`` explains the markers."""

import os
import re
from collections.abc import Iterable
from pathlib import Path
from typing import Final

import pytest

ONLY_BY_NAME: Final = ("privileged", "network")
"""These tests reach beyond their own folder, so they run only if ``-m`` names their marker."""
NOT_BY_DEFAULT: Final = ("slow", "xslow", "mori", "gpu")
"""These run if ``-m`` selects them, or if an argument names their file."""

_WITH_DEVICE: Final = tuple(
    Path(__file__).resolve().parents[1] / name
    for name in ("gpu", "embedded", "standalone", "distributed")
)
"""All tests here need a GPU or MORI, so naming such a folder counts as naming its files."""
_VARIABLE: Final = "UMBP_TEST_MARKERS"


def asks_for(expression: str, marker: str) -> bool:
    """Returns whether an expression of ``-m`` names a marker, other than to leave it out."""
    kept = re.sub(r"\bnot\s*(\w+|\([^()]*\))", "", expression)
    return re.search(rf"\b{marker}\b", kept) is not None


def named_paths(config: pytest.Config, arguments: list[str]) -> set[Path]:
    """Returns the files and folders that the command line names."""
    return {(config.invocation_params.dir / one.partition("::")[0]).resolve() for one in arguments}


def wants_gpu(config: pytest.Config) -> bool:
    """Works before pytest has read all options, so that vLLM need not be imported yet."""
    options = config.known_args_namespace
    paths = named_paths(config, options.file_or_dir)
    return any(asks_for(options.markexpr, marker) for marker in ("gpu", "mori")) or any(
        path.is_relative_to(folder) for path in paths for folder in _WITH_DEVICE
    )


def left_out(config: pytest.Config, items: list[pytest.Item]) -> set[pytest.Item]:
    """Returns the tests that this call has not asked for. pytest applies ``-m`` itself."""
    expression, named = config.option.markexpr, named_paths(config, config.args)
    unasked = {marker for marker in ONLY_BY_NAME if not asks_for(expression, marker)}
    folders = named.intersection(_WITH_DEVICE)

    def is_left_out(item: pytest.Item) -> bool:
        markers = _markers(item)
        is_chosen = expression or item.path in named or item.path.parent in folders
        return bool(markers & unasked) or not (is_chosen or markers.isdisjoint(NOT_BY_DEFAULT))

    return set(filter(is_left_out, items))


def xslow_but(values: Iterable[object], *kept: object) -> list[object]:
    """Returns parameters of a test, of which CI runs only these."""
    return [one if one in kept else pytest.param(one, marks=pytest.mark.xslow) for one in values]


def begin(item: pytest.Item) -> None:
    """Tells ``require_marker`` which test runs, also in the processes that it starts."""
    os.environ[_VARIABLE] = " ".join(_markers(item))


def require_marker(marker: str) -> None:
    """Fails a test that lacks the marker. Programs such as ``make faults`` need none."""
    if marker not in os.environ.get(_VARIABLE, marker).split():
        pytest.fail(f"plain pytest must not run this test: add pytest.mark.{marker}")


def _markers(item: pytest.Item) -> set[str]:
    return {marker.name for marker in item.iter_markers()}
