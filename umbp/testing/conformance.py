# SPDX-License-Identifier: Apache-2.0
"""Checks that a backend keeps the rules of ``umbp.backends.base``.

Write a function that opens a pool. Then run all checks at once, or each as a test of its own:

    def make(case):
        options = MyOptions(capacity_bytes=case.capacity_bytes, queue_limit=case.queue_limit)
        return MyBackend.open_worker(options, case.site)

    check_worker_pool(make)

    @pytest.mark.parametrize("check", CHECKS, ids=lambda check: check.__name__)
    def test_my_backend(check):
        check(make)

If a server process keeps the objects, call ``check_backend`` instead of ``check_worker_pool``.
Pass it a ``Harness``, with which the checks open lookup clients and kill the server.

``pytest -p umbp.testing.pytest_plugin --pyargs umbp.testing.checks --umbp-backend NAME`` checks an
installed backend. If a backend breaks a rule, the check raises ``ConformanceError``. The checks
need no GPU. They wait up to ``patience_s`` seconds for each result.
"""

from collections.abc import Callable, Iterator
from typing import Any, Final

from umbp.backends.base import EpochSource
from umbp.testing.conformance_class import CLASS_CHECKS
from umbp.testing.conformance_files import FILE_CHECKS
from umbp.testing.conformance_jobs import JOB_CHECKS
from umbp.testing.conformance_lookup import LOOKUP_CHECKS
from umbp.testing.conformance_objects import OBJECT_CHECKS
from umbp.testing.conformance_other_side import (
    OTHER_SIDE_CHECKS,
    check_lookup_after_kill,
    check_restart,
)
from umbp.testing.conformance_pins import PIN_CHECKS
from umbp.testing.conformance_rig import (
    PATIENCE_S,
    ConformanceError,
    MakePool,
    PoolCase,
    require,
)
from umbp.testing.conformance_room import ROOM_CHECKS
from umbp.testing.conformance_upkeep import UPKEEP_CHECKS
from umbp.testing.harness import Harness

__all__ = [
    "CHECKS",
    "CLASS_CHECKS",
    "ConformanceError",
    "FILE_CHECKS",
    "Harness",
    "LOOKUP_CHECKS",
    "MakePool",
    "OTHER_SIDE_CHECKS",
    "PoolCase",
    "check_backend",
    "check_epoch",
    "check_worker_pool",
]

CHECKS: Final = (*OBJECT_CHECKS, *ROOM_CHECKS, *JOB_CHECKS, *UPKEEP_CHECKS, *PIN_CHECKS)
"""All checks of a ``WorkerPool``. Each takes a ``MakePool`` and optionally ``patience_s``."""


def check_backend(harness: Harness, patience_s: float = PATIENCE_S) -> None:
    """Runs all checks that apply to the backend. Each result may take ``patience_s`` seconds."""
    for check, arguments, obstacle in checks_for(harness, patience_s):
        if not obstacle:
            check(*arguments)


def checks_for(
    harness: Harness, patience_s: float
) -> Iterator[tuple[Callable[..., None], tuple[Any, ...], str]]:
    """Yields each check, its arguments, and a reason to skip it. An empty reason means: run it."""
    no_lookup = "" if harness.open_lookup else "the backend has no lookup client of its own"
    no_kill = "" if harness.kill_other_side else "the backend has no server to kill"
    no_restart = no_kill or ("" if harness.restart_other_side else "its server cannot be restarted")
    no_files = "" if harness.open_in else "the harness does not open the backend in a folder"
    no_epoch = "" if harness.open_epoch else "the backend has no epoch of its own"
    special = {check_lookup_after_kill: no_kill or no_lookup, check_restart: no_restart}
    for check in CHECKS:
        yield check, (harness.open_pool, patience_s), ""
    for check in LOOKUP_CHECKS:
        yield check, (harness, patience_s), no_lookup
    for check in OTHER_SIDE_CHECKS:
        yield check, (harness, patience_s), special.get(check, no_kill)
    for check in FILE_CHECKS:
        yield check, (harness.open_in, patience_s), no_files
    yield check_epoch, (harness.open_epoch,), no_epoch


def check_worker_pool(make: MakePool, patience_s: float = PATIENCE_S) -> None:
    """Runs every check of a ``WorkerPool``. ``make`` must open a new, empty pool each time."""
    for check in CHECKS:
        check(make, patience_s)


def check_epoch(open_epoch: Callable[[], EpochSource]) -> None:
    """After a reset, every running or new engine is in the new epoch. No epoch is used twice.

    Otherwise, an engine could restore KV from before a reset, perhaps computed with other weights.
    Each call of ``open_epoch`` stands for a new engine that uses the same pool.
    """
    engines = [open_epoch(), open_epoch()]
    seen = {engine.current() for engine in engines}
    require(len(seen) == 1, f"two engines of one pool start in epochs {sorted(seen)}")
    for index in range(4):
        epoch = engines[index % 2].advance()
        require(0 <= epoch < 1 << 63, f"epoch {epoch} does not fit in a key")
        require(epoch not in seen, f"epoch {epoch} has come back after a reset")
        seen.add(epoch)
        for engine in engines:
            found = engine.current()
            require(found == epoch, f"after a reset to epoch {epoch}, an engine is in {found}")
        found = open_epoch().current()
        require(found == epoch, f"after a reset to epoch {epoch}, a new engine starts in {found}")
