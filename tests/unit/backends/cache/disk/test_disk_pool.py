# SPDX-License-Identifier: Apache-2.0
"""Backend ``memory`` with a disk below it."""

import itertools
import os
import time
from collections.abc import Callable
from pathlib import Path

import managers
import pytest
from disk_pools import open_in

from umbp.backends.cache.disk import formats
from umbp.backends.memory import MemoryPool
from umbp.testing.conformance import CHECKS, FILE_CHECKS, PoolCase
from umbp.testing.conformance_files import check_files_when_killed
from umbp.testing.conformance_rig import BIG, PATIENCE_S, Rig

ONLY_MEMORY = ("check_capacity", "check_load_order_evicts")
"""What these say holds for host memory, and the disk keeps more."""


@pytest.mark.slow
@pytest.mark.parametrize(
    "check",
    [check for check in CHECKS if check.__name__ not in ONLY_MEMORY],
    ids=lambda check: check.__name__,
)
def test_conformance(check: Callable[..., None], tmp_path: Path) -> None:
    numbers = itertools.count()

    def make(case: PoolCase) -> MemoryPool:
        folder = tmp_path / str(next(numbers))
        folder.mkdir()
        return open_in(case, folder)

    check(make)


@pytest.mark.parametrize("check", FILE_CHECKS, ids=lambda check: check.__name__)
def test_files_outlast_the_process(check: Callable[..., None]) -> None:
    check(open_in)


def test_new_objects_may_fill_host_memory_while_they_wait_for_the_disk(tmp_path: Path) -> None:
    with Rig(lambda case: open_in(case, tmp_path), PATIENCE_S) as rig:
        index, size = rig.pool._manager.host, rig.object_bytes(BIG)
        for turn in range(8):
            for key in (b"comes back", *(b"%d-%d" % (turn, new) for new in range(16))):
                managers.store(index, key, size=size)
                if key == b"comes back":
                    managers.load(index, key, size=size)
        assert index.lookup([b"comes back"]) == [False]


@pytest.mark.xslow
def test_a_pool_that_finds_objects_but_cannot_load_them_fails(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(formats, "checksum", lambda *_: os.urandom(16))
    with pytest.raises(AssertionError, match="no object could be loaded after a kill"):
        check_files_when_killed(open_in, patience_s=5.0)


def test_a_pool_that_writes_late_passes(monkeypatch: pytest.MonkeyPatch) -> None:
    store, waits = MemoryPool.store, iter([0.5])  # Each forked process has its own copy.
    monkeypatch.setattr(
        MemoryPool, "store", lambda *arguments: time.sleep(next(waits, 0)) or store(*arguments)
    )
    check_files_when_killed(open_in, kills=1)


def test_a_crash_while_objects_are_stored_fails(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(MemoryPool, "store", lambda *_: os._exit(3))
    with pytest.raises(AssertionError, match=r"has ended itself \(3\)"):
        check_files_when_killed(open_in)
