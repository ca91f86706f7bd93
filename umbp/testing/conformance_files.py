# SPDX-License-Identifier: Apache-2.0
"""Checks for a backend whose objects are in files and outlast the process.

The checks choose the folder, so they can open a second pool with the files of the first.
"""

import os
import random
import signal
import tempfile
import time
from collections.abc import Callable
from pathlib import Path
from typing import Final

from umbp.backends.base import TransferOutcome, WorkerPool
from umbp.testing.conformance_rig import BIG, PATIENCE_S, PoolCase, Rig, require

OpenIn = Callable[[PoolCase, Path], WorkerPool]
"""Opens the pool to test. The pool keeps its files in the given folder, which exists."""


def check_files_survive(open_in: OpenIn, patience_s: float = PATIENCE_S) -> None:
    """A new pool finds the objects that the last pool stored in the same folder."""
    with tempfile.TemporaryDirectory() as folder:
        with _rig(open_in, folder, patience_s) as rig:
            contents = [rig.kv.fill(BIG, block_id, block_id) for block_id in range(4)]
            rig.store_done({_key(block_id): block_id for block_id in range(4)})
        with _rig(open_in, folder, patience_s) as rig:
            require(any(rig.exist([_key(0)])), "an object is not found after a restart")
            rig.kv.fill(BIG, 9, 9)
            rig.store_done({_key(0): 9})
            for block_id, content in enumerate(contents):
                rig.require_loads({_key(block_id): 5}, {5: content})


def check_files_make_room(open_in: OpenIn, patience_s: float = PATIENCE_S) -> None:
    """A new pool evicts objects of earlier pools when it needs room for new objects."""
    with tempfile.TemporaryDirectory() as folder:
        for run in range(3):
            with _rig(open_in, folder, patience_s) as rig:
                for number in range(run * 100, run * 100 + 40):
                    content = rig.kv.fill(BIG, 0, number)
                    rig.store_done({_key(number): 0})
        with _rig(open_in, folder, patience_s) as rig:
            rig.require_loads({_key(number): 1}, {1: content})


def check_files_when_killed(
    open_in: OpenIn, patience_s: float = PATIENCE_S, kills: int = 4
) -> None:
    """After ``kill -9`` during stores and evictions, every object is intact or gone."""
    delays = random.Random(kills)
    with tempfile.TemporaryDirectory() as folder:

        def count_left_after(delay_s: float) -> int:
            _store_until_killed(open_in, folder, patience_s, delay_s)
            with _rig(open_in, folder, patience_s) as rig:
                return require_intact(rig, range(1000))

        delay_s = 0.2
        loaded_count = sum(count_left_after(delays.uniform(0.0, delay_s)) for _ in range(kills))
        # A slow disk or a busy machine may have written nothing before so early a kill.
        while not loaded_count and (delay_s := 2 * delay_s) <= patience_s:
            loaded_count = count_left_after(delay_s)
    require(loaded_count > 0, "no object could be loaded after a kill")


def require_intact(rig: Rig, numbers: range) -> int:
    """Loads the objects that exist, and checks their bytes. Returns how many loads succeeded."""
    keys = list(map(_key, numbers))
    found = [number for number, here in zip(numbers, rig.exist(keys), strict=True) if here]
    loaded_count = 0
    for number in found:
        expected = rig.kv.fill(BIG, 0, number)
        rig.kv.fill(BIG, 1, number + 1)
        result = rig.finish(rig.load({BIG: {_key(number): 1}}))
        if result.outcome is TransferOutcome.DONE:
            rig.require_blocks(BIG, {1: expected})
            loaded_count += 1
    return loaded_count


def store_for_ever(rig: Rig, begin: int = 0) -> None:
    """Stores objects that ``require_intact`` can check, and loads some again. Never returns."""
    while True:
        for number in range(begin, begin + 1000):
            rig.kv.fill(BIG, number % 8, number)
            rig.finish(rig.store({BIG: {_key(number): number % 8}}))
            rig.finish(rig.load({BIG: {_key(number - 20): 9}}))


def _store_until_killed(open_in: OpenIn, folder: str, patience_s: float, delay_s: float) -> None:
    """Forks a process that stores objects, and kills the process after ``delay_s`` seconds."""
    reader, writer = os.pipe()
    child = os.fork()
    if child == 0:
        try:
            rig = _rig(open_in, folder, patience_s)
            os.write(writer, b"!")
            store_for_ever(rig)
        finally:
            os._exit(1)
    os.close(writer)
    has_begun = os.read(reader, 1)
    os.close(reader)
    time.sleep(delay_s)
    os.kill(child, signal.SIGKILL)
    status = os.waitstatus_to_exitcode(os.waitpid(child, 0)[1])
    require(bool(has_begun), "a pool cannot be opened in a forked process")
    require(status == -signal.SIGKILL, f"a process that stores objects has ended itself ({status})")


def _rig(open_in: OpenIn, folder: str, patience_s: float) -> Rig:
    return Rig(lambda case: open_in(case, Path(folder)), patience_s)


def _key(number: int) -> bytes:
    return b"key-%d" % number


FILE_CHECKS: Final[tuple[Callable[..., None], ...]] = (
    check_files_survive,
    check_files_make_room,
    check_files_when_killed,
)
"""All checks of a backend with files. Each takes an ``OpenIn`` and optionally ``patience_s``."""
