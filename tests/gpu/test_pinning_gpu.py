# SPDX-License-Identifier: Apache-2.0
"""A pool that is registered in pieces works like one. Run with ``-s`` to see the rates."""

import ctypes
import mmap
import os
import sys
import time
from pathlib import Path

import pytest
import torch
from device_kv import Shape, assert_round_trip, make_kv, site

from umbp.backends.cache.memory_file import create_memory_file
from umbp.backends.host.buffer import open_buffer, page_lock
from umbp.backends.memory import MemoryBackend, MemoryOptions
from umbp.machine import limits

pytestmark = [
    pytest.mark.gpu,
    pytest.mark.skipif(not torch.cuda.is_available(), reason="needs a GPU"),
]

GIB = 1 << 30
DEVICE = torch.device("cuda", 0)


@pytest.mark.parametrize("shape", [Shape.WHOLE, Shape.GROUPS])
@pytest.mark.parametrize("piece_bytes", [8 << 20, 8 * (720 << 10)], ids=["gaps", "no gaps"])
def test_copies_are_exact_across_many_small_pieces(monkeypatch, shape, piece_bytes):
    monkeypatch.setattr(limits, "PIECE_BYTES", piece_bytes)
    pool = MemoryBackend.open_worker(MemoryOptions(capacity_bytes=256 << 20), site(DEVICE))
    try:
        kv = make_kv(DEVICE, shape)
        pool.register(kv.memory)
        assert_round_trip(pool, kv, 128)
    finally:
        pool.close(10)


def test_every_piece_is_pinned(monkeypatch):
    monkeypatch.setattr(limits, "PIECE_BYTES", 2 * GIB)
    size = 8 * GIB
    torch.zeros(1, device=DEVICE)
    shared = create_memory_file("pool")
    os.ftruncate(shared, size)

    def in_one_call():
        memory = (ctypes.c_uint8 * size).from_buffer(mmap.mmap(-1, size, flags=mmap.MAP_PRIVATE))
        page_lock(memory, 0)
        return torch.frombuffer(memory, dtype=torch.uint8)

    def in_pieces(file=None):
        return open_buffer(size, device_type="cuda", device_index=0, file=file)

    ways = {
        "plain pages in one call": in_one_call,
        "a rank's own pool": in_pieces,
        "a pool that ranks share": lambda: in_pieces(Path(f"/proc/self/fd/{shared}")),
    }
    for name, way in ways.items():
        begun_s = time.perf_counter()
        buffer = way()
        rate = size / GIB / (time.perf_counter() - begun_s)
        sys.stdout.write(f"pinning {name}: {rate:.1f} GiB/s\n")
        # torch asks the driver about a tensor's storage, so each part needs its own.
        for at in (*range(0, size, GIB), size - 1):
            assert torch.from_numpy(buffer.numpy()[at:]).is_pinned()
        del buffer
    os.close(shared)
