# SPDX-License-Identifier: Apache-2.0
"""A store's objects as files in a folder that several hosts mount.

The kernel reads and writes them straight from umbp's buffers. A library for object stores would
allocate a buffer for each read, which takes several times the CPU time.
"""

import contextlib
import errno
import os
import secrets
import shutil
from collections.abc import Iterator, Sequence
from pathlib import Path, PurePath
from typing import Final

from umbp.backends.cache.disk.folder import require_private
from umbp.backends.cache.disk.mounts import is_empty_dir, unmounted_point
from umbp.backends.cache.disk.room import room_bytes
from umbp.backends.cache.store.buffer import ThreadBuffer
from umbp.backends.cache.store.objects import FORMAT, Objects
from umbp.backends.cache.store.packs import PACK_BYTES
from umbp.backends.epoch_file import sync
from umbp.errors import ConfigError

NAME: Final = "umbp-store-uid"
"""Begins the name of a user's folder in ``store_url``. The user's id follows."""

_PIECE_BYTES: Final = 2 << 20
"""The size of one read. It stays in the processor's cache for its checksum and its copy."""

_SMALL_BYTES_MAX: Final = 16 << 20
_READ: Final = os.O_RDONLY | os.O_NOFOLLOW | os.O_NONBLOCK


class Folder(Objects):
    """The objects in this user's private folder on ``volume``. The first write makes the folder."""

    readers = 32
    range_bytes = PACK_BYTES  # Each range opens its file, which takes round trips.

    def __init__(self, volume: Path) -> None:
        self.path = volume / f"{NAME}{os.geteuid()}"
        self._root = f"{self.path}/{FORMAT}/"
        self._checked: os.stat_result | None = None
        self._is_node = False
        self._buffer = ThreadBuffer(_PIECE_BYTES)

    def paths(self, folder: str, after: str = "") -> Iterator[str]:
        if self._exists():
            yield from self._walk(folder, after)

    def modified_s(self, folder: str) -> dict[str, float]:
        times = {}
        for path in self.paths(folder):
            with contextlib.suppress(FileNotFoundError):
                times[path] = os.lstat(self._root + path).st_mtime
        return times

    def get(self, path: str) -> bytes:
        self._exists()
        with open(os.open(self._root + path, _READ), "rb") as file:
            return file.read(_SMALL_BYTES_MAX)

    def read(
        self, path: str, span: range, step: int, *, is_sample: bool = False
    ) -> Iterator[memoryview]:
        piece_bytes = max(1, _PIECE_BYTES // step) * step
        pages = self._buffer.get(piece_bytes)
        with _stale_as_gone(), open(os.open(self._root + path, _READ), "rb", 0) as opened:
            file = opened.fileno()
            if is_sample:
                os.posix_fadvise(file, span.start, len(span), os.POSIX_FADV_DONTNEED)
            for at in range(span.start, span.stop, piece_bytes):
                piece = pages[: min(piece_bytes, span.stop - at)]
                if os.preadv(file, [piece], at) < len(piece):
                    return
                yield piece

    def put(self, path: str, data: bytes | memoryview, *, is_durable: bool = False) -> None:
        target = self._prepare(path)
        # A pack's name is too long for a suffix, and begins with its time.
        temporary = target.with_name(f"{target.name[:3]}-{secrets.token_hex(8)}.tmp")
        try:
            with open(
                os.open(temporary, os.O_WRONLY | os.O_CREAT | os.O_EXCL, 0o600), "wb"
            ) as file:
                file.write(data)
            os.replace(temporary, target)
        except OSError:
            with contextlib.suppress(OSError):
                temporary.unlink()
            raise
        if is_durable:
            with target.open("rb") as written:
                sync(written.fileno(), target)

    def copy(self, source: str, target: str) -> None:
        os.link(self._root + source, self._prepare(target), follow_symlinks=False)

    def delete(self, paths: Sequence[str]) -> None:
        for path in paths if self._exists() else ():
            with contextlib.suppress(FileNotFoundError), _stale_as_gone():
                os.unlink(self._root + path)
        # Deepest first, and never ``packs`` itself.
        folders = {one for path in paths for one in PurePath(path).parents[:-2]}
        for folder in sorted(folders, reverse=True):
            with contextlib.suppress(OSError):  # It has other files.
                os.rmdir(f"{self._root}{folder}")

    def room_bytes(self, own_bytes: int) -> float:
        if not self._exists():
            return super().room_bytes(own_bytes)
        volume = shutil.disk_usage(self.path)
        others, left = max(0, volume.used - own_bytes), volume.free + own_bytes
        return room_bytes(volume.total, left, others, is_node=self._is_node)

    def _walk(self, folder: str, after: str) -> Iterator[str]:
        with (
            contextlib.suppress(FileNotFoundError),
            _stale_as_gone(),
            os.scandir(self._root + folder) as entries,
        ):
            for entry in entries:
                path = f"{folder}/{entry.name}"
                if path > after and entry.is_file(follow_symlinks=False):
                    yield path
                elif path >= after[: len(path)] and entry.is_dir(follow_symlinks=False):
                    yield from self._walk(path, after)

    def _prepare(self, path: str) -> Path:
        """Makes the folders of a file, and returns its path."""
        if not self._exists():
            # Not its parents: if they are missing, the volume is probably not mounted.
            self.path.parent.mkdir(0o700, exist_ok=True)
            self.path.mkdir(0o700, exist_ok=True)
            self._exists()
        target = Path(self._root + path)
        if not target.parent.is_dir():
            for folder in reversed(target.relative_to(self.path).parents[:-1]):
                (self.path / folder).mkdir(0o700, exist_ok=True)
        return target

    def _exists(self) -> bool:
        """Returns whether the user's folder exists. Raises ``OSError`` if it is unfit for KV."""
        try:
            found = self.path.lstat()
        except FileNotFoundError:
            self._require_volume()
            return False
        if self._checked is None or _identity(found) != _identity(self._checked):
            try:
                require_private(self.path, "store_url")
            except ConfigError as error:
                raise OSError(errno.EINVAL, str(error)) from None
            self._is_node = is_empty_dir(self.path)
            self._checked = self.path.lstat()
        return True

    def _require_volume(self) -> None:
        """Raises ``OSError`` if a new folder would lie on another volume than the hosts share."""
        volume = self.path.parent
        nearest = volume if volume.exists() else volume.parent
        if not nearest.exists():
            raise OSError(errno.ENODEV, f"{nearest} does not exist; mount or create it")
        has_moved = self._checked is not None and nearest.stat().st_dev != self._checked.st_dev
        if point := volume if has_moved else unmounted_point(volume):
            raise OSError(errno.ENODEV, f"no volume is mounted at {point}; mount it")


@contextlib.contextmanager
def _stale_as_gone() -> Iterator[None]:
    """NFS has an error of its own for what another host has deleted."""
    try:
        yield
    except OSError as error:
        if error.errno != errno.ESTALE:
            raise
        raise FileNotFoundError(errno.ENOENT, error.strerror) from error


def _identity(found: os.stat_result) -> tuple[int, ...]:
    return found.st_dev, found.st_ino, found.st_uid, found.st_mode
