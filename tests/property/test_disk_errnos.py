# SPDX-License-Identifier: Apache-2.0
"""Raises each usual error at each call of a disk to the file system. Nothing stored may be lost.

The disk opens, takes over another rank's files, reads, drops an epoch, moves objects to make room
for another size, writes, and closes. A call is known by the last three lines of umbp before it.
"""

import contextlib
import errno
import fcntl
import io
import os
import shutil
import sys
import threading
import traceback

import pytest
from disk_rig import content, prompt
from selection import xslow_but
from waiting import PATIENCE_S, until

from umbp.backends.cache.base import Chain
from umbp.backends.cache.disk.folder import DiskFolder
from umbp.backends.cache.disk.ranks import DiskShare
from umbp.backends.cache.disk.segments import new_pages
from umbp.backends.cache.disk.store import SegmentStore
from umbp.backends.cache.disk.tier import DiskTier
from umbp.backends.cache.manager import LocalManager
from umbp.backends.cache.tiered import TieredManager
from umbp.errors import BackendError

pytestmark = pytest.mark.slow

ERRORS = [
    "EIO",
    "EMFILE",
    "ENOMEM",
    "ENOENT",
    "EACCES",
    "EROFS",
    "ENOSPC",
    "ESTALE",
    "EAGAIN",
    "EINVAL",
]
CALLS = {
    os: "open stat lstat fstat listdir scandir mkdir dup rename unlink truncate write pread pwrite "
    "preadv pwritev",
    io: "open",
    fcntl: "flock",
}
SPANS = (1, 3, 12)
"""An error lasts for this many calls of any kind."""

PAGE = 4096
KEPT = Chain(prompt(0, 4, epoch=1), PAGE)
ENDED = prompt(0, 3, epoch=2)
NEW = Chain(prompt(1, 1, epoch=1, group=1), 3 * PAGE)


class Faults:
    def __init__(self, monkeypatch, code):
        self.code, self.seen, self.target, self.span, self.left = code, {}, None, 0, 0
        for module, names in CALLS.items():
            for name in names.split():
                monkeypatch.setattr(module, name, self._wrapped(getattr(module, name)))

    def _wrapped(self, call):
        def wrapper(*arguments, **keywords):
            if threading.current_thread().name.startswith("umbp-disk"):
                stack = traceback.walk_stack(sys._getframe())
                lines = [(one.f_code.co_name, at) for one, at in stack if is_ours(one)]
                self.seen[site := (call.__name__, *lines[:3])] = None
                if site == self.target:
                    self.target, self.left = None, self.span
                if self.left > 0:
                    self.left -= 1
                    raise OSError(self.code, os.strerror(self.code))
            return call(*arguments, **keywords)

        return wrapper


def is_ours(frame):
    return frame.f_globals["__name__"].startswith("umbp.")


def fill(folder):
    folder.path.mkdir()
    folder.epoch_path.write_bytes((1).to_bytes(8, "little"))
    for rank, keys in ((0, ENDED[:2] + KEPT.keys[:2]), (2, KEPT.keys[2:]), (4, ENDED[2:])):
        (path := folder.rank_folder(0, rank)).mkdir()
        objects = [new_pages(PAGE) for _ in keys]
        for key, pages in zip(keys, objects, strict=True):
            pages[:] = content(key, PAGE)
        SegmentStore(path, 1 << 20).write(keys, objects, PAGE)


def live(folder):
    memory, host = new_pages(16 * PAGE), LocalManager(16 * PAGE)
    tier = DiskTier(DiskShare(folder=folder, capacity_bytes=8 * PAGE, rank_count=2), host, memory)
    manager = TieredManager(host, tier)
    manager.register([PAGE, 3 * PAGE])

    def restores():
        with contextlib.suppress(BackendError):
            manager.complete_load(manager.promote(KEPT, PATIENCE_S).ticket)
            return True

    try:
        until(lambda: all(manager.lookup(KEPT.keys + ENDED)) and restores())
        tier.drop_epoch(1)  # The epoch's file says that it goes on.
        tier.drop_epoch(2)
        manager.complete_store(manager.prepare_store([NEW]).ticket)
        until(lambda: all(tier.contains(KEPT.keys + NEW.keys)))
    finally:
        assert manager.close(PATIENCE_S)


def require_whole(folder):
    store, targets = (
        SegmentStore(folder.rank_folder(0, 0), 1 << 20),
        [new_pages(PAGE) for _ in KEPT.keys],
    )
    store.open()
    store.read(KEPT.keys, targets, PAGE)
    assert list(map(bytes, targets)) == [content(key, PAGE) for key in KEPT.keys]


@pytest.mark.parametrize("name", xslow_but(ERRORS, "EIO", "ENOENT"))
def test_after_an_error_at_any_call_everything_restores(tmp_path, monkeypatch, name):
    monkeypatch.setattr("umbp.backends.cache.disk.writer.RETRY_S", 0.001)
    monkeypatch.setattr("umbp.backends.cache.disk.tier.LATE_S", PATIENCE_S)
    faults, folder = Faults(monkeypatch, getattr(errno, name)), DiskFolder(tmp_path / "kv")
    fill(folder)
    live(folder)
    sites = list(faults.seen)
    assert {"preadv", "pwritev", "pwrite", "truncate", "flock"} <= {site[0] for site in sites}
    for site in sites:
        # A fuller volume has more calls, which must not change the spans of the others.
        number = ERRORS.index(name) + sum(line for _, line in site[1:])
        print(site)  # noqa: T201 - pytest shows it after a failure
        shutil.rmtree(folder.path)
        fill(folder)
        faults.target, faults.span, faults.left = site, SPANS[number % len(SPANS)], 0
        live(folder)
        require_whole(folder)
