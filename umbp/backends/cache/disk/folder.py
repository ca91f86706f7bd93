# SPDX-License-Identifier: Apache-2.0
"""umbp's private folder in ``disk_path``. The volume around it may have any owner and mode.

    umbp-uidN/
        format                    the number of the newest format in here, as text
        epoch, epoch.spared       see ``umbp.backends.shared_epoch``
        epoch.followers           empty; see ``umbp.backends.epoch_followers``
        epoch-E                   empty; a scheduler on another host is in epoch E; see ``epochs``
        manifests/NAMESPACE.json  what a namespace stands for, and which releases have written it
        dpD-ofN.plan              what the N ranks of an engine write next; see ``ranks``
        dpD.line/                 which engine has the folders, and which wait; see ``claim``
        dpD-rankR/                segments of the pool that rank R uses, and a ``lock``

In format 1, ``disk_path`` itself was this folder. Such a folder stays where it is.
"""

import contextlib
import errno
import fcntl
import json
import logging
import os
import re
import stat
import tempfile
from collections.abc import Iterator, Mapping
from pathlib import Path
from typing import Any, Final

import attrs

from umbp.backends.cache.disk import segments
from umbp.backends.cache.disk.formats import FORMAT, UNKNOWN_RELEASE, WRITERS, NewerFormat
from umbp.errors import ConfigError
from umbp.utils.private_files import open_locked, replace_file
from umbp.utils.shell import shell_word

logger = logging.getLogger(__name__)

_NAME: Final = "umbp-uid"

FULL: Final = (errno.ENOSPC, errno.EDQUOT)
"""The errors of a volume without free space."""


@attrs.frozen
class DiskFolder:
    """The folder that holds the KV of all ranks."""

    path: Path

    @property
    def format(self) -> int:
        try:
            return int((self.path / "format").read_text())
        except (FileNotFoundError, ValueError):
            return 1

    @property
    def is_newer(self) -> bool:
        """Whether a later release owns the folder. Nothing in it may be changed then."""
        return self.format > FORMAT

    @property
    def epoch_path(self) -> Path:
        return self.path / "epoch"

    @property
    def removal_command(self) -> str:
        """The shell command that deletes this folder's KV.

        It names the folder, because on ``disk_path``, root would delete the KV of all users.
        """
        return f"umbp disk {shell_word(self.path)} --remove"

    def marker_path(self, epoch: int) -> Path:
        return self.path / f"epoch-{epoch:016x}"

    def marked_epochs(self) -> set[int]:
        found = (re.fullmatch(r"epoch-([0-9a-f]{16})", path.name) for path in self.path.iterdir())
        return {int(one[1], 16) for one in found if one}

    def rank_folder(self, dp_index: int, rank: int) -> Path:
        return self.path / f"dp{dp_index}-rank{rank}"

    def rank_folders(self) -> dict[tuple[int, int], Path]:
        """Returns the folders that exist, by (data-parallel index, rank)."""
        found = (re.fullmatch(r"dp(\d+)-rank(\d+)", path.name) for path in self.path.iterdir())
        return dict(
            sorted(((int(one[1]), int(one[2])), self.path / one[0]) for one in found if one)
        )

    def save_manifest(self, namespace: bytes, manifest: Mapping[str, Any], model: str) -> None:
        """Records what a namespace stands for. ``umbp disk`` shows ``model``.

        The releases in the field ``WRITERS`` join those that are on record, beside the manifest.
        """
        path, fields = self._manifest_path(namespace), dict(manifest)
        writers = fields.pop(WRITERS, [UNKNOWN_RELEASE])
        try:
            if not self.is_newer:
                path.parent.mkdir(0o700, exist_ok=True)
                earlier = self.load_manifest(namespace)[2] if path.exists() else ()
                releases = [*dict.fromkeys([*earlier, *writers])]
                saved = {"model": model, "manifest": fields, "releases": releases}
                replace_file(path, json.dumps(saved, sort_keys=True))
        except OSError as error:
            logger.warning("%s cannot be written: %s", path, error.strerror)

    def load_manifest(self, namespace: bytes) -> tuple[str, dict[str, Any] | None, tuple[str, ...]]:
        """Returns model, manifest and releases. The first two are "" and None if unknown."""
        try:
            saved = json.loads(self._manifest_path(namespace).read_bytes())
            model, manifest = str(saved["model"]), dict(saved["manifest"])
            return model, manifest, tuple(map(str, saved.get("releases") or [UNKNOWN_RELEASE]))
        except (OSError, ValueError, KeyError, TypeError):
            return "", None, (UNKNOWN_RELEASE,)

    def claim(self, dp_index: int, rank: int, rank_count: int) -> int:
        """Locks the folder of one rank. Returns the descriptor that holds the lock.

        Takes over the segments of ranks that no longer exist, so that they count against a
        capacity. Raises ``BlockingIOError`` while another engine runs, and ``NewerFormat``.
        """
        if self.is_newer:
            raise NewerFormat(self.format)
        own = self.rank_folder(dp_index, rank)
        own.mkdir(0o700, exist_ok=True)
        left = [
            path
            for (dp, other), path in self.rank_folders().items()
            if dp == dp_index and other != rank and other % rank_count == rank
        ]
        with contextlib.ExitStack() as stack:
            locks = [stack.enter_context(locked(path)) for path in (own, *left)]
            for path in (own, *left):
                segments.require_known(path)
            for path in left:
                _take_over(path, own)
            return os.dup(locks[0])

    def _manifest_path(self, namespace: bytes) -> Path:
        return self.path / "manifests" / f"{namespace.hex()}.json"


def _take_over(source: Path, target: Path) -> None:
    """Moves all segments to another folder. Completes a move that an error has interrupted."""
    last = max((int(stem.name) for stem in segments.stems(target)), default=0)
    stems = segments.stems(source)
    is_half_moved = (
        bool(last and stems)
        and f"{last}.index" not in os.listdir(target)
        and f"{stems[0].name}.data" not in os.listdir(source)
    )
    for number, stem in enumerate(stems, last if is_half_moved else last + 1):
        for suffix in segments.SUFFIXES:
            with segments.unless_missing(path := stem.with_suffix(suffix)):
                path.rename(target / f"{number}{suffix}")


@contextlib.contextmanager
def locked(rank_folder: Path) -> Iterator[int]:
    """Holds the lock of a rank's folder, or raises ``BlockingIOError``."""
    lock = open_locked(rank_folder / "lock")
    try:
        yield lock
    finally:
        os.close(lock)


def is_locked(rank_folder: Path) -> bool:
    """Returns whether an engine uses a rank's folder. Works on a read-only volume."""
    return is_file_locked(rank_folder / "lock")


def is_file_locked(path: Path) -> bool:
    try:
        with contextlib.suppress(FileNotFoundError), path.open("rb") as file:
            fcntl.flock(file, fcntl.LOCK_SH | fcntl.LOCK_NB)
    except BlockingIOError:
        return True
    return False


def find_folders(disk_path: str | Path) -> list[DiskFolder]:
    """Returns the folders of all users in ``disk_path``. Changes nothing."""
    volume = Path(disk_path).resolve()
    paths = sorted(path for path in volume.glob(f"{_NAME}*") if path.name[len(_NAME) :].isdecimal())
    if any(volume.glob("dp*-rank*/lock")):
        paths.append(volume)
    return [DiskFolder(path) for path in paths]


def usual_folder(disk_path: str | Path) -> DiskFolder:
    """Returns ``umbp-uidN`` in ``disk_path``, where N is this user's id. Touches no file."""
    return DiskFolder(Path(disk_path, f"{_NAME}{os.geteuid()}"))


def own_folder(disk_path: str | Path) -> DiskFolder:
    """Returns the folder that an engine of this user takes. It may not exist yet."""
    usual = usual_folder(Path(disk_path).resolve())
    found = find_folders(disk_path)
    if usual in found:
        return usual
    return next((one for one in found if one.path.lstat().st_uid == os.geteuid()), usual)


def open_folder(disk_path: str | Path) -> DiskFolder:
    """Creates this user's folder, or makes it private again, and returns it.

    It also writes the current format number over an older one. Raises ``ConfigError``.
    """
    with _explained(disk_path):
        folder = own_folder(disk_path)
        # Not its parents: if they are missing, the volume is probably not mounted.
        folder.path.parent.mkdir(0o700, exist_ok=True)
        folder.path.mkdir(0o700, exist_ok=True)
        require_private(folder.path)
        if folder.format < FORMAT:
            with unless_full():
                replace_file(folder.path / "format", f"{FORMAT}\n")
    return folder


def check_folder(disk_path: str | Path) -> Path:
    """Raises the ``ConfigError`` that ``open_folder`` would, and leaves nothing behind.

    Returns the innermost directory that exists already.
    """
    with _explained(disk_path):
        folder = own_folder(disk_path)
        path = folder.path
        if os.path.lexists(path):
            _require_ours(path)
            if not folder.is_newer:
                with unless_full():  # The engine makes room by evicting.
                    _try_private_folder(path)
            return path
        directory = path.parent if path.parent.exists() else path.parent.parent
        _try_private_folder(directory)
        return directory


def _try_private_folder(directory: Path) -> None:
    with tempfile.TemporaryDirectory(prefix=".umbp-", dir=directory) as name:
        _make_private(Path(name))


def require_private(path: Path, option: str = "disk_path") -> None:
    """Makes this user's folder private again. Raises a ``ConfigError`` that names ``option``."""
    _require_ours(path, option)
    _make_private(path, option)


def _require_ours(path: Path, option: str = "disk_path") -> None:
    found, elsewhere = path.lstat(), f"set option {option} to another directory"
    if not stat.S_ISDIR(found.st_mode):
        raise ConfigError(f"{path} is not a directory; {elsewhere}")
    if found.st_uid != os.geteuid():
        # A network file system may give our files another owner, as NFS does for root.
        with tempfile.TemporaryFile(dir=path.parent) as file:
            if os.fstat(file.fileno()).st_uid != found.st_uid:
                raise ConfigError(
                    f"{path} belongs to user {found.st_uid}; {elsewhere}, or, if a copy or a "
                    f"restore has changed the owner of this KV, give it back to user {os.geteuid()}"
                )


def _make_private(path: Path, option: str = "disk_path") -> None:
    # With fsGroup, Kubernetes opens every folder of a volume to the group at each mount.
    if path.stat().st_mode & 0o077:
        with contextlib.suppress(PermissionError):
            path.chmod(0o700)
    if (mode := stat.S_IMODE(path.stat().st_mode)) & 0o077:
        raise ConfigError(
            f"its volume gives folders the mode {mode:04o}, so others could read the KV; set "
            f"option {option} to another volume, or to a mount of its own with the mode 0700"
        )


@contextlib.contextmanager
def _explained(disk_path: str | Path) -> Iterator[None]:
    """Turns errors into one line that names the option."""
    begin = f"option disk_path is {str(disk_path)!r}, but"
    try:
        yield
    except ConfigError as error:
        raise ConfigError(f"{begin} {error}") from error
    except FileNotFoundError as error:
        parent = Path(disk_path).resolve().parent
        fix = "mount or create it"
        if "$" in str(parent):
            fix = "umbp expands no variable, so write the path without one"
        raise ConfigError(f"{begin} {parent} does not exist; {fix}") from error
    except (OSError, RuntimeError) as error:  # Before Python 3.13, a loop of links is the latter.
        advice = advice_for(error, f"name a directory in which user {os.geteuid()} may write")
        raise ConfigError(
            f"{begin} umbp cannot make a folder there ({getattr(error, 'strerror', error)}); "
            f"{advice}"
        ) from error


def advice_for(error: Exception, otherwise: str) -> str:
    """Returns what to do about an error that concerns the whole volume, or else ``otherwise``."""
    code = getattr(error, "errno", None)
    if code in FULL:
        return "free some space, or raise the quota"
    if code == errno.EROFS:
        return "use a writable volume, and look for errors of its device in the kernel's log"
    if code in (errno.EIO, errno.ENOTCONN, errno.ESTALE, errno.ETIMEDOUT, errno.EHOSTDOWN):
        return "check its server or device, and mount it again"
    return otherwise


@contextlib.contextmanager
def unless_full() -> Iterator[None]:
    try:
        yield
    except OSError as error:
        if error.errno not in FULL:
            raise
