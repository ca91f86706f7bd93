# SPDX-License-Identifier: Apache-2.0
"""Counts a disk as host memory if its volume is a tmpfs or a ramfs, for engine and doctor."""

import os
from pathlib import Path
from typing import Final

from umbp.backends.cache.disk.folder import own_folder
from umbp.errors import BackendUnavailable
from umbp.machine.limits import is_in_memory
from umbp.utils.timeouts import bounded_call

_ANSWER_S: Final = 2.0
"""How long to wait for a volume's file system. A slower volume is not in memory."""


def growth_bytes(disk_path: str, capacity_bytes: int, root: Path = Path("/")) -> int:
    """Returns how much more host memory a disk on a tmpfs or ramfs takes as it fills, else 0."""
    if not disk_path:
        return 0
    try:
        directory = bounded_call(lambda: _folder_in_memory(disk_path, root), _ANSWER_S, disk_path)
        if directory is None:
            return 0
        held = sum(file.stat().st_size for file in own_folder(disk_path).path.glob("dp*-rank*/*"))
        volume = os.statvfs(directory)
    except (OSError, RuntimeError, BackendUnavailable):
        return 0  # ``check_volume`` says what is wrong with the path.
    growth = max(0, capacity_bytes - held)
    # A volume without a size, as each ramfs, has no blocks.
    return min(growth, volume.f_bavail * volume.f_frsize) if volume.f_blocks else growth


def _folder_in_memory(disk_path: str, root: Path) -> Path | None:
    path = Path(disk_path).resolve()
    directory = path if path.exists() else path.parent
    return directory if is_in_memory(directory, root) else None
