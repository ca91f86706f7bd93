# SPDX-License-Identifier: Apache-2.0
"""The ``shared`` backend: the pools and the disk of ``memory``, for all engines of a host.

A server keeps the index and the disk. Each rank maps the server's memory and copies by itself, so
loads are as fast as with ``memory``, and overlap in the same way. ``umbp.backends.sharing`` has the
parts. No byte is protected by time alone:

* If an engine is stopped, the objects that it copies stay pinned or reserved until it goes on.
* If an engine dies, the server frees them. An object exists only after its last byte is stored.
* If the server hangs, lookups fail and no transfer starts until it answers.
* If the server dies, its memory lasts until the last copy has ended. The next has new memory.
"""

import contextlib
import logging
import time
from collections.abc import Mapping
from typing import Any, Final

from umbp.backends.base import BACKEND_API, Backend, HostSite, WorkerSite
from umbp.backends.cache.disk.folder import DiskFolder, open_folder, own_folder
from umbp.backends.cache.disk.survey import StoredKV, survey
from umbp.backends.host.pool import require_torch
from umbp.backends.shared_epoch import SharedEpoch
from umbp.backends.sharing.address import Address, default_folder, has_default_server
from umbp.backends.sharing.options import SharedOptions
from umbp.backends.sharing.pool import SharedPool
from umbp.backends.sharing.settings import PoolSettings
from umbp.errors import ConfigError
from umbp.timeouts import wait_until_solved

logger = logging.getLogger(__name__)

SERVER_WAIT_S: Final = 30.0
"""How long an engine waits for a server that it does not start itself."""


class SharedPoolBackend(Backend):
    """Opens a ``SharedPool``. Lookups go through the workers, as with ``memory``."""

    api = BACKEND_API
    options_type = SharedOptions
    pool_in_server = True
    serves_one_host = True
    follows_shards = True
    restores_canonical_kv = True

    @classmethod
    def check_available(cls) -> None:
        require_torch()

    @classmethod
    def check_host(cls, options: SharedOptions, site: HostSite) -> None:
        address, own = options.address_for(b""), options.own_settings()
        if own is not None:
            own.require_plausible()
        if not site.has_workers:
            return
        if own is not None or address.path.parent.exists():
            address.check_private()
        if own is not None:
            may_run = address.listener() is not None if options.address else has_default_server()
            for line in own.check_host(may_run=may_run):
                logger.warning("%s", line)

    @classmethod
    def keeps_one_copy(cls, options: SharedOptions) -> bool:
        return True

    @classmethod
    def has_disk(cls, options: SharedOptions) -> bool:
        return bool(_disk_path(options))

    @classmethod
    def is_lasting(cls, options: SharedOptions) -> bool:
        return True

    @classmethod
    def open_epoch(cls, options: SharedOptions) -> SharedEpoch:
        # Without an address, the servers of all models have the same files.
        place = (
            options.address_for(b"") if options.address else Address(default_folder() / "shared")
        )
        folder = _folder(options)
        if folder is None or folder.is_newer:
            return SharedEpoch(place.beside("epoch"))
        return SharedEpoch(folder.epoch_path, witness=place.beside("resets"))

    @classmethod
    def list_kv_on_disk(cls, options: SharedOptions, dp_index: int) -> list[StoredKV] | None:
        folder = _folder(options)
        return None if folder is None else survey(folder, 0)

    @classmethod
    def label_kv_on_disk(
        cls, options: SharedOptions, namespace: bytes, manifest: Mapping[str, Any], model: str
    ) -> None:
        if (folder := _folder(options)) is not None:
            folder.save_manifest(namespace, manifest, model)

    @classmethod
    def open_worker(cls, options: SharedOptions, site: WorkerSite) -> SharedPool:
        if not options.starts_server:
            address = options.address_for(b"")
            _wait_for_server(address)
            address.make_private()
            require_same_disk(address)
        return SharedPool(options, site)


def _disk_path(options: SharedOptions) -> str:
    settings = options.server_settings()
    return settings.disk_path if settings else ""


def _folder(options: SharedOptions) -> DiskFolder | None:
    return open_folder(path) if (path := _disk_path(options)) else None


def _wait_for_server(address: Address) -> None:
    def problem() -> str | None:
        if address.listener() is None:
            return (
                f"no server at {address}: start one with `umbp serve shared --address {address} "
                "--capacity-bytes SIZE`, or set option capacity_bytes, and the engine starts it"
            )
        if PoolSettings.read(address) is None:
            return (
                f"{address} is not a server of backend shared; set option address to that of `umbp "
                "serve shared`, and mount the socket's whole folder"
            )
        return None

    if problem():
        logger.info("waiting up to %g s for a server at %s", SERVER_WAIT_S, address)
    wait_until_solved(problem, time.monotonic() + SERVER_WAIT_S, lambda: None)


def require_same_disk(address: Address) -> None:
    """Engines keep the epoch on the disk, so that a reset lasts as long as the KV that it hides."""
    settings = PoolSettings.read(address)
    if settings is None or not settings.disk_path:
        return
    with contextlib.suppress(OSError):
        if own_folder(settings.disk_path).path.stat().st_ino == settings.disk_inode:
            return
    raise ConfigError(
        f"the server at {address} has its disk in {settings.disk_path}, which is missing or "
        "another folder here; mount the server's disk at the same path for this engine"
    )
