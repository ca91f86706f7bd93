# SPDX-License-Identifier: Apache-2.0
"""A rank on a ``FakeGpu`` whose pool has registrations of one page, which its objects cross."""

import gc
import mmap
import time

import attrs
import numpy as np
from fake_gpu import FakeGpu
from waiting import PATIENCE_S, until
from worker_sites import SITE

from umbp.backends.base import TransferJob, TransferOutcome, TransferPart
from umbp.backends.copying import page_locks
from umbp.backends.layered import Cut
from umbp.backends.registry import find_backend
from umbp.testing.kv_memory import GroupShape, KVShape, make_kv_memory

GROUP = GroupShape(1, (mmap.PAGESIZE * 3 // 4,))
KEYS, BLOCKS = [b"%040d" % number for number in range(3)], np.arange(3)


def open_gpu(monkeypatch):
    gc.collect()  # A pageable buffer of an earlier test would have had the warning.
    monkeypatch.setattr(page_locks, "SMALL_PIECE_BYTES", mmap.PAGESIZE)
    monkeypatch.setattr(page_locks, "_RETRY_PAUSES_S", [0] * len(page_locks._RETRY_PAUSES_S))
    monkeypatch.setattr(page_locks, "linked_runtime", lambda: None)  # This host may have a GPU.
    return FakeGpu(monkeypatch)


def _first(ask):
    """Returns the first answer that is not empty."""
    answers = []
    until(lambda: answers.append(ask()) or answers[-1])
    return answers[-1]


class LockedRank:
    def __init__(self, gpu, backend, options):
        self._gpu = gpu
        self._kv = make_kv_memory(KVShape.LBH, [GROUP], block_count=len(BLOCKS))
        site = attrs.evolve(SITE, device_type="cuda", device_index=0)
        self.pool = find_backend(backend).open_worker(options, site)
        self.pool.register(gpu.holding(self._kv.memory))
        self.pin = self.pool.open_pins()

    def __enter__(self):
        return self

    def __exit__(self, *_):
        self.pool.close(PATIENCE_S)

    def store(self):
        """Returns the bytes of the objects, or None if the store has failed."""
        objects = [self._kv.fill(0, block, block + 1) for block in BLOCKS.tolist()]
        return objects if self._run(self.pool.store) else None

    def load(self):
        self._kv.wipe()
        return self._loaded() if self._run(self.pool.load) else None

    def load_in_stages(self):
        self._kv.wipe()
        pinned = _first(lambda: self.pin([(0, KEYS)]))
        stage = [Cut(0, 0, len(KEYS), ((0, GROUP.object_bytes),))]
        pinned.load([BLOCKS], [stage], is_urgent=True, is_fenced=True)
        self._gpu.finish()
        pinned.release(was_loaded=True)
        return self._loaded()

    def _loaded(self):
        return [self._kv.read(0, block) for block in BLOCKS.tolist()]

    def _run(self, start):
        start(TransferJob(0, (TransferPart(0, KEYS, BLOCKS),), time.monotonic() + PATIENCE_S))
        (result,) = _first(self.pool.poll)
        return result.outcome is TransferOutcome.DONE
