# SPDX-License-Identifier: Apache-2.0
"""Tries what an engine needs of the volume of ``disk_path``, for the engine and the doctor."""

import contextlib
import errno
import fcntl
import os
import tempfile
from collections.abc import Callable
from pathlib import Path
from typing import Final, NamedTuple, TypeVar

from umbp.backends.cache.disk.folder import FULL, advice_for, check_folder, own_folder
from umbp.backends.cache.disk.formats import PAGE_BYTES
from umbp.backends.cache.disk.mounts import missing_mount
from umbp.backends.cache.disk.segments import DataIO, new_pages, write_whole
from umbp.errors import BackendUnavailable, ConfigError
from umbp.utils.private_files import open_locked
from umbp.utils.timeouts import bounded_call

T = TypeVar("T")

TIMEOUT_S: Final = 20.0

_OTHER_VOLUME: Final = "set option disk_path to a volume that can, such as ext4 or XFS"


class Volume(NamedTuple):
    """A volume on which an engine starts.

    Attributes:
        directory: The innermost directory that exists already.
        flaws: What it lacks nevertheless. Each line ends with "; " and advice.
    """

    directory: Path
    flaws: tuple[str, ...] = ()


def check_volume(disk_path: str | Path) -> Volume:
    """Tries the file operations that umbp needs in ``disk_path``, and returns the volume's flaws.

    Raises ``ConfigError`` if no engine can use the path, or if it hangs. Leaves nothing behind.
    """
    return unless_stalled(disk_path, lambda: _try_all(disk_path), TIMEOUT_S)


def unless_stalled(disk_path: str | Path, call: Callable[[], T], timeout_s: float) -> T:
    """Returns the result of a call on the volume, or raises ``ConfigError`` after ``timeout_s``."""
    problem = f"option disk_path is {str(disk_path)!r}, but its volume does not answer"
    try:
        return bounded_call(call, timeout_s, problem)
    except BackendUnavailable as error:
        raise ConfigError(f"{error}; check its mount and its server or device") from error


def _write(folder: Path) -> None:
    with (folder / "file").open("w+b", buffering=0) as file:
        write_whole(file.fileno(), b"umbp")
        os.pread(file.fileno(), 1, 0)


def _change(folder: Path) -> None:
    with (folder / "file").open("r+b", buffering=0) as file:
        write_whole(file.fileno(), b"u")
        os.ftruncate(file.fileno(), 1)


def _rename(folder: Path) -> None:
    (folder / "other").touch()
    os.replace(folder / "other", folder / "file")


def _lock(folder: Path) -> None:
    os.close(open_locked(folder / "lock"))


def _exclude(folder: Path) -> None:
    with (folder / "lock").open("r+b") as first, (folder / "lock").open("rb") as second:
        fcntl.flock(first, fcntl.LOCK_EX | fcntl.LOCK_NB)
        with contextlib.suppress(BlockingIOError):
            fcntl.flock(second, fcntl.LOCK_SH | fcntl.LOCK_NB)
            raise OSError(errno.ENOLCK, "it grants one lock twice")


def _sync(folder: Path) -> None:
    for path in (folder / "file", folder):
        file = os.open(path, os.O_RDONLY)
        try:
            os.fsync(file)
        finally:
            os.close(file)


def _move_pages(folder: Path) -> None:
    """Writes pages and reads one back, with direct I/O if the volume has it, as engines do."""
    io, written, read = DataIO(is_quiet=True), new_pages(PAGE_BYTES), new_pages(PAGE_BYTES)
    written[:] = os.urandom(PAGE_BYTES)
    for offset in (PAGE_BYTES, 0):
        io.write(folder / "pages", [written], offset)
    io.read(folder / "pages", [read], 0)
    if read != written:
        raise OSError(errno.EIO, "it returns other bytes than it got")
    os.truncate(folder / "pages", PAGE_BYTES)


class _Need(NamedTuple):
    """A file operation that umbp needs of a volume, and the function that tries it.

    ``effect`` says what happens without the operation. If it is empty, the engine does not start.
    """

    attempt: Callable[[Path], None]
    what: str
    advice: str = _OTHER_VOLUME
    effect: str = ""


_LOCKS: Final = (
    "mount it with locks (Lustre: -o flock, NFS: a running lock manager), or use a local disk"
)

_NEEDS: Final = (
    _Need(_write, "write and read a file"),
    _Need(_change, "overwrite and truncate a file"),
    _Need(_rename, "rename a file"),
    _Need(_lock, "lock a file with flock", _LOCKS),
    _Need(_exclude, "keep a file locked", _LOCKS, "two engines may destroy each other's KV"),
    _Need(_sync, "sync a file and its folder", effect="a reset may fail"),
    _Need(_move_pages, "write and read KV", effect="the disk may give no hits"),
)


def _try_all(disk_path: str | Path) -> Volume:
    directory, folder = check_folder(disk_path), own_folder(disk_path)
    if folder.is_newer:
        return Volume(directory)
    flaws = [problem] if (problem := missing_mount(disk_path)) else []
    with contextlib.ExitStack() as stack:
        need = _NEEDS[0]
        try:
            trial = tempfile.TemporaryDirectory(
                prefix=".umbp-", dir=directory, ignore_cleanup_errors=True
            )
            path = Path(stack.enter_context(trial))
            for need in _NEEDS:
                try:
                    need.attempt(path)
                except OSError as error:
                    if error.errno in FULL or not need.effect:
                        raise
                    flaws.append(_explain(disk_path, need, error))
        except OSError as error:
            # An engine that has KV there makes room by evicting.
            if error.errno not in FULL or not (need.effect or directory == folder.path):
                raise ConfigError(_explain(disk_path, need, error)) from error
    return Volume(directory, tuple(flaws))


def _explain(disk_path: str | Path, need: _Need, error: OSError) -> str:
    effect = f", so {need.effect}" if need.effect else ""
    return (
        f"option disk_path is {str(disk_path)!r}, but its volume cannot {need.what} "
        f"({error.strerror or error}){effect}; {advice_for(error, need.advice)}"
    )
