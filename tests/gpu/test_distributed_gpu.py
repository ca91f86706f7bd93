# SPDX-License-Identifier: Apache-2.0
"""A node of the distributed backend with KV on a GPU: only checked bytes reach that GPU."""

import damaged_objects
import numpy as np
import pytest
import torch
from device_kv import PATIENCE_S, Shape, assert_round_trip, keys, make_kv, run, site
from masters import Master

from umbp.backends.base import TransferOutcome, TransferPart
from umbp.backends.distributed import DistributedBackend
from umbp.backends.mori.master.options import DistributedOptions

pytestmark = [
    pytest.mark.gpu,
    pytest.mark.skipif(not torch.cuda.is_available(), reason="needs a GPU"),
]

OBJECT_COUNT = 64


@pytest.fixture
def open_node(mori, device, tmp_path):
    master, pools = Master(tmp_path / "master.log"), []
    master.start()

    def open_one(kv, **options):
        chosen = DistributedOptions(**master.options | {"capacity_bytes": 360 << 20} | options)
        pools.append(DistributedBackend.open_worker(chosen, site(device)))
        pools[-1].register(kv.memory)
        return pools[-1]

    yield open_one
    for pool in pools:
        pool.close(PATIENCE_S)
    master.end()


@pytest.mark.parametrize("shape", Shape, ids=lambda shape: shape.name)
@pytest.mark.parametrize("device_staging", [None, False])
def test_what_was_stored_is_loaded_into_other_blocks(open_node, device, shape, device_staging):
    kv = make_kv(device, shape)
    assert_round_trip(open_node(kv, device_staging=device_staging), kv, OBJECT_COUNT)


@pytest.mark.parametrize(
    ("change", "wrong"), [(damaged_objects.one_bit, 1), (damaged_objects.swapped, 2)]
)
def test_a_changed_object_fails_and_leaves_its_block_alone(open_node, device, change, wrong):
    kv = make_kv(device, Shape.PER_LAYER)
    pool = open_node(kv)
    content = [kv.fill(0, block, seed=block) for block in range(OBJECT_COUNT)]
    torch.cuda.synchronize()
    part = TransferPart(0, keys(0, OBJECT_COUNT), np.arange(OBJECT_COUNT))
    assert run(pool, "store", [part]).outcome is TransferOutcome.DONE
    damaged_objects.rewrite(pool, part.keys[:2], change)
    kv.wipe()
    torch.cuda.synchronize()
    assert run(pool, "load", [part]).failed_keys == tuple(part.keys[:wrong])
    content[:wrong] = [bytes(len(content[0]))] * wrong
    assert [kv.read(0, block) for block in range(OBJECT_COUNT)] == content
