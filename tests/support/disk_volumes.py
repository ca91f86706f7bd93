# SPDX-License-Identifier: Apache-2.0
"""Lets a folder seem to be a small volume, whose free space follows the files in it."""

import contextlib
import os
import shutil
from types import SimpleNamespace


class SmallVolume:
    """``others_bytes`` is what other programs hold. With ``keeps_deleted``, nothing gets free."""

    def __init__(self, path, total_bytes, monkeypatch):
        self.path, self.total_bytes, self.others_bytes = path, total_bytes, 0
        self.keeps_deleted, self._files_bytes = False, 0
        monkeypatch.setattr(shutil, "disk_usage", self._usage)

    @property
    def free_share(self):
        return self._usage(self.path).free / self.total_bytes

    def fill(self, free_share=0):
        """Lets other programs take all but this share."""
        self.others_bytes += int((self.free_share - free_share) * self.total_bytes)

    def _usage(self, _):
        files_bytes = 0
        for folder, _, names in os.walk(self.path):
            for name in names:
                with contextlib.suppress(FileNotFoundError):
                    files_bytes += os.stat(os.path.join(folder, name)).st_size
        self._files_bytes = max(files_bytes, self._files_bytes * self.keeps_deleted)
        free = max(0, self.total_bytes - self.others_bytes - self._files_bytes)
        return SimpleNamespace(
            total=self.total_bytes, used=max(0, self.total_bytes - free), free=free
        )
