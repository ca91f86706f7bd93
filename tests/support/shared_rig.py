# SPDX-License-Identifier: Apache-2.0
"""Ranks of backend ``shared`` with real servers, in this process or in one of their own."""

import contextlib
import itertools
import os
import random
import signal
import subprocess
import sys
import tempfile
import threading
from pathlib import Path

import attrs
import numpy as np
from disk_rig import BLOCK, NAMESPACE, DiskRig, content, prompt
from waiting import PATIENCE_S, until
from worker_sites import SITE

from umbp.backends.base import Prefix, PrefixUse, TransferPart
from umbp.backends.layered import Cut
from umbp.backends.shared import SharedPoolBackend
from umbp.backends.sharing.address import Address
from umbp.backends.sharing.options import SharedOptions
from umbp.errors import BackendError
from umbp.testing.kv_memory import GroupShape, KVShape, make_kv_memory


class Host(contextlib.ExitStack):
    """A private folder for sockets. Ends the ranks and servers that it has made."""

    def __init__(self):
        super().__init__()
        self.folder = Path(self.enter_context(tempfile.TemporaryDirectory()))
        self.address = Address(self.folder / "pool")
        self.callback(self.kill)

    def options(self, blocks=64, **more):
        """Returns options with which a rank starts the server, unless ``blocks`` is None."""
        capacity_bytes = blocks and blocks * BLOCK
        return SharedOptions(address=str(self.address), capacity_bytes=capacity_bytes, **more)

    def disk(self, blocks=1024):
        return {"disk_path": str(self.folder / "disk"), "disk_capacity_bytes": blocks * BLOCK}

    def rank(self, options=None, **details):
        return self.enter_context(Rank(options or self.options(), **details))

    def serve(self, capacity_bytes=64 * BLOCK, *, program=("-m", "umbp"), release=None, **flags):
        """Runs ``umbp serve shared``, and returns its process once it has its memory.

        ``release`` is a folder with another umbp. The process gets the attribute ``start_line``.
        """
        flags |= {"address": self.address, "capacity_bytes": capacity_bytes}
        words = [f"--{name.replace('_', '-')}={value}" for name, value in flags.items()]
        words = [word.removesuffix("=True") for word in words]
        server = subprocess.Popen(
            [sys.executable, *program, "serve", "shared", *words],
            cwd=release,
            env=os.environ | ({"PYTHONPATH": str(release)} if release else {}),
            stdout=subprocess.PIPE,
            text=True,
        )
        self.enter_context(server)
        self.callback(server.kill)
        server.start_line = next(line for line in server.stdout if "Ctrl-C ends it" in line)
        return server

    @property
    def server_id(self):
        """The pid of the process that has the address."""
        return int(self.address.beside("lock").read_text())

    def kill(self):
        if self.address.listener() is not None:
            os.kill(process_id := self.server_id, signal.SIGKILL)
            until(lambda: has_ended(process_id))

    @contextlib.contextmanager
    def stopped_server(self):
        with stopped(self.server_id):
            yield


def epoch_of(host, options=None, namespace=NAMESPACE):
    source = SharedPoolBackend.open_epoch(options or host.options(None))
    source.narrow_to(namespace)
    return source


def clean(host):
    for path in host.folder.glob("pool*"):
        path.unlink()


def end(server):
    server.terminate()
    assert server.wait(PATIENCE_S) == 0


def state_of(process_id):
    try:
        return Path(f"/proc/{process_id}/stat").read_text().rpartition(")")[2].split()[0]
    except OSError:
        return "Z"


def has_ended(process_id):
    # The first thread may be a zombie while the others still have the process's sockets.
    return state_of(process_id) == "Z" and len(list(Path(f"/proc/{process_id}").glob("task/*"))) < 2


@contextlib.contextmanager
def stopped(process_id):
    os.kill(process_id, signal.SIGSTOP)
    try:
        until(lambda: state_of(process_id) == "T")
        yield
    finally:
        with contextlib.suppress(ProcessLookupError):
            os.kill(process_id, signal.SIGCONT)


class Rank(DiskRig):
    """One rank of an engine."""

    def __init__(self, options, *, sizes=(BLOCK,), namespace=NAMESPACE, **site):
        self.options, self._sizes, self._job_ids = options, sizes, itertools.count()
        self._kv = make_kv_memory(
            KVShape.LBH, [GroupShape(1, (size,)) for size in sizes], block_count=256
        )
        self.pool = SharedPoolBackend.open_worker(options, attrs.evolve(SITE, **site))
        self.pool.register(attrs.evolve(self._kv.memory, namespace=namespace))

    def close(self):
        self.pool.close(PATIENCE_S)

    @property
    def session(self):
        return self.pool._member.session

    @property
    def has_server(self):
        try:
            self.pool.contains([b"any"])
        except BackendError:
            return False
        return True

    def write(self, keys):
        """Stores a prompt, and waits until the disk has it."""
        before = self.count("disk_objects")
        self.store(keys)
        until(lambda: self.count("disk_objects") >= before + len(keys))

    def hold_copies(self):
        """Makes the next copy wait halfway. Returns events: it has begun, and it may go on."""
        held = self.session._copier = _HeldCopier(self.session._copier)
        return held.has_begun, held.may_go_on


class _HeldCopier:
    def __init__(self, copier):
        self._copier = copier
        self.has_begun, self.may_go_on = threading.Event(), threading.Event()

    def store(self, group_index, block_ids, offsets):
        self._in_halves(self._copier.store, group_index, block_ids, offsets)

    def load(self, group_index, block_ids, offsets, announce=None):
        self._in_halves(self._copier.load, group_index, block_ids, offsets)

    def _in_halves(self, copy, group_index, block_ids, offsets):
        half = len(offsets) // 2
        copy(group_index, block_ids[:half], offsets[:half])
        self.has_begun.set()
        assert self.may_go_on.wait(4 * PATIENCE_S)
        copy(group_index, block_ids[half:], offsets[half:])


# These run in a ``PeerProcess``.

_peer = {}


def begin_held(options, method, keys):
    """Opens a rank, and returns when its store or restore has copied half of these objects."""
    rank = _peer["rank"] = Rank(options)
    has_begun, _peer["may_go_on"] = rank.hold_copies()
    thread = threading.Thread(target=lambda: _peer.update(result=getattr(rank, method)(keys)))
    _peer["thread"] = thread
    thread.start()
    assert has_begun.wait(PATIENCE_S)


def finish_held():
    """Lets the copy go on, and returns the result of its store or restore."""
    _peer["may_go_on"].set()
    _peer["thread"].join(PATIENCE_S)
    return _peer["result"]


def begin_traffic(options, seed):
    """Opens a rank that stores and restores a few prompts forever, and compares all bytes."""
    rank, draw = Rank(options), random.Random(seed)
    pin = rank.pool.open_pins()

    def turn(keys):
        rank.pool.refresh(Prefix(keys, draw.choice(list(PrefixUse)[:3]), "request"))
        rank._kv.wipe()
        if draw.random() < 0.5 and (pinned := pin([(0, keys)])):
            stages = [[Cut(0, 0, len(keys), ((0, BLOCK),))]]
            blocks = [np.arange(len(keys))]
            pinned.load(blocks, stages, is_urgent=True, is_fenced=False).wait_for(0)
            pinned.release(was_loaded=True)
        elif not rank._run(rank.pool.load, TransferPart(0, keys, range(len(keys)))):
            for block, key in enumerate(keys):
                rank._kv.write(0, block, content(key, BLOCK))
            rank._run(rank.pool.store, TransferPart(0, keys, range(len(keys))))
            return
        is_right = all(rank._kv.read(0, at) == content(key, BLOCK) for at, key in enumerate(keys))
        _peer["loads" if is_right else "wrong"] += 1

    def work():
        try:
            while True:
                turn(prompt(draw.randrange(8), draw.randint(1, 64)))
        except BaseException as error:
            _peer["error"] = repr(error)

    _peer.update(loads=0, wrong=0, error="")
    threading.Thread(target=work, daemon=True).start()


def count_loads():
    """Returns how many loads have succeeded. Fails after a wrong byte or an error."""
    assert (_peer["wrong"], _peer["error"]) == (0, "")
    return _peer["loads"]
