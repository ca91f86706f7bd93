# SPDX-License-Identifier: Apache-2.0
"""Says how much of its volume a disk may take. The rest stays free for other programs."""

import contextlib
import math
import os
import shutil
from collections.abc import Callable
from pathlib import Path
from typing import Final

from umbp.backends.cache.disk.folder import DiskFolder
from umbp.backends.cache.disk.mounts import is_empty_dir

OWN_FREE: Final = 0.05
"""The share that stays free of a volume that only umbp uses."""

SHARED_FREE: Final = 0.17
"""The share that stays free of any other volume. By default, the kubelet evicts pods below 15 %."""

LEAST_ROOM: Final = 0.03
"""The share that a disk may take of a volume that is too full for that."""

_OVERHEAD: Final = 0.02
"""The share that an empty file system may report as used, as XFS does."""

_SHARED_FROM: Final = 0.025
"""The others' share from which a volume counts as shared. A second disk never quite fills its
``LEAST_ROOM``, and would stay that small unless the first one then gave way."""


def room_bytes(total: float, left: float, others: float, *, is_node: bool = False) -> float:
    """Returns how many bytes a disk may take of a volume of ``total`` bytes.

    Other programs hold ``others`` bytes. They leave ``left``: the disk's files, and what is free.
    No argument changes if the disk grows or shrinks, so its size cannot oscillate. ``is_node``
    says that the kubelet watches the volume.
    """
    if not total:
        return math.inf  # A volume without a size, as each ramfs, has no blocks.
    if is_node:
        return max(0.0, left - SHARED_FREE * total)
    # A second disk gets ``LEAST_ROOM`` at once, and from then on the volume counts as shared.
    shared = min(max(0.0, (others / total - _OVERHEAD) / (_SHARED_FROM - _OVERHEAD)), 1.0)
    free_share = OWN_FREE + shared * (SHARED_FREE - OWN_FREE)
    return max(left - free_share * total, min(left / 2, LEAST_ROOM * total))


class VolumeUse:
    """Measures the arguments of ``room_bytes`` for a folder, with all its ranks and engines.

    Both methods raise ``OSError``. Until the first call, the volume limits nothing.

    Attributes:
        own_bytes: The size of the folder's files.
        room_bytes: The most that they may take.
    """

    def __init__(self, path: Path) -> None:
        self.total_bytes = self.free_bytes = self.own_bytes = 0
        self.room_bytes = math.inf
        self._path = path
        self._others_bytes = 0
        self._is_node = False

    @property
    def may_limit(self) -> bool:
        """Whether so little is free that it matters whose files the volume has."""
        return self.free_bytes < (SHARED_FREE + LEAST_ROOM) * self.total_bytes

    def count(self, folder: DiskFolder, on_progress: Callable[[], None] = lambda: None) -> None:
        """Adds up the folder's files, to find out what others hold. Then calls ``look``."""
        self._is_node = is_empty_dir(self._path)
        used_bytes, own_bytes = shutil.disk_usage(self._path).used, 0
        for path in folder.rank_folders().values() if folder.path.exists() else ():
            for name in os.listdir(path):
                with contextlib.suppress(FileNotFoundError):
                    own_bytes += (path / name).stat().st_size
                on_progress()
        # What another rank writes or deletes meanwhile must not pass for another program's.
        used_bytes = min(used_bytes, shutil.disk_usage(self._path).used)
        self._others_bytes = max(0, used_bytes - own_bytes)
        self.look()

    def look(self) -> None:
        """Asks only the volume, and takes each change since ``count`` for the folder's."""
        volume = shutil.disk_usage(self._path)
        self.total_bytes, self.free_bytes = volume.total, volume.free
        self._others_bytes = others = min(self._others_bytes, volume.used)
        self.own_bytes = volume.used - others
        left = volume.free + self.own_bytes
        self.room_bytes = room_bytes(volume.total, left, others, is_node=self._is_node)
