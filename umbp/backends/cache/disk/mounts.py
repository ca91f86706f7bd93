# SPDX-License-Identifier: Apache-2.0
"""Tells a volume that is not mounted from an empty one. A reset must not miss its KV.

A bare mount point looks like any directory. Two things give it away: an entry in ``/etc/fstab``, or
a *mount record*, which says where the disk was last seen. That is a small file on another volume.

Source: ``mountinfo`` and ``fdinfo`` in proc(5), and fstab(5).
"""

import contextlib
import hashlib
import os
import re
import tempfile
from pathlib import Path
from typing import Final, NamedTuple

import msgspec

from umbp.backends.cache.disk.folder import DiskFolder, own_folder
from umbp.backends.lookup.sockets import private_directory_of
from umbp.backends.shared_epoch import SharedEpoch
from umbp.errors import BackendUnavailable, ConfigError
from umbp.utils.private_files import private_directory, replace_file

FSTAB: Final = Path("/etc/fstab")

_LOCAL_KINDS: Final = ("btrfs", "ext3", "ext4", "f2fs", "overlay", "ramfs", "tmpfs", "xfs", "zfs")


class _MountRecord(msgspec.Struct, frozen=True):
    """Where a disk's volume was last mounted.

    ``inode`` identifies umbp's folder, which another container may mount in another way.
    """

    mount_point: str
    inode: int


class _Mount(NamedTuple):
    parent_id: str
    device: str
    root: Path
    point: Path
    kind: str

    def source_of(self, path: Path) -> tuple[str, Path]:
        return self.device, self.root / os.path.relpath(path, self.point)


def missing_mount(disk_path: str | Path, record_path: Path | None = None) -> str:
    """Returns a problem and its cure if a disk's volume is known not to be mounted, or else ""."""
    with contextlib.suppress(OSError, RuntimeError):  # ``check_volume`` reports these.
        path, record_path = (
            Path(disk_path).resolve(),
            record_path or _default_record_path(disk_path),
        )
        expected = dict.fromkeys(_listed_points(), f"remove it from {FSTAB}")
        if (last := _read(record_path)) and last.inode != _inode(own_folder(path)):
            expected.setdefault(Path(last.mount_point), f"delete {record_path}")
        for point, cure in expected.items():
            if _is_bare(point, path):
                return (
                    f"option disk_path is {str(disk_path)!r}, but no volume is mounted at {point}; "
                    f"mount it, or {cure} if it never comes back"
                )
    return ""


def unmounted_point(path: Path) -> Path | None:
    """Returns the point above a path at which ``/etc/fstab`` has a volume that is not mounted."""
    return next((one for one in _listed_points() if _is_bare(one, path.resolve())), None)


def _is_bare(point: Path, path: Path) -> bool:
    is_above = point != point.parent and path.is_relative_to(point)
    return is_above and not (_mount_point(path) or point).is_relative_to(point)


def require_mounted(disk_path: str | Path, record_path: Path | None = None) -> None:
    """Raises ``ConfigError`` if the volume of a disk is known not to be mounted."""
    if problem := missing_mount(disk_path, record_path):
        raise ConfigError(problem)


def record_mount(disk_path: str | Path, record_path: Path | None = None) -> None:
    """Saves where a disk's volume is mounted, so that ``missing_mount`` can notice its absence.

    It writes nothing if a volume is missing, or if the record would lie on the disk's own volume.
    """
    with contextlib.suppress(OSError, ConfigError):
        folder, record_path = own_folder(disk_path), record_path or _default_record_path(disk_path)
        point = _mount_point(folder.path)
        if (
            point
            and not record_path.is_relative_to(point)
            and not missing_mount(disk_path, record_path)
        ):
            private_directory(record_path.parent)
            replace_file(
                record_path, msgspec.json.encode(_MountRecord(str(point), _inode(folder))).decode()
            )


def open_disk_epoch(disk_path: str, folder: DiskFolder) -> SharedEpoch:
    """Opens the epoch file of a disk. Its resets report a failure while the volume is missing.

    It also records where the volume is mounted, now and after each reset.
    """

    def check() -> None:
        if problem := missing_mount(disk_path):
            raise BackendUnavailable(
                f"the reset has reached all engines, but not their disk: {problem}; then repeat it"
            )
        record_mount(disk_path)

    record_mount(disk_path)
    source = SharedEpoch(folder.epoch_path)
    source.after_reset = check
    return source


def is_empty_dir(path: Path) -> bool:
    """Returns whether a path is in a pod's ``emptyDir`` on the volume of its Kubernetes node."""
    mount = _mount_of(path.resolve())
    return mount is not None and "kubernetes.io~empty-dir" in mount.root.parts


def is_local(path: Path) -> bool:
    """Returns whether a path is known to be on a file system that only this host uses."""
    mount = _mount_of(path.resolve())
    return mount is not None and mount.kind in _LOCAL_KINDS


def _default_record_path(disk_path: str | Path) -> Path:
    name = hashlib.sha256(os.fsencode(os.path.abspath(disk_path))).hexdigest()[:12]
    return private_directory_of(tempfile.gettempdir()) / f"disk.{name}.mount"


def _read(record_path: Path) -> _MountRecord | None:
    with contextlib.suppress(OSError, msgspec.MsgspecError):
        return msgspec.json.decode(record_path.read_bytes(), type=_MountRecord)
    return None


def _inode(folder: DiskFolder) -> int:
    return folder.path.stat().st_ino if folder.path.exists() else 0


def _listed_points() -> list[Path]:
    with contextlib.suppress(OSError):
        rows = [row for row in _rows(FSTAB) if len(row) > 1 and not row[0].startswith("#")]
        return [Path(point) for source, point, *_ in rows if Path(source) != Path(point)]
    return []


def _mount_point(path: Path) -> Path | None:
    """Returns where the volume of a resolved path is mounted, if Linux tells."""
    mount = _mount_of(path)
    return mount.point if mount else None


def _open_innermost(path: Path) -> int:
    """Opens a resolved path, or the innermost directory above it that exists."""
    for one in (path, *path.parents)[:-1]:
        with contextlib.suppress(FileNotFoundError, NotADirectoryError, PermissionError):
            return os.open(one, os.O_PATH)
    return os.open(path.anchor, os.O_PATH)


def _mount_of(path: Path) -> _Mount | None:
    descriptor = _open_innermost(path)
    try:
        ids = [
            row[1] for row in _rows(Path(f"/proc/self/fdinfo/{descriptor}")) if row[0] == "mnt_id:"
        ]
    finally:
        os.close(descriptor)
    mounts = {
        own_id: _Mount(parent_id, device, Path(root), Path(point), more[more.index("-") + 1])
        for own_id, parent_id, device, root, point, *more in _rows(Path("/proc/self/mountinfo"))
    }
    mount = mounts.pop(ids[0], None) if ids else None
    # A directory that is bound onto itself, as by systemd's ``ReadWritePaths``, is no volume.
    while mount and (parent := mounts.pop(mount.parent_id, None)):
        if parent.source_of(mount.point) != mount.source_of(mount.point):
            break
        mount = parent
    return mount


def _rows(path: Path) -> list[list[str]]:
    """Splits a table in which a blank within a field is written as three octal digits."""

    def plain(field: bytes) -> str:
        return os.fsdecode(re.sub(rb"\\([0-3][0-7]{2})", lambda m: bytes([int(m[1], 8)]), field))

    lines = path.read_bytes().splitlines()
    return [list(map(plain, line.split())) for line in lines if line.strip()]
