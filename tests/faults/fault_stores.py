# SPDX-License-Identifier: Apache-2.0
"""Two hosts that share a store, and the faults of that store.

The first host has backend ``shared``, and the second ``memory``. Their pools and the store are
smaller than the prompts, so packs are written, read and deleted all the time.
"""

import contextlib
import itertools
import os
import random
import shutil
import signal
import subprocess
import tempfile
import threading
import time
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any, Final
from unittest import mock

import engine_worker
import sick_store
from engine import BLOCK_TOKENS, EngineSettings, prompt
from engine_process import EngineProcess, Engines
from fault_load import BLOCK_BYTES
from fault_servers import LOOKUP_TIMEOUT_MS, TIMEOUT_MS
from sharing_host import shared, wait_for
from sick_store import Sickness
from store_hosts import StoreHosts, probe

_POOL_BYTES: Final = 32 * BLOCK_BYTES
_STORE_BYTES: Final = 96 * BLOCK_BYTES
_VOLUME_BYTES: Final = 256 << 20
_TRIES_KEPT: Final = 12


class SharedStore(contextlib.ExitStack):
    """A store in S3, or in a folder on a small volume. That is a mount of bindfs, if there is one.

    Attributes:
        problems: What has gone wrong in the present fault, beside the answers.
        sickness: Of each host.
    """

    def __init__(self, folder: Path, engines: Engines, *, has_s3: bool) -> None:
        super().__init__()
        self.mode = "store in S3" if has_s3 else "store in a folder"
        self.problems: list[str] = []
        self.daemon: subprocess.Popen[bytes] | None = None
        self._folder, self._engines, self._has_s3 = folder, engines, has_s3
        self._seeds = itertools.count(14_000)

    def start(self) -> None:
        try:
            self._start()
        except BaseException:
            self.close()
            raise

    def _start(self) -> None:
        folder = Path(tempfile.mkdtemp(dir=self._folder))
        self.sickness = [Sickness(folder / f"host-{index}") for index in range(2)]
        mounts = self.enter_context(contextlib.ExitStack())  # They outlast the hosts.
        self.site = self.enter_context(StoreHosts(self._engines, folder, has_s3=self._has_s3))
        self.site.bring_up()
        if not self._has_s3:
            self._mount(folder, mounts)
        self.site.files.add_users_files()

    def start_engines(self) -> list[EngineProcess]:
        flags = (f"--store-url={self.site.url}", f"--store-capacity-bytes={_STORE_BYTES}")
        with self.site.entered(0), mock.patch.dict(os.environ, self.sickness[0].variables):
            self.site.hosts[0].serve(
                *flags, f"--capacity-bytes={_POOL_BYTES}", program=[sick_store.__file__]
            )
        return [self.start_engine(index) for index in range(2)]

    def start_engine(self, index: int) -> EngineProcess:
        bounds = {"lookup_timeout_ms": LOOKUP_TIMEOUT_MS, "timeout_ms": TIMEOUT_MS}
        store = {"store_url": self.site.url, "store_capacity_bytes": _STORE_BYTES}
        settings = EngineSettings(options=bounds | store | {"total_capacity_bytes": _POOL_BYTES})
        if index == 0:
            address = self.site.hosts[0].address
            settings = shared(EngineSettings(options=bounds), address=address, capacity_bytes=None)
        process = self.site.process(index, self.sickness[index].variables)
        process.run(sick_store.install)
        process.start(settings, self._engines.models)
        return process

    def end(self) -> None:
        self.close()

    def passes_kv(self, writer: EngineProcess, reader: EngineProcess, give_up_s: float) -> bool:
        """Returns whether the reader restores a new prompt of the writer before ``give_up_s``."""
        tries = []
        while time.time() < give_up_s:
            tokens = prompt(2 * BLOCK_TOKENS + 1, next(self._seeds))
            tries.append((tokens, writer.answer(tokens, max_tokens=4).tokens))
            time.sleep(0.5)
            for tokens, expected in tries[-1:-_TRIES_KEPT:-3]:
                answer = probe(reader, tokens, max_tokens=4)
                if answer.tokens != expected:
                    self.problems.append("a wrong output after the fault")
                if answer.external_tokens:
                    return True
        return False

    def _mount(self, folder: Path, mounts: contextlib.ExitStack) -> None:
        volume = self.site.volume
        real = folder / "real" if shutil.which("bindfs") else volume
        real.mkdir(exist_ok=True)
        subprocess.run(["mount", "-t", "tmpfs", f"-osize={_VOLUME_BYTES}", "kv", real], check=True)
        mounts.callback(subprocess.run, ["umount", "--lazy", real], check=False)
        if real != volume:
            self.daemon = mounts.enter_context(subprocess.Popen(["bindfs", "-f", real, volume]))
            mounts.callback(self.daemon.kill)
            mounts.callback(subprocess.run, ["umount", "--lazy", volume], check=False)
            wait_for(volume.is_mount, "bindfs has mounted the volume")


def counts(engine: Any) -> dict[str, int]:
    """Returns the counts of an engine's pool, and its epoch. Call this in its process."""
    epoch = engine.scheduler.connector.scheduler_side.core.epoch
    return {**engine_worker.worker_pool().stats().disk, "epoch": epoch}


@contextlib.contextmanager
def _repeated(action: Callable[[], object], store: SharedStore) -> Iterator[None]:
    is_over = threading.Event()

    def repeat() -> None:
        try:
            action()
            while not is_over.wait(1.0):
                action()
        except Exception as error:
            store.problems.append(repr(error))

    thread = threading.Thread(target=repeat)
    thread.start()
    try:
        yield
    finally:
        is_over.set()
        thread.join()


def damaged(store: SharedStore, *, small: bool = False) -> Any:
    return _repeated(lambda: store.site.files.damage(random.Random(), small=small), store)


def deleted(store: SharedStore, *, small: bool = False) -> Any:
    return _repeated(lambda: store.site.files.delete(small=small), store)


def reset(store: SharedStore) -> Any:
    def run() -> None:
        done = store.site.umbp("reset", store.site.url)
        assert done.returncode == 0, done.stderr

    return _repeated(run, store)


@contextlib.contextmanager
def sick(store: SharedStore, *faults: sick_store.Fault) -> Iterator[None]:
    """Gives each host a fault."""
    with store.sickness[0].of(faults[0]), store.sickness[1].of(faults[1]):
        yield


@contextlib.contextmanager
def hung(store: SharedStore) -> Iterator[None]:
    with contextlib.ExitStack() as fault:
        if server := store.site.server:
            server.hang()
            fault.callback(server.resume)
        elif store.daemon:
            store.daemon.send_signal(signal.SIGSTOP)
            fault.callback(store.daemon.send_signal, signal.SIGCONT)
        else:
            fault.enter_context(sick(store, sick_store.Fault.HANGS, sick_store.Fault.HANGS))
        yield


@contextlib.contextmanager
def server_killed(store: SharedStore) -> Iterator[None]:
    store.site.server.kill()
    yield
    store.site.server.start()


@contextlib.contextmanager
def full(store: SharedStore) -> Iterator[None]:
    """Another program takes all space, also that which umbp frees."""
    filler = store.site.volume / "filler"

    def fill() -> None:
        with contextlib.suppress(OSError), filler.open("ab", buffering=0) as file:
            while file.write(bytes(1 << 20)):
                pass

    with _repeated(fill, store):
        yield
    filler.unlink()
