# SPDX-License-Identifier: Apache-2.0
"""What an engine needs of its server's disk, which it may not see, and which may be broken."""

import contextlib
import logging
import threading
from collections.abc import Callable, Iterator
from typing import Final, TypeVar

from umbp.backends.cache.disk.folder import DiskFolder, open_folder, own_folder
from umbp.backends.cache.disk.mounts import require_mounted
from umbp.backends.cache.disk.survey import StoredKV, survey
from umbp.backends.cache.store.epoch_poller import RESET_S
from umbp.backends.cache.store.labels import save_label
from umbp.backends.cache.store.url import StoreUrl
from umbp.backends.sharing.address import Address, default_servers
from umbp.backends.sharing.epochs import mount_record_path, reconcile, save_reset
from umbp.backends.sharing.link import ServerLink
from umbp.backends.sharing.messages import VERSION, Errand, Label, Welcome
from umbp.backends.sharing.options import SharedOptions
from umbp.backends.sharing.settings import PoolSettings
from umbp.errors import BackendError, BackendUnavailable, ConfigError
from umbp.utils.timeouts import bounded_call

logger = logging.getLogger(__name__)

T = TypeVar("T")

_CALL_S: Final = 3.0
"""How long a call to the disk or the server may take. An engine waits longer for its reset."""

_SURVEY_S: Final = 120.0


class ServerDisk:
    """Lets an engine list the KV on its server's disk, and save manifests and resets there.

    It uses the disk itself if it sees it, because the server may be down. Else it asks the server
    to save them.
    """

    def __init__(self, options: SharedOptions) -> None:
        self._options = options
        self._settings = options.server_settings()

    def survey(self) -> list[StoredKV] | None:
        """Lists the KV that the disk has, or returns None if this engine cannot read the disk."""
        with self._without_disk():
            if (folder := self._bounded(self._open)) is not None:
                return self._bounded(lambda: survey(folder, 0), _SURVEY_S)
        return None

    def label(self, label: Label) -> None:
        def save() -> None:
            if (folder := self._open()) is not None:
                folder.save_manifest(label.namespace, label.manifest, label.model)
            elif self._settings and self._settings.store_url and self._options.starts_server:
                objects = StoreUrl.parse(self._settings.store_url).open()  # No server may run yet.
                save_label(objects, label.namespace, label.manifest, label.model)
            elif self._settings and self._settings.below:
                ask_to_save(self._options.address_for(b""), label)

        with self._without_disk():
            self._bounded(save)

    def take_epoch(self) -> None:
        """Merges the disk's epoch file with the engine's, so that it starts in the disk's epoch.

        This works before the server runs. If the disk fails, it only logs that.
        """

        def take() -> None:
            if (folder := self._open()) is not None:
                self._options.address_for(b"").make_private()
                reconcile(self._options.epoch_path, folder)

        with self._without_disk():
            self._bounded(take)

    def save_reset(self) -> None:
        """Saves the last reset on the disk, itself or through the server.

        Raises ``BackendError`` if a restart of the host could still undo that reset.
        """
        try:
            self._bounded(self._save_reset)
        except (OSError, BackendError, ConfigError) as error:
            raise BackendUnavailable(
                f"the reset has reached all engines, but not the disk in {self._path} ({error}); "
                "repeat it when that disk and its server are back"
            ) from error

    def await_hosts(self, namespace: bytes) -> None:
        """Has the server pass the last reset on to its store, if any, and wait for other hosts.

        Raises ``BackendError`` if some may not have it.
        """
        address = self._options.address_for(namespace)
        settings = PoolSettings.read(address) or self._settings
        if settings and settings.store_url:
            try:
                ask_to_save(address, None)
            except (OSError, BackendError, ConfigError) as error:
                raise BackendUnavailable(
                    f"the reset has reached this host, but not all that use {settings.store_url}: "
                    f"{error}"
                ) from error

    @property
    def _path(self) -> str:
        return self._settings.disk_path if self._settings else ""

    @property
    def _is_own(self) -> bool:
        """Whether the engine's own options name the disk."""
        own = self._options.own_settings()
        return bool(own and self._path and own.disk_path == self._path)

    def _save_reset(self) -> None:
        self._settings = self._options.server_settings() or self._settings
        if not self._path:
            return
        (address, server), folder = self._find_server(), self._find()
        if folder and (server is None or folder.path.stat().st_ino == server.disk_inode):
            self._require_mounted()
            save_reset(self._options.epoch_path, folder)
        elif server is None:
            raise BackendUnavailable("no server runs, and this engine does not see the disk")
        elif not ask_to_save(address, None).is_saved:
            raise BackendUnavailable("the server has not confirmed it")

    def _find_server(self) -> tuple[Address, PoolSettings | None]:
        """Returns the address of a server with this disk, and its settings if it runs.

        Without an address, any model's server will do: all with this disk have one epoch file.
        """
        for address in () if self._options.address else default_servers():
            if (found := PoolSettings.read(address)) and found.disk_path == self._path:
                return address, found
        return self._options.address_for(b""), self._options.find_server()

    def _require_mounted(self) -> None:
        require_mounted(self._path, mount_record_path(self._options.epoch_path))

    def _open(self) -> DiskFolder | None:
        # A server that runs would not use a new folder.
        if self._is_own and self._options.find_server() is None:
            self._require_mounted()
            return open_folder(self._path)
        return self._find()

    def _find(self) -> DiskFolder | None:
        if self._settings is not None and self._path:
            # In a container, the path may lead to another folder.
            with contextlib.suppress(FileNotFoundError, NotADirectoryError, PermissionError):
                folder = own_folder(self._path)
                if folder.path.stat().st_ino == self._settings.disk_inode or self._is_own:
                    return folder
        return None

    def _bounded(self, call: Callable[[], T], timeout_s: float = _CALL_S) -> T:
        return bounded_call(call, timeout_s, "it has not answered")

    @contextlib.contextmanager
    def _without_disk(self) -> Iterator[None]:
        try:
            yield
        except (OSError, BackendError, ConfigError) as error:
            logger.info("this engine starts without reading the disk in %s: %s", self._path, error)


def ask_to_save(address: Address, label: Label | None) -> Welcome:
    """Has a server save a label on its disk, or else the last reset, also in its store."""
    settings = PoolSettings.read(address)
    timeout_s = _CALL_S + (RESET_S if settings and settings.store_url and not label else 0.0)
    with contextlib.closing(ServerLink(address, threading.Event())) as link:
        return link.run(Errand(VERSION, is_errand=True, label=label), timeout_s)
