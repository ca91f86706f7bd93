# SPDX-License-Identifier: Apache-2.0
"""Stores and restores whole prompts in a pool with a disk. Every load compares its bytes."""

import hashlib
import itertools
import time

from waiting import PATIENCE_S, until

from umbp.backends.base import TransferJob, TransferOutcome, TransferPart, WorkerSite
from umbp.backends.disk_state import DiskState
from umbp.backends.memory import MemoryBackend, MemoryOptions
from umbp.keys import KeySpace, split_prefix
from umbp.testing.kv_memory import GroupShape, KVShape, make_kv_memory

BLOCK = 16 << 10
NAMESPACE = bytes(range(16))


def prompt(number, blocks=16, *, epoch=0, group=0, rank=0):
    """Returns the keys of a prompt."""
    hashes = [b"%016d%016d" % (number, block) for block in range(blocks)]
    return KeySpace(NAMESPACE).keys(hashes, epoch=epoch, group_index=group, rank=rank)


def content(key, size):
    return (hashlib.sha256(key).digest()[:31] * (size // 31 + 1))[:size]


def _lasting(paths):
    """Leaves out the probe's file, which comes and goes at any time."""
    return [one for one in paths if one.name != "probe"]


def used_bytes(path):
    return sum(file.stat().st_size for file in _lasting(path.rglob("dp*-rank*/*")))


def snapshot(path):
    """Returns everything about a tree of files that a program could change."""
    return {
        one: (one.stat().st_mode, one.stat().st_mtime_ns, one.is_file() and one.read_bytes())
        for one in (path, *_lasting(path.rglob("*")))
    }


class DiskRig:
    """One rank's pool. ``disk`` and ``host`` are capacities in units of ``BLOCK``."""

    def __init__(self, path, disk=1024, host=512, *, sizes=(BLOCK,), options=(), **site):
        self.options = MemoryOptions(
            capacity_bytes=host * BLOCK,
            disk_path=str(path),
            disk_capacity_bytes=disk * BLOCK,
            **dict(options),
        )
        place = {"rank": 0, "rank_count": 1, "device_type": "cpu", "device_index": None} | site
        self.pool = MemoryBackend.open_worker(
            self.options, WorkerSite(transfer_timeout_ms=60_000, **{"instance": "test"} | place)
        )
        self._sizes = sizes
        groups = [GroupShape(1, (size,)) for size in sizes]
        self._kv = make_kv_memory(KVShape.LBH, groups, block_count=256)
        self.pool.register(self._kv.memory)
        self._job_ids = itertools.count()

    def __enter__(self):
        return self

    def __exit__(self, *_):
        self.pool.close(PATIENCE_S)

    @property
    def tier(self):
        return self.pool._manager.tier

    @property
    def state(self):
        counts = self.pool.stats().disk
        (state,) = (one.value for one in DiskState if counts[one.gauge])
        return state

    def count(self, name):
        return self.pool.stats().disk[name]

    def store(self, keys, **parent):
        group = split_prefix(keys[0])[1]
        for block, key in enumerate(keys):
            self._kv.write(group, block, content(key, self._sizes[group]))
        assert self._run(self.pool.store, TransferPart(group, keys, range(len(keys)), **parent))

    def write(self, keys, step=4):
        """Stores a prompt in steps, as chunked prefill does, and waits until the disk has it."""
        for first in range(0, len(keys), step):
            self.store(keys[first : first + step], parent=keys[first - 1] if first else None)
        until(lambda: all(self.tier.contains(keys)))

    def hit(self, keys):
        return [*self.pool.contains(keys), False].index(False)

    def restore(self, keys):
        """Loads what a lookup finds. Returns the number of blocks, or 0 if the load fails."""
        group, keys = split_prefix(keys[0])[1], keys[: self.hit(keys)]
        self._kv.wipe()
        if not keys or not self._run(self.pool.load, TransferPart(group, keys, range(len(keys)))):
            return 0
        for block, key in enumerate(keys):
            assert self._kv.read(group, block) == content(key, self._sizes[group])
        return len(keys)

    def _run(self, start, part):
        start(TransferJob(next(self._job_ids), (part,), time.monotonic() + PATIENCE_S))
        results = []
        until(lambda: results.extend(self.pool.poll()) or results)
        return results[0].outcome is TransferOutcome.DONE
