# SPDX-License-Identifier: Apache-2.0
"""The embedded backend with KV on a GPU: bounce buffers, and loads that are announced early."""

import os
import time
from collections.abc import Callable

import numpy as np
import pytest
import torch
from device_kv import (
    BLOCK_COUNT,
    LAYER_COUNT,
    PATIENCE_S,
    RANGE_BYTES,
    THREADS,
    Shape,
    keys,
    make_kv,
    run,
)

from umbp.backends.base import JobResult, TransferJob, TransferOutcome, TransferPart
from umbp.backends.embedded import EmbeddedPool
from umbp.backends.mori import bounce_rings
from umbp.backends.mori.bounced import BouncedTransfers
from umbp.backends.mori.library import MoriLibrary

pytestmark = [
    pytest.mark.gpu,
    pytest.mark.skipif(not torch.cuda.is_available(), reason="needs a GPU"),
]

OBJECT_BYTES = LAYER_COUNT * RANGE_BYTES
OBJECT_COUNT = 64
"""Of the first group: 45 MiB, more than two slots."""
DONE = TransferOutcome.DONE


@pytest.fixture
def backend() -> str:
    return "embedded"


Open = Callable[..., EmbeddedPool]


def test_a_load_that_is_done_is_seen_by_every_stream(open_pool: Open, device: torch.device) -> None:
    kv = make_kv(device, Shape.PER_LAYER)
    pool = open_pool(kv)
    content = [kv.fill(0, block, seed=block) for block in range(OBJECT_COUNT)]
    torch.cuda.synchronize()
    blocks = np.arange(OBJECT_COUNT)
    assert run(pool, "store", [TransferPart(0, keys(0, OBJECT_COUNT), blocks)]).outcome is DONE
    for round_index in range(5):
        kv.wipe()
        torch.cuda.synchronize()
        order = np.random.default_rng(round_index).permutation(BLOCK_COUNT)[:OBJECT_COUNT]
        assert run(pool, "load", [TransferPart(0, keys(0, OBJECT_COUNT), order)]).outcome is DONE
        with torch.cuda.stream(torch.cuda.Stream()):
            last = kv.read(0, int(order[-1]))
        assert last == content[-1]


@pytest.mark.parametrize("reaches_device", [True, False])
def test_what_waits_for_an_announced_load_reads_every_byte(
    open_pool: Open, device: torch.device, monkeypatch: pytest.MonkeyPatch, reaches_device: bool
) -> None:
    monkeypatch.setattr(bounce_rings, "SLOT_BYTES", 1 << 20)
    kv = make_kv(device, Shape.PER_LAYER)
    pool = open_pool(kv, device_staging=True)
    pool._opened.transfers.share(lambda _: None, lambda _: reaches_device)
    content = [kv.fill(0, block, seed=block) for block in range(OBJECT_COUNT)]
    torch.cuda.synchronize()
    names = keys(0, OBJECT_COUNT)
    assert run(pool, "store", [TransferPart(0, names, np.arange(OBJECT_COUNT))]).outcome is DONE
    for round_index in range(10):
        kv.wipe()
        torch.cuda.synchronize()
        order = np.random.default_rng(round_index).permutation(BLOCK_COUNT)[:OBJECT_COUNT]
        deadline_s = time.monotonic() + PATIENCE_S
        parts = TransferPart(0, names[:9], order[:9]), TransferPart(0, names[9:], order[9:])
        pool.load(TransferJob(1, parts, deadline_s, may_arrive=True))
        results: list[JobResult] = []
        while not results:
            assert time.monotonic() < deadline_s
            results += pool.poll()
        assert results[0].outcome is TransferOutcome.ARRIVING
        assert results[0].arrival is not None
        with torch.cuda.stream(torch.cuda.Stream()):
            results[0].arrival.wait()
            assert [kv.read(0, int(block)) for block in order] == content
        while len(results) < 2:
            assert time.monotonic() < deadline_s
            results += pool.poll()
        assert results[1].outcome is DONE


def test_missing_objects_are_named_and_leave_their_blocks_alone(
    open_pool: Open, device: torch.device
) -> None:
    kv = make_kv(device, Shape.PER_LAYER)
    pool = open_pool(kv)
    content = [kv.fill(0, block, seed=block) for block in range(10)]
    torch.cuda.synchronize()
    assert run(pool, "store", [TransferPart(0, [b"a", b"c"], [0, 2])]).outcome is DONE
    result = run(pool, "load", [TransferPart(0, [b"a", b"b", b"c"], [7, 8, 9])])
    assert (result.outcome, result.failed_keys) == (TransferOutcome.FAILED, (b"b",))
    assert [kv.read(0, block) for block in (7, 8, 9)] == [content[0], content[8], content[2]]


def test_on_an_nvidia_gpu_objects_are_gathered_in_a_bounded_part_of_its_memory(
    open_pool: Open, device: torch.device, mori: MoriLibrary
) -> None:
    if not mori.is_on_cuda:
        pytest.skip("needs native/hip_cuda")
    pool = open_pool(make_kv(device, Shape.PER_LAYER))
    assert pool._opened is not None
    transfers = pool._opened.transfers
    assert isinstance(transfers, BouncedTransfers)
    ring, in_host = transfers.regions
    assert ring.size_bytes == THREADS * (128 << 20)
    assert ring.tensor.device == device
    assert (in_host.device_type, in_host.size_bytes) == ("cpu", (256 + THREADS * 64) << 20)
    assert os.environ["UMBP_DRAM_GATHER_KERNEL"] == "0"
