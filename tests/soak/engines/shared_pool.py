# SPDX-License-Identifier: Apache-2.0
"""The server of a scenario with backend ``shared``. The engines start it, or a command does."""

import contextlib
import os
import shutil
import signal
import subprocess
import sys
import time
from collections.abc import Callable, Iterator, Mapping
from pathlib import Path
from typing import Any

import sick_store
from pool_server import PoolServer

from soak.engines.findings import CRASH, HANG, Finding
from soak.engines.processes import HANG_S
from umbp.backends.lookup.sockets import listener
from umbp.backends.sharing.messages import POLL_S


class OwnServer:
    """The server that engines start. ``sizes`` are the options for its memory and its disk."""

    def __init__(
        self, folder: Path, sizes: Mapping[str, str], variables: Mapping[str, str]
    ) -> None:
        self._variables = variables
        (folder / "pool").mkdir(mode=0o700)
        self._socket, self._sizes = PoolServer(folder / "pool/pool.sock"), sizes
        self._address = f"unix://{self._socket.path}"
        self._log = folder / "server.log"

    @property
    def disk_path(self) -> Path | None:
        return Path(self._sizes["disk_path"]) if "disk_path" in self._sizes else None

    def clean_folder(self) -> None:
        """Deletes the socket's folder, as a cleaner or a restart of the host does."""
        shutil.rmtree(self._socket.path.parent, ignore_errors=True)

    def wait_until_whole(self) -> None:
        """Waits until the server has undone a cleaning."""
        names = ("pool.sock", "pool.sock.0", "pool.sock.json", "pool.sock.epoch")
        folder = self._socket.path.parent
        _wait_for("the server's files", lambda: all((folder / one).exists() for one in names))
        time.sleep(3 * POLL_S)  # An engine may have been first with the epoch file.

    @property
    def options(self) -> dict[str, Any]:
        return {"backend": "shared", "address": self._address, **self._sizes}

    def start(self) -> None:
        """Does what an operator must do if no server runs."""

    def kill(self) -> None:
        with self._ending() as process_id:
            os.kill(process_id, signal.SIGKILL)

    @contextlib.contextmanager
    def stopped(self) -> Iterator[None]:
        os.kill(process_id := self._process_id(), signal.SIGSTOP)
        try:
            yield
        finally:
            os.kill(process_id, signal.SIGCONT)

    @contextlib.contextmanager
    def last_engines(self) -> Iterator[bool]:
        """The block ends all engines. Yields whether the server must then end, too."""
        with self._ending():
            yield True

    def close(self) -> None:
        if listener(self._socket.path) is not None:
            with contextlib.suppress(ProcessLookupError):
                os.kill(self._process_id(), signal.SIGKILL)

    def _process_id(self) -> int:
        return _wait_for("a server to listen", self._socket.process_id)

    @contextlib.contextmanager
    def _ending(self) -> Iterator[int]:
        yield (process_id := self._process_id())
        _wait_for("the server to end", lambda: _has_ended(process_id))


class CommandServer(OwnServer):
    """``umbp serve shared``, which outlives the engines."""

    _process: "subprocess.Popen[bytes] | None" = None

    @property
    def options(self) -> dict[str, Any]:
        return {"backend": "shared", "address": self._address}

    def start(self) -> None:
        if self._process is not None:
            return
        sizes = (f"--{name.replace('_', '-')}={one}" for name, one in self._sizes.items())
        program = [sick_store.__file__] if self._variables else ["-m", "umbp"]
        command = [sys.executable, *program, "serve", "shared", f"--address={self._address}"]
        with self._log.open("a") as log:
            self._process = subprocess.Popen(
                [*command, *sizes],
                env={**os.environ, **self._variables},
                stdout=log,
                stderr=log,
                start_new_session=True,
            )

    def change(self, capacity_bytes: str, disk_path: Path | None) -> None:
        """Gives the next server other settings."""
        disk = {"disk_path": str(disk_path), "disk_capacity_bytes": "1GiB"} if disk_path else {}
        self._sizes = {"capacity_bytes": capacity_bytes, **disk}

    @property
    def capacity_bytes(self) -> str:
        return self._sizes["capacity_bytes"]

    def kill(self) -> None:
        self._process_id()
        self.close()

    def terminate(self) -> None:
        """Ends the server in order."""
        assert self._process is not None
        with self._ending():
            self._process.terminate()
        if status := self._process.wait():
            raise Finding(CRASH, f"the server has ended with status {status} after SIGTERM")
        self._process = None

    @contextlib.contextmanager
    def last_engines(self) -> Iterator[bool]:
        yield False

    def close(self) -> None:
        if self._process is not None:
            self._process.kill()
            self._process.wait()
            self._process = None

    def _process_id(self) -> int:
        assert self._process is not None
        if self._process.poll() is not None:
            raise Finding(CRASH, f"the server has ended with status {self._process.returncode}")
        return super()._process_id()


def _has_ended(process_id: int) -> bool:
    """Its parent may be slow to reap it."""
    try:
        return Path(f"/proc/{process_id}/stat").read_text().rpartition(")")[2].split()[0] == "Z"
    except (FileNotFoundError, ProcessLookupError):
        return True


def _wait_for(what: str, condition: Callable[[], Any]) -> Any:
    give_up_s = time.monotonic() + HANG_S
    while not (result := condition()):
        if time.monotonic() > give_up_s:
            raise Finding(HANG, f"the soak has waited {HANG_S:g} s for {what}")
        time.sleep(0.02)
    return result
