# SPDX-License-Identifier: Apache-2.0
"""Passes resets between a server's store and the epoch file that its engines follow."""

import threading
import time
from pathlib import Path

from umbp.backends.cache.store.epoch_poller import RESET_S, EpochPoller
from umbp.backends.cache.store.epochs import Tokens
from umbp.backends.cache.store.objects import Objects
from umbp.backends.epoch_file import EpochTable, locked, read_table, table_in, write_table
from umbp.backends.epoch_followers import await_followers
from umbp.errors import BackendError
from umbp.utils.threads import DaemonExecutor


class _Engines:
    """The engines of one namespace, as an ``EpochUser``. Its methods raise ``OSError``."""

    def __init__(self, path: Path, namespace: bytes) -> None:
        self._path, self._namespace = path, namespace
        with locked(path) as file:
            if (table := table_in(file, path)) is None:
                table = EpochTable.first()
            # An entry of its own keeps the namespace's epoch when another server changes the file.
            self._epoch = table.epoch_of(namespace)
            write_table(file, path, table.with_epoch(namespace, self._epoch))
        self._common_epoch = 0

    def take_reset(self) -> bool:
        table, before = read_table(self._path), self._epoch
        self._epoch = table.epoch_of(self._namespace) if table else before
        return self._epoch != before

    def enter(self, tokens: Tokens) -> None:
        if tokens.epoch == self._epoch:
            self._common_epoch = tokens.common_epoch
            return
        with locked(self._path) as file:
            table = table_in(file, self._path)
            if table is not None and table.epoch_of(self._namespace) == self._epoch:
                ends_all = self._common_epoch not in (0, tokens.common_epoch)
                table = table.with_epoch(self._namespace, tokens.epoch, ends_others=ends_all)
                write_table(file, self._path, table)
                self._epoch, self._common_epoch = tokens.epoch, tokens.common_epoch

    def keeps_kv(self, tokens: Tokens) -> bool | None:
        try:
            followers = await_followers(self._path, time.monotonic(), self._namespace)
        except BackendError:
            return None
        return any(one.keeps_kv for one in followers) if tokens.epoch == self._epoch else None


class StoreEpochs:
    """Keeps each namespace of a server in its store's epoch. Thread-safe."""

    def __init__(self, objects: Objects, epoch_path: Path) -> None:
        self.objects = objects
        self._path = epoch_path
        self._lock = threading.Lock()
        self._pollers: dict[bytes, EpochPoller] = {}

    def serve(self, namespace: bytes) -> None:
        """Follows this namespace, too. Waits briefly for its epoch, and raises ``OSError``."""
        with self._lock:
            if namespace not in self._pollers:
                engines = _Engines(self._path, namespace)
                self._pollers[namespace] = EpochPoller(self.objects, namespace, engines)

    def pass_resets_on(self) -> None:
        """Returns once the other hosts have this one's resets, or raises ``BackendError``."""
        give_up_s, pollers = time.monotonic() + RESET_S, list(self._pollers.values())
        with DaemonExecutor(len(pollers), "umbp-store-reset") as threads:
            list(threads.map(lambda one: one.pass_reset_on(give_up_s), pollers))

    def close(self) -> None:
        for poller in list(self._pollers.values()):
            poller.close()
