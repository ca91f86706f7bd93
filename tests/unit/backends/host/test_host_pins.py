# SPDX-License-Identifier: Apache-2.0
"""When a pool refuses a pin, or a load of pinned objects."""

import time
from concurrent.futures import ThreadPoolExecutor

import numpy as np
import pytest
from worker_sites import PATIENCE_S, SITE

from umbp.backends.base import TransferJob, TransferPart
from umbp.backends.layered import Cut
from umbp.backends.memory import MemoryBackend, MemoryOptions
from umbp.errors import UsageError
from umbp.testing.kv_memory import GroupShape, KVShape, make_kv_memory

KEYS = [b"a" * 32, b"b" * 32]
SIZE = 1024


@pytest.fixture
def kv():
    return make_kv_memory(KVShape.BLH, [GroupShape(1, (SIZE,))], block_count=4)


@pytest.fixture
def pool(kv):
    pool = MemoryBackend.open_worker(MemoryOptions(capacity_bytes=4 * SIZE), SITE)
    pool.register(kv.memory)
    kv.scribble(0)
    give_up_s = time.monotonic() + PATIENCE_S
    pool.store(TransferJob(1, (TransferPart(0, KEYS, [0, 1]),), give_up_s))
    while not pool.poll():
        assert time.monotonic() < give_up_s
        time.sleep(0.001)
    kv.wipe()
    yield pool
    pool.close(PATIENCE_S)


def test_a_busy_pool_refuses_a_pin_instead_of_holding_up_the_scheduler(pool):
    pin = pool.open_pins()
    with ThreadPoolExecutor(1) as scheduler, pool._manager._lock:
        assert scheduler.submit(pin, [(0, KEYS)]).result(PATIENCE_S) is None
    assert pin([(0, KEYS)]) is not None


@pytest.mark.parametrize("block_ids", [[0], [0, 1, 2], [0, 4], [-1, 0]])
def test_blocks_that_do_not_fit_the_pinned_objects_get_no_bytes(pool, kv, block_ids):
    pinned, stages = pool.open_pins()([(0, KEYS)]), [[Cut(0, 0, 2, ((0, SIZE),))]]
    with pytest.raises(UsageError, match="do not fit"):
        pinned.load([np.array(block_ids)], stages, is_urgent=True, is_fenced=False)
    assert not any(kv.snapshot())
