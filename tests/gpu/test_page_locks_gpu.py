# SPDX-License-Identifier: Apache-2.0
"""What umbp assumes of the real driver when that refuses a call, or a graph is being captured."""

import ctypes
import itertools
import mmap
import types

import pytest
import torch
from device_kv import PATIENCE_S, Shape, assert_round_trip, make_kv, site
from engine import prompt
from gpu_engines import on_a_gpu
from pool_server import mapped_pools, pool_server, wait_until
from test_shared_backend_gpu import CAPACITY_BYTES, Rank, assert_both_load_what_either_stores

from umbp.backends.copying import page_locks
from umbp.backends.host.buffer import open_buffer
from umbp.backends.memory import MemoryBackend, MemoryOptions

pytestmark = [
    pytest.mark.gpu,
    pytest.mark.skipif(not torch.cuda.is_available(), reason="needs a GPU"),
]

DEVICE = torch.device("cuda", 0)
NOT_SUPPORTED = 801


def runtime_with(register):
    unregister = torch.cuda.cudart().cudaHostUnregister
    return lambda: types.SimpleNamespace(cudaHostRegister=register, cudaHostUnregister=unregister)


def test_a_refusal_of_the_real_driver_leaves_no_error_for_the_next_kernel(monkeypatch):
    real, calls, statuses = torch.cuda.cudart().cudaHostRegister, itertools.count(), []
    page = (ctypes.c_uint8 * mmap.PAGESIZE).from_buffer(mmap.mmap(-1, mmap.PAGESIZE))
    ones = torch.ones(1, device=DEVICE)

    def register(address, size, flags):
        given = (address, size) if next(calls) else (ctypes.addressof(page), 0)
        statuses.append(int(real(*given, flags)))
        return statuses[-1]

    monkeypatch.setattr(torch.cuda, "cudart", runtime_with(register))
    pool = open_buffer(1 << 20, device_type="cuda", device_index=0)
    if torch.version.hip is None:  # ROCm's driver allocates such a pool itself.
        assert [bool(one) for one in statuses] == [True, False]
    assert int(ones + ones) == 2
    assert pool.is_pinned()


@pytest.mark.skipif(torch.version.hip is not None, reason="ROCm's driver allocates the pool")
@pytest.mark.parametrize("shape", [Shape.WHOLE, Shape.GROUPS])
def test_copies_of_a_pageable_pool_are_exact(monkeypatch, shape):
    monkeypatch.setattr(torch.cuda, "cudart", runtime_with(lambda *_: NOT_SUPPORTED))
    pool = MemoryBackend.open_worker(MemoryOptions(capacity_bytes=256 << 20), site(DEVICE))
    try:
        kv = make_kv(DEVICE, shape)
        pool.register(kv.memory)
        assert pool.open_pins() is None
        assert_round_trip(pool, kv, 128)
    finally:
        pool.close(PATIENCE_S)


def _refuse_every_size(_engine):
    torch.cuda.cudart = runtime_with(lambda *_: NOT_SUPPORTED)


def test_an_engine_without_page_locks_restores_the_same_tokens(engines):
    with pool_server() as server:
        try:
            options = server.options(1 << 30) | {"total_capacity_bytes": None}
            engine = engines.process()
            engine.run(_refuse_every_size)
            engine.start(on_a_gpu("shared", options=options), engines.models)
            prompts = [prompt(count, seed=count) for count in (33, 650, 1500)]
            engine.generate(prompts, max_tokens=1)
            for tokens in prompts:
                engine.answer(tokens, max_tokens=1)
                hit = engine.answer(tokens)
                assert engine.reset_local()
                restored = engine.answer(tokens)
                assert restored.external_tokens == hit.local_tokens > 0
                assert restored.tokens == hit.tokens
            assert len(set(hit.tokens)) > 5, "output does not vary, so it proves nothing"
            assert engine.log().count("refuses to pin") == 1
            assert "cannot overlap with compute here" not in engine.log()
        finally:
            engines.close()


def test_ranks_join_a_new_server_in_small_pieces_while_a_graph_is_captured(monkeypatch):
    """The pieces are no multiple of an object, so that copies and the kernel cross them."""
    monkeypatch.setattr(page_locks, "SMALL_PIECE_BYTES", 1 << 20)
    with pool_server() as server:
        ranks = [Rank(name, server.options(CAPACITY_BYTES), None) for name in ("one", "other")]
        try:
            assert_both_load_what_either_stores(ranks)
            (old,) = {one.inode for one in mapped_pools(CAPACITY_BYTES)}
            sessions = [rank.pool._session for rank in ranks]
            graph, count = torch.cuda.CUDAGraph(), torch.zeros(1, device=DEVICE)
            with torch.cuda.graph(graph):
                count += 1
                server.kill()
                wait_until(
                    lambda: all(rank.pool._session not in (None, *sessions) for rank in ranks),
                    "both ranks have the new pool",
                )
                count += 1
            graph.replay()
            assert int(count) == 2
            assert old not in {one.inode for one in mapped_pools(CAPACITY_BYTES)}
            assert_both_load_what_either_stores(ranks)
        finally:
            for rank in ranks:
                rank.pool.close(PATIENCE_S)
