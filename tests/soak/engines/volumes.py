# SPDX-License-Identifier: Apache-2.0
"""Volumes for ``disk_path`` that can stall and fail."""

import contextlib
import os
import random
import shutil
import signal
import subprocess
import time
from pathlib import Path
from typing import Final

from soak.engines import plugins, sick_calls

_MOUNT_S: Final = 30.0
_DAMAGE_EVERY_BYTES: Final = 200_000


class Volume:
    """A plain folder. A plugin of vLLM makes each call of ``os`` on it hang or fail.

    Attributes:
        path: Where engines see the volume.
        variables: What an engine needs in its environment.
    """

    NAME = "an imitation in the engines' calls of module os, because bindfs cannot mount"
    SHOWS_DELETION = True
    """Whether a server can tell a deleted folder from one that was moved, and may come back."""

    def __init__(self, folder: Path) -> None:
        self.path = self._files = folder / "volume"
        self.variables = {sick_calls.VARIABLE: str(self.path)}
        self.path.mkdir()

    def stall(self) -> None:
        self.path.with_suffix(sick_calls.STALLED).touch()

    def resume(self) -> None:
        self.path.with_suffix(sick_calls.STALLED).unlink(missing_ok=True)

    def fail(self) -> None:
        """Makes every call fail until ``repair``, which no engine may outlive."""
        self.path.with_suffix(sick_calls.FAILED).touch()

    def repair(self) -> None:
        self.path.with_suffix(sick_calls.FAILED).unlink()

    def close(self) -> None:
        self.resume()

    def behind(self, path: Path) -> Path:
        """Returns the real place of a path on the volume. FUSE would only hide an open file."""
        return self._files / path.relative_to(self.path)

    def damage(self, chance: random.Random) -> None:
        """Overwrites places of the files that are large enough to have KV."""
        for path in sorted(one for one in self._files.rglob("*") if one.is_file()):
            size = path.stat().st_size
            with path.open("r+b") as file:
                for _ in range(size // _DAMAGE_EVERY_BYTES):
                    file.seek(chance.randrange(size - 4096))
                    file.write(chance.randbytes(4096))


class FuseVolume(Volume):
    """A mount of bindfs. It stalls while the daemon is stopped, and fails when that is killed."""

    NAME = "a FUSE mount of bindfs"
    SHOWS_DELETION = False

    def __init__(self, folder: Path) -> None:
        super().__init__(folder)
        self.variables, self._files = {}, folder / "files"
        self._files.mkdir()
        self._mount()

    def stall(self) -> None:
        self._daemon.send_signal(signal.SIGSTOP)

    def resume(self) -> None:
        self._daemon.send_signal(signal.SIGCONT)

    def fail(self) -> None:
        self._daemon.kill()
        self._daemon.wait()

    def repair(self) -> None:
        self.close()
        self._mount()

    def close(self) -> None:
        self.fail()
        subprocess.run([_fusermount(), "-uzq", self.path], check=False)

    def _mount(self) -> None:
        # In its own session, it outlives a Ctrl-C until the engines have ended.
        self._daemon = subprocess.Popen(
            ["bindfs", "-f", "--no-allow-other", self._files, self.path],
            stderr=subprocess.DEVNULL,
            start_new_session=True,
        )
        give_up_s = time.monotonic() + _MOUNT_S
        while not os.path.ismount(self.path):
            if self._daemon.poll() is not None or time.monotonic() > give_up_s:
                self.close()
                raise OSError(f"bindfs cannot mount {self.path}")
            time.sleep(0.01)


def _fusermount() -> str:
    return shutil.which("fusermount") or "fusermount3"


def best_volume(folder: Path) -> type[Volume]:
    """Returns the real kind if this user can mount it. Otherwise, installs the imitation."""
    folder.mkdir()
    with contextlib.suppress(OSError):
        FuseVolume(folder).close()
        return FuseVolume
    plugins.register(sick_calls, folder)
    return Volume
