# SPDX-License-Identifier: Apache-2.0
"""Gives one host's view of a store the faults that no signal or mount can cause.

A file names the present fault, so a test can change it from another process. ``install`` is also a
plugin of vLLM, and ``python sick_store.py ARGUMENTS`` runs ``umbp ARGUMENTS`` with it.
"""

import contextlib
import enum
import errno
import os
import runpy
import signal
import threading
import time
from collections.abc import Iterator
from pathlib import Path
from typing import Final
from unittest import mock

from umbp.backends.cache.store import packs
from umbp.backends.cache.store.objects import Objects
from umbp.backends.cache.store.tier import StoreTier
from umbp.backends.cache.store.url import StoreUrl

VARIABLE: Final = "UMBP_TEST_SICKNESS"
"""Names the file of a ``Sickness``."""

_DAY_S: Final = 24 * 3600


class Fault(enum.Enum):
    NONE = ""
    HANGS = "hangs"
    FAILS = "fails"
    FULL = "full"
    STALE = "stale"
    """Each folder's listing stays as it first was."""
    TEARS = "tears"
    """Each pack gets only its first half, as after a crash of the writer's host."""
    DIES = "dies"
    """The process is killed while it writes its next pack."""
    AHEAD = "ahead"
    BEHIND = "behind"


_SKEWS_S: Final = {Fault.AHEAD: 9 * _DAY_S, Fault.BEHIND: -9 * _DAY_S}
"""More than a pack may be old."""


class Sickness:
    """The fault of all processes that have ``variables``."""

    def __init__(self, path: Path) -> None:
        self._path = path
        self.variables = {VARIABLE: str(path)}

    @property
    def fault(self) -> Fault:
        try:
            return Fault(self._path.read_text())
        except FileNotFoundError:
            return Fault.NONE

    @fault.setter
    def fault(self, fault: Fault) -> None:
        self._path.with_suffix(".new").write_text(fault.value)
        self._path.with_suffix(".new").replace(self._path)

    @contextlib.contextmanager
    def of(self, fault: Fault) -> Iterator[None]:
        self.fault = fault
        try:
            yield
        finally:
            self.fault = Fault.NONE

    @contextlib.contextmanager
    def installed(self) -> Iterator[None]:
        """Applies to the stores that this process opens inside the ``with`` block."""
        plain = StoreUrl.open

        def wall_clock() -> float:
            return time.time() + _SKEWS_S.get(self.fault, 0)

        with (
            mock.patch.object(StoreUrl, "open", lambda url: SickObjects(plain(url), self)),
            mock.patch.object(StoreTier, "_wall_clock", staticmethod(wall_clock)),
        ):
            yield


class SickObjects(Objects):
    """Passes each call on to ``objects``, unless a fault prevents that."""

    def __init__(self, objects: Objects, sickness: Sickness) -> None:
        self._objects, self._sickness = objects, sickness
        self.readers, self.range_bytes = objects.readers, objects.range_bytes
        self._stale: dict[str, list[str]] = {}

    def paths(self, folder, after=""):
        if self._fault() is not Fault.STALE:
            self._stale.clear()
            return self._objects.paths(folder, after)
        if (stale := self._stale.get(folder)) is None:
            stale = self._stale[folder] = list(self._objects.paths(folder))
        return (path for path in stale if path > after)

    def modified_s(self, folder):
        shown = set(self.paths(folder))
        return {path: at for path, at in self._objects.modified_s(folder).items() if path in shown}

    def get(self, path):
        self._fault()
        return self._objects.get(path)

    def read(self, path, span, step, *, is_sample=False):
        self._fault()
        for piece in self._objects.read(path, span, step, is_sample=is_sample):
            yield piece
            self._fault()

    def put(self, path, data, *, is_durable=False):
        fault, is_pack = self._fault(writes=True), path.startswith(packs.FOLDER)
        if is_pack and fault is Fault.DIES:
            os.replace = _die  # A folder then keeps the unfinished file.
            threading.Timer(0.002, _die).start()
        if is_pack and fault is Fault.TEARS:
            data = data[: len(data) // 2]
        self._objects.put(path, data, is_durable=is_durable)

    def copy(self, source, target):
        self._fault(writes=True)
        self._objects.copy(source, target)

    def delete(self, paths):
        self._fault()
        self._objects.delete(paths)

    def room_bytes(self, own_bytes):
        self._fault()
        return self._objects.room_bytes(own_bytes)

    def _fault(self, *, writes: bool = False) -> Fault:
        while (fault := self._sickness.fault) is Fault.HANGS:
            time.sleep(0.02)
        if fault is Fault.FAILS or (writes and fault is Fault.FULL):
            number = errno.EIO if fault is Fault.FAILS else errno.ENOSPC
            raise OSError(number, os.strerror(number))
        return fault


def _die(*_: object) -> None:
    os.kill(os.getpid(), signal.SIGKILL)


_for_good: Final = contextlib.ExitStack()


def install(*_: object) -> None:
    """Follows the file that ``VARIABLE`` names, if any, until this process ends."""
    if (path := os.environ.get(VARIABLE)) and StoreUrl.open.__name__ == "open":
        _for_good.enter_context(Sickness(Path(path)).installed())


if __name__ == "__main__":
    install()
    runpy.run_module("umbp", run_name="__main__")
