# SPDX-License-Identifier: Apache-2.0
"""The backend keeps the rules that umbp asks of every backend."""

from collections.abc import Callable
from pathlib import Path
from tempfile import mkdtemp

import pytest
from umbp_example_backend import DirectoryBackend, DirectoryOptions, DirectoryPool

from umbp.testing.conformance import CHECKS, FILE_CHECKS, PoolCase, check_epoch


def open_in(case: PoolCase, folder: Path) -> DirectoryPool:
    """Opens a pool of the size that a check wants."""
    options = DirectoryOptions(
        directory=str(folder), capacity_bytes=case.capacity_bytes, queue_limit=case.queue_limit
    )
    return DirectoryBackend.open_worker(options, case.site)


@pytest.mark.parametrize("check", CHECKS, ids=lambda check: check.__name__)
def test_pool(check: Callable[..., None], tmp_path: Path) -> None:
    check(lambda case: open_in(case, Path(mkdtemp(dir=tmp_path))))


@pytest.mark.parametrize("check", FILE_CHECKS, ids=lambda check: check.__name__)
def test_files(check: Callable[..., None]) -> None:
    check(open_in)


def test_epoch(tmp_path: Path) -> None:
    options = DirectoryOptions(directory=str(tmp_path))
    check_epoch(lambda: DirectoryBackend.open_epoch(options))
