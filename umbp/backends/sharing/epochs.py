# SPDX-License-Identifier: Apache-2.0
"""Keeps one epoch for a server's engines, whatever happens to its disk and to its folder.

Engines follow only the file beside the socket. The disk has a copy, which outlasts the host. If the
two differ, the disk's epochs count, so that its KV is found. But a reset that engines have made at
this address ends the KV of every disk that has not seen it.
"""

import logging
import os
import threading
from pathlib import Path
from typing import Final

from umbp.backends.cache.disk.folder import DiskFolder
from umbp.backends.epoch_file import (
    EpochTable,
    locked,
    number_in,
    read_table,
    sync,
    table_in,
    write_table,
)
from umbp.backends.sharing.messages import POLL_S
from umbp.errors import BackendUnavailable
from umbp.failure_log import FailureLog
from umbp.private_files import names
from umbp.threads import Thread
from umbp.timeouts import bounded_call

logger = logging.getLogger(__name__)

_START_S: Final = 10.0
_NOT_COPIED: Final = "the disk may lack a reset, and the server tries again"


def reconcile(path: Path, folder: DiskFolder) -> None:
    """Makes the epoch file at ``path`` and that of a disk equal. Any process may call it.

    Does nothing if the disk is gone, or belongs to a later release. Raises ``OSError``.
    """
    copy = folder.epoch_path
    while read_table(path) != read_table(copy) and folder.path.exists() and not folder.is_newer:
        with locked(copy) as on_disk:
            own, saved = read_table(path), table_in(on_disk, copy)
            table = saved.with_resets_of(own) if own and saved else own or saved
            if table is None:
                return
            if table != saved and not _save(on_disk, copy, table):
                return
            if table != own:
                with locked(path) as descriptor:
                    if table_in(descriptor, path) == own:  # Else, an engine has just reset.
                        write_table(descriptor, path, table)


def _save(descriptor: int, path: Path, table: EpochTable) -> bool:
    """Returns False if the disk has no epoch instead, which ends all its KV and needs no room."""
    is_saved = True
    try:
        write_table(descriptor, path, table)
    except OSError:
        os.ftruncate(descriptor, 0)
        is_saved = False
    sync(descriptor, path)
    return is_saved


class EpochKeeper:
    """The server's part: it reconciles the files, and restores a deleted one. Thread-safe."""

    def __init__(self, path: Path, folder: DiskFolder | None) -> None:
        self._path = path
        self._folder = folder
        self._lock = threading.Lock()
        self._table: EpochTable | None = None
        self._file: int | None = None
        self._is_closed = threading.Event()
        self._failures = FailureLog(logger, _NOT_COPIED)
        if folder is not None:
            try:
                bounded_call(self._attempt, _START_S, f"{folder.path} has not answered")
            except BackendUnavailable as error:
                self._failures.note(error)
            # A thread of its own, because the volume may stall.
            Thread(self._run, "umbp-epoch").start()

    def table(self) -> EpochTable | None:
        """Returns the present epochs. Call it often, because it restores the file."""
        with self._lock:
            try:
                if not self._is_closed.is_set():
                    self._restore()
                    self._read()
            except OSError as error:
                logger.debug("epoch file %s cannot be used: %s", self._path, error)
            return self._table

    def reconcile(self) -> None:
        """Raises ``OSError`` if the disk may lack a reset."""
        self.table()
        if self._folder is not None:
            reconcile(self._path, self._folder)

    def close(self) -> None:
        with self._lock:
            self._is_closed.set()
            self._hold(None)

    def _run(self) -> None:
        while not self._is_closed.wait(POLL_S):
            self._attempt()

    def _attempt(self) -> None:
        try:
            self.reconcile()
        except OSError as error:
            self._failures.note(error)

    def _restore(self) -> None:
        kept, file, path = self._table, self._file, self._path
        # The deleted file shows whether a reset has come since the last look.
        if kept is None or file is None or number_in(file) != kept.number:
            return
        found = table_in(file, path)
        if not names(path, os.fstat(file)) or (found != kept and number_in(file) == kept.number):
            with locked(path) as descriptor:
                found = table_in(descriptor, path)
                write_table(descriptor, path, kept.with_resets_of(found or kept))

    def _read(self) -> None:
        self._hold(file := os.open(self._path, os.O_RDONLY | os.O_NOFOLLOW))
        self._table = table_in(file, self._path)

    def _hold(self, file: int | None) -> None:
        old, self._file = self._file, file
        if old is not None:
            os.close(old)
