# SPDX-License-Identifier: Apache-2.0
"""Runs ``umbp reset``: begins a new epoch for all namespaces of a pool and its disk or store.

Every key has its epoch, and an engine reads its epoch file for each new request. So a reset needs
no port. The engines of a server follow the file beside its socket, and those of ``memory`` the one
on their disk. See ``umbp.backends.sharing.epochs``, and ``umbp.backends.epoch_followers`` for how
they confirm a reset.
"""

import contextlib
import os
import time
from collections.abc import Iterable, Iterator, Sequence
from functools import partial
from pathlib import Path
from typing import Final

from umbp.backends.cache.disk import segments
from umbp.backends.cache.disk.folder import DiskFolder, find_folders, is_locked, own_folder
from umbp.backends.cache.disk.mounts import missing_mount
from umbp.backends.cache.disk.survey import epochs
from umbp.backends.cache.store.url import StoreUrl, is_store_url
from umbp.backends.epoch_file import EpochTable, read_table, reset_each
from umbp.backends.epoch_followers import await_followers
from umbp.backends.host.servers import SCHEME
from umbp.backends.mori.server import address as standalone
from umbp.backends.sharing.address import Address, default_epoch_path, default_servers
from umbp.backends.sharing.epochs import mount_record_path, save_reset
from umbp.backends.sharing.server_disk import ask_to_save
from umbp.backends.sharing.settings import PoolSettings
from umbp.errors import BackendError, ConfigError
from umbp.options import format_size
from umbp.stored.holders import Holder, holders_of
from umbp.stored.removal import remove
from umbp.stored.stores import Store, find_store, refuse_server_url
from umbp.utils.console import say
from umbp.utils.shell import shell_word
from umbp.utils.timeouts import bounded_call, wait_until_solved

_VOLUME_S: Final = 120.0
"""How long the reset of one pool or disk may take. Its volume may hang."""

_SERVER_S: Final = 5.0
"""How long a server may take to pass a disk's reset on. It looks twice a second."""

_ENGINES_S: Final = 20.0
"""How long the engines may take to confirm a reset. Their volume may be slow."""

_OTHER_POOLS: Final = (
    "for another pool, name the value of its option disk_path, store_url or address; the backends "
    "embedded and memory without a disk or a store are cleared only by a restart, and distributed "
    "by a restart with a new key_namespace"
)
_KEEPS_KV: Final = (
    "umbp cannot empty vLLM's own prefix cache in {}, because of --scheduler-cls or "
    "--enable-return-routed-experts; restart that engine"
)
_ERRORS: Final = (OSError, BackendError, ConfigError, RuntimeError)


def reset(given: str) -> int:
    """Resets the disk, the store or the pool that is ``given``, or else those at default addresses.

    Returns 1 if KV from before may still be served, now or after a restart.
    """
    refuse_server_url(given, "POOL")
    run = _Reset()
    path = Path(os.path.abspath(os.path.expanduser(given.removeprefix(SCHEME))))
    if not given:
        works = [partial(run.pool, address) for address in _default_pools()]
    elif is_store_url(given):
        works, run.stores = [], {StoreUrl.parse(given, "POOL"): False}
    elif given.startswith(SCHEME) or bounded_call(path.is_socket, _VOLUME_S, f"{path} is silent"):
        works = [partial(run.pool, Address(path))]
    else:
        works = [partial(run.disk, path)]
    for work in works:
        with run.noting(work.args[0]):
            bounded_call(work, _VOLUME_S, "its volume has not answered")
    for url, is_in_use in run.stores.items():
        with run.noting(url):
            run.store(Store(url), is_in_use=is_in_use)
    if not run.has_said:
        where = f"{given} has no KV of umbp" if given else "no pool runs at a default address"
        raise ConfigError(f"{where}; {_OTHER_POOLS}")
    if not given:
        say(f"nothing else was reset; {_OTHER_POOLS}")
    return int(run.has_failed)


class _Reset:
    """Resets pools and disks. Prints whom it has reached, and what it may not have cleared."""

    def __init__(self) -> None:
        self.has_said = self.has_failed = False
        # What this command has written to the files beside sockets. Servers may share one.
        self._tables: dict[Path, EpochTable] = {}
        self._folders: set[DiskFolder] = set()
        self._unconfirmed: set[Path] = set()
        # The stores that are left to reset, and whether a server is known to use each.
        self.stores: dict[StoreUrl, bool] = {}

    def pool(self, address: Address) -> None:
        """Resets a server's pool, and its disk. The server may have ended."""
        with contextlib.suppress(FileNotFoundError):
            _require_ours(address.path.parent, str(address))
        settings = PoolSettings.read(address)
        path = _epoch_path(address, settings)
        if settings is None and not path.exists():
            if address.is_default and address.listener() is not None:
                self._fail(address, "its server is starting; repeat the reset")
            return
        if path not in self._tables:
            self._tables[path] = reset_each(path)
        if self._is_confirmed(path, address):
            self._say(f"reset the pool at {address}; {_reached(holders_of(path))}")
        if settings is None:
            if not standalone.ServerAddress(address.path).socket_files[1].exists():
                self._fail(address, "its server has ended; if it had a disk, name that disk_path")
        elif settings.disk_path:
            with self.noting(f"the disk in {settings.disk_path}"):
                self._disk_of(address, settings, path)
        elif settings.store_url:
            self.stores[StoreUrl.parse(settings.store_url)] = True

    def disk(self, disk_path: Path) -> None:
        """Resets this user's folder in a ``disk_path``, and the pools that use it."""
        records = None, mount_record_path(default_epoch_path(str(disk_path)))
        if problem := next(filter(None, (missing_mount(disk_path, one) for one in records)), ""):
            self._fail(disk_path, f"{problem}; then repeat the reset")
        folders = find_folders(disk_path)
        if url := find_store(str(disk_path), "POOL"):
            self.stores.setdefault(url, False)
        for address in default_servers():
            settings = PoolSettings.read(address)
            if settings and (settings.disk_path == str(disk_path) or _among(folders, settings)):
                with self.noting(address):
                    self.pool(address)
        for folder in folders:
            with self.noting(folder.path):
                if folder != own_folder(disk_path):
                    _require_ours(folder.path, str(folder.path))
                self._clear(folder)

    def store(self, store: Store, *, is_in_use: bool) -> None:
        """Resets a store, and so the pools of all hosts that use it."""
        for path in store.other_users():
            with self.noting(path):
                _require_ours(path, str(store.url))
        if not store.exists:
            if is_in_use:
                raise ConfigError("this command does not see it; run it beside the pool's server")
            return
        reached = ""
        try:
            engines = store.reset(_ENGINES_S)
        except BackendError as error:
            self._fail(f"an engine of {store.url}", str(error))
        else:
            for one in engines:
                if one.keeps_kv:
                    self._fail(f"an engine of {store.url}", _KEEPS_KV.format(one))
            reached = f"; reached {', '.join(sorted(map(str, engines))) or 'no running engine'}"
        self._say(f"reset the store {store.url}{reached}")
        try:
            freed = store.delete([one for one in store.survey() if not one.is_current])
        except ConfigError as error:
            self._say(f"its old KV is hidden, but not deleted: {error}")
        else:
            if freed:
                self._say(f"deleted {format_size(freed)} there")

    @contextlib.contextmanager
    def noting(self, what: object) -> Iterator[None]:
        try:
            yield
        except _ERRORS as error:
            is_ours = isinstance(error, ConfigError)
            reason = getattr(error, "strerror", None) or error
            self._fail(what, f"{reason}" + "; repeat the reset once that is mended" * (not is_ours))

    def _disk_of(self, address: Address, settings: PoolSettings, path: Path) -> None:
        folders = []
        with contextlib.suppress(OSError):
            folders = find_folders(settings.disk_path)
        if folder := _among(folders, settings):
            self._clear(folder, path)
        elif not settings.disk_inode or address.listener() is None:
            raise ConfigError("no server has it open; name that disk_path, once it is mounted")
        elif ask_to_save(address, None).is_saved:
            self._say(f"reset the disk in {settings.disk_path}, through its server")
        else:
            raise ConfigError("the server has not confirmed the reset; run this command beside it")

    def _clear(self, folder: DiskFolder, source: Path | None = None) -> None:
        """Resets a disk's folder, once. ``source`` is a server's epoch file that has the reset."""
        if folder in self._folders:
            return
        self._folders.add(folder)
        if folder.is_newer:
            raise ConfigError(f"it has format {folder.format}; use a newer umbp")
        written = self._tables[source] if source else None
        tables = filter(None, (read_table(folder.epoch_path), written))
        unlisted = folder.marked_epochs() - {at for one in tables for at in one.epochs.values()}
        if source:
            save_reset(source, folder)
        # The disk may have epochs of namespaces that the server's file has not listed.
        if written is None or read_table(folder.epoch_path) != written:
            reset_each(folder.epoch_path)
            if source:
                save_reset(source, folder)
        paths = self._await_servers(folder, [source] if source else [])
        users = {one for path in paths for one in holders_of(path)}
        confirmed = [self._is_confirmed(path, folder.path) for path in paths]
        freed = sum(remove(path).size_bytes for path in folder.rank_folders().values())
        deleted = f"; deleted {format_size(freed)} that no engine had in use" * bool(freed)
        if unlisted and _has_objects(folder, unlisted):
            raise ConfigError(
                "an engine whose scheduler is on another host has KV here; run this command on "
                "that host, which reaches all ranks"
            )
        reached = f"; {_reached(users)}" * all(confirmed)
        self._say(f"reset the disk in {folder.path}{reached}{deleted}")

    def _is_confirmed(self, path: Path, what: object) -> bool:
        """Waits for the engines that follow an epoch file. Returns whether they keep no KV."""
        if any(map(path.samefile, self._unconfirmed)):
            return False
        try:
            followers = await_followers(path, time.monotonic() + _ENGINES_S)
        except BackendError as error:
            problems = [f"{error}; check its volume, or restart it, and repeat the reset"]
        else:
            problems = sorted(_KEEPS_KV.format(one) for one in followers if one.keeps_kv)
        for problem in problems:
            self._unconfirmed.add(path)
            self._fail(f"an engine of {what}", problem)
        return not problems

    def _await_servers(self, folder: DiskFolder, known: Sequence[Path]) -> list[Path]:
        """Waits until each server with this disk has its epochs. Returns the files that have them.

        ``known`` stands for the epoch file of a server that has not opened its own yet.
        """
        servers: list[Holder] = []
        what = f"the pool that uses {folder.path}"

        def is_late(server: Holder) -> bool:
            return read_table(folder.epoch_path) not in map(read_table, server.epoch_paths or known)

        def problem() -> str | None:
            servers[:] = holders_of(folder.path)  # Only a server keeps the folder open.
            return next((f"its server, {one}, is late" for one in servers if is_late(one)), None)

        try:
            wait_until_solved(problem, time.monotonic() + _SERVER_S, lambda: None)
        except BackendError as error:
            self._fail(what, f"{error}; name that server's address")
        paths = {path for one in servers if not is_late(one) for path in one.epoch_paths}
        files = [folder.epoch_path, *known, *sorted(paths)]
        is_seen = servers or any(map(holders_of, files))
        if not is_seen and any(map(is_locked, folder.rank_folders().values())):
            self._fail(what, "this command cannot see its process; repeat it in that container")
        return files

    def _say(self, line: str) -> None:
        self.has_said = True
        say(line)

    def _fail(self, what: object, why: str) -> None:
        self.has_failed = True
        self._say(f"KV may remain in {what}: {why}")


def _default_pools() -> list[Address]:
    of_mori = Address(standalone.parse_address("").path)
    return sorted(default_servers(), key=str) + [of_mori] * (of_mori.listener() is not None)


def _epoch_path(address: Address, settings: PoolSettings | None) -> Path:
    """Returns the file that the engines of a server of ``shared`` or ``standalone`` follow."""
    if address.beside("epoch").exists():
        return address.beside("epoch")
    if settings and address.is_default:
        return address.path.with_name(default_epoch_path(settings.below).name)
    if settings:
        return address.beside("epoch")
    return standalone.ServerAddress(address.path).beside(".epoch")


def _among(folders: Sequence[DiskFolder], settings: PoolSettings) -> DiskFolder | None:
    """Returns the server's folder. In a container, the server's path may lead to another one."""
    return next((one for one in folders if one.path.stat().st_ino == settings.disk_inode), None)


def _require_ours(folder: Path, name: str) -> None:
    """Refuses another user's folder, even for root: its engines could not read root's files."""
    if (owner := folder.stat().st_uid) != os.geteuid():
        command = f"umbp reset {shell_word(name)}"
        raise ConfigError(f"it belongs to user {owner}; as that user, run {command}")


def _has_objects(folder: DiskFolder, wanted: set[int]) -> bool:
    stems = (stem for path in folder.rank_folders().values() for stem in segments.stems(path))
    tables = (segments.read_table(stem).records for stem in stems)
    return any(wanted.intersection(epochs(one[one["id"] != 0]).tolist()) for one in tables)


def _reached(holders: Iterable[Holder]) -> str:
    names = [str(one) for one in sorted(holders)]
    if not names:
        return "no process that this command can see uses it"
    return f"reached process{'es' * (len(names) > 1)} {', '.join(names)}"
