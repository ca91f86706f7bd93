# SPDX-License-Identifier: Apache-2.0
"""A host for engines with backend ``shared``: a temporary folder of their own, and its servers."""

import contextlib
import os
import signal
import subprocess
import sys
import tempfile
import time
from pathlib import Path

import attrs
from engine import EngineSettings

from umbp.backends.lookup.sockets import listener

CAPACITY_BYTES = 64 << 20
PATIENCE_S = 120.0
_POOL_BYTES_MIN = 1 << 20


def wait_for(condition, what):
    give_up_s = time.monotonic() + PATIENCE_S
    while not condition():
        assert time.monotonic() < give_up_s, f"it never came true that {what}"
        time.sleep(0.05)


def shared(settings=None, **options):
    """Returns these settings with backend ``shared``. The value None removes an option."""
    settings = settings or EngineSettings()
    own = {"total_capacity_bytes": None, "capacity_bytes": CAPACITY_BYTES}
    return attrs.evolve(settings, backend="shared", options=settings.options | own | options)


def _is_pool(name, size_bytes):
    return "memfd:umbp" in name and "umbp-history" not in name and size_bytes >= _POOL_BYTES_MIN


def footprint(process_id):
    """Returns what a process holds. ``pools`` are the inodes of those that it maps or has open.

    The copiers have small memory files, too, which only count as ``mappings`` and ``files``.
    """
    folder, pools = Path(f"/proc/{process_id}"), set()
    status = dict(line.split(":", 1) for line in (folder / "status").read_text().splitlines())
    maps = [
        one.split() for one in (folder / "maps").read_text().splitlines() if "memfd:umbp" in one
    ]
    for span, _, _, _, inode, name, *_ in maps:
        begin, end = (int(one, 16) for one in span.split("-"))
        if _is_pool(name, end - begin):
            pools.add(int(inode))
    for file in (files := list((folder / "fd").iterdir())):
        with contextlib.suppress(FileNotFoundError):
            if _is_pool(os.readlink(file), file.stat().st_size):
                pools.add(file.stat().st_ino)
    return {
        "pools": pools,
        "mappings": len(maps),
        "threads": int(status["Threads"]),
        "files": len(files),
        "private_kib": int(status["RssAnon"].split()[0]),
        "shared_kib": int(status["RssShmem"].split()[0]),
    }


def use_folder(_, folder):
    os.environ["TMPDIR"] = tempfile.tempdir = str(folder)


class Host(contextlib.ExitStack):
    """Ends all engines and servers that it has started.

    Attributes:
        address: For a server that is not at the default address.
    """

    def __init__(self, engines):
        super().__init__()
        self._engines = engines
        # Not pytest's folder, because the path of a socket must be short.
        self.folder = Path(self.enter_context(tempfile.TemporaryDirectory(prefix="u")))
        self.address = f"unix://{self.folder}/own/pool.sock"
        self.callback(self._kill_servers)

    def process(self):
        process = self._engines.process()
        self.callback(process.close)
        process.run(use_folder, self.folder)
        return process

    def start(self, settings):
        process = self.process()
        process.start(settings, self._engines.models)
        return process

    def serve(self, *flags, program=("-m", "umbp")):
        """Runs ``umbp serve shared`` at ``address``, and waits until it listens."""
        command = [sys.executable, *program, "serve", "shared", "--address", self.address]
        server = subprocess.Popen([*command, f"--capacity-bytes={CAPACITY_BYTES}", *flags])
        self.callback(server.wait)
        self.callback(server.kill)
        wait_for(lambda: server.poll() is not None or server.pid in self.servers(), "it listens")
        assert server.poll() is None
        return server

    def servers(self):
        """Returns the process ids of the servers that listen."""
        paths = [*self.folder.glob("*/shared-*.sock"), *self.folder.glob("own/pool.sock")]
        return sorted(filter(None, map(listener, paths)))

    def _kill_servers(self):
        for server in self.servers():
            with contextlib.suppress(ProcessLookupError):
                os.kill(server, signal.SIGKILL)
