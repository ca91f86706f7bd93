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

from umbp.backends.base import BACKEND_API, Backend, Footprint, HostSite, WorkerSite
from umbp.backends.cache.disk.survey import StoredKV
from umbp.backends.history import History
from umbp.backends.host.pool import require_torch
from umbp.backends.shared_epoch import SharedEpoch
from umbp.backends.sharing import checks
from umbp.backends.sharing.address import Address
from umbp.backends.sharing.history import ServerHistory
from umbp.backends.sharing.messages import Label
from umbp.backends.sharing.options import SharedOptions
from umbp.backends.sharing.place import Place
from umbp.backends.sharing.pool import SharedPool
from umbp.backends.sharing.probe import refuse_old_server
from umbp.backends.sharing.server_disk import ServerDisk
from umbp.backends.sharing.settings import PoolSettings
from umbp.machine.finding import Finding
from umbp.utils.shell import shell_word
from umbp.utils.timeouts import wait_until_solved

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
        if options.address:  # Otherwise, the address follows from the model.
            refuse_old_server(address)
        if own is not None:
            # A path that a running server has used is no mistake, even if its volume is gone.
            disks = [found.disk_path for found in checks.running_servers(options)]
            for line in own.check_tiers(needs_disk=own.disk_path not in disks):
                logger.warning("%s", line)

    @classmethod
    def footprint(cls, options: SharedOptions, site: HostSite) -> Footprint:
        return checks.footprint(options, site)

    @classmethod
    def check_server(cls, options: SharedOptions) -> Finding:
        """See ``HasServer``."""
        return checks.check_server(options)

    @classmethod
    def try_server(
        cls, options: SharedOptions, size_bytes: int, stack: contextlib.ExitStack
    ) -> SharedOptions:
        """See ``HasServer``."""
        return checks.try_server(options, size_bytes, stack)

    @classmethod
    def server_settings(
        cls, options: SharedOptions, *, may_have_ended: bool
    ) -> PoolSettings | None:
        """See ``HasServerTiers``."""
        if may_have_ended:
            return options.server_settings()
        return options.find_server() or options.own_settings()

    @classmethod
    def place_of(cls, options: SharedOptions, namespace: bytes) -> Place:
        """See ``PlacesPools``."""
        address = options.address_for(namespace)
        own = None if options.address else options.own_settings()
        return Place(address, own, is_new=options.starts_server and address.listener() is None)

    @classmethod
    def keeps_one_copy(cls, options: SharedOptions) -> bool:
        return True

    @classmethod
    def restorable_bytes(cls, options: SharedOptions, rank_count: int) -> int:
        settings = options.server_settings()
        return max(settings.capacity_bytes, settings.below_bytes) if settings else 0

    @classmethod
    def has_disk(cls, options: SharedOptions) -> bool:
        settings = options.server_settings()
        return bool(settings and settings.below)

    @classmethod
    def is_lasting(cls, options: SharedOptions) -> bool:
        return True

    @classmethod
    def open_epoch(cls, options: SharedOptions) -> SharedEpoch:
        disk = ServerDisk(options)
        disk.take_epoch()
        source = SharedEpoch(options.epoch_path)
        source.after_reset = disk.save_reset
        source.await_hosts = disk.await_hosts
        return source

    @classmethod
    def open_history(cls, options: SharedOptions, namespace: bytes) -> History:
        """Returns the table of used block hashes that the engines of the server share."""
        return ServerHistory(options.address_for(namespace), namespace)

    @classmethod
    def list_kv_on_disk(cls, options: SharedOptions, dp_index: int) -> list[StoredKV] | None:
        return ServerDisk(options).survey()

    @classmethod
    def label_kv_on_disk(
        cls, options: SharedOptions, namespace: bytes, manifest: Mapping[str, Any], model: str
    ) -> None:
        ServerDisk(options).label(Label(namespace, dict(manifest), model))

    @classmethod
    def open_worker(cls, options: SharedOptions, site: WorkerSite) -> SharedPool:
        if not options.starts_server:
            address = options.address_for(b"")
            _wait_for_server(address)
            address.make_private()
        return SharedPool(options, site)


def _wait_for_server(address: Address) -> None:
    def problem() -> str | None:
        if address.listener() is None:
            return (
                f"no server at {address}: start one with `umbp serve shared --address "
                f"{shell_word(address)} --capacity-bytes SIZE`, or set option capacity_bytes, and "
                "the engine starts it"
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
