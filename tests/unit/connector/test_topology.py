# SPDX-License-Identifier: Apache-2.0
"""Ranks with one replicated and one sharded group, on real pools of backend ``memory``."""

import time
from contextlib import ExitStack, contextmanager
from types import SimpleNamespace

import pytest
import torch

from lab.cache_groups import Layer, cache_config
from umbp.backends.base import PrefixUse, WorkerSite
from umbp.backends.distributed import DistributedBackend
from umbp.backends.embedded import EmbeddedBackend
from umbp.backends.memory import MemoryBackend, MemoryOptions
from umbp.backends.standalone import StandaloneBackend
from umbp.connector.kv.layout import kv_memory
from umbp.connector.kv.topology import RankKV, Topology
from umbp.connector.metadata import (
    PlanPart,
    RankLoss,
    RefreshPlan,
    StepMetadata,
    TransferPlan,
    pack_ids,
)
from umbp.connector.worker.side import WorkerSide
from umbp.keys import KeySpace

RANKS = 4
BLOCKS = 8
KEYS = KeySpace(b"sixteen bytes ns")
HASHES = [bytes([number]) * 32 for number in range(BLOCKS)]
MIXED = Topology(RANKS, frozenset({0}), has_one_pool=True)
PATIENCE_S = 30


def groups():
    return cache_config(
        BLOCKS, [Layer(16, is_latent=True).group("mla"), Layer(16, is_state=True).group("own")]
    )


def computed(rank):
    """Returns the KV of a rank."""
    values = torch.arange(1, 1 + BLOCKS * 512).reshape(BLOCKS, 1, 16, 32)
    return {"mla": values, "own": values * (rank + 2)}


class Rank:
    def __init__(self, rank, topology, folder, options):
        socket = folder / "pool" if topology.has_one_pool else None
        site = WorkerSite(rank, RANKS, "cpu", None, "test", 1000 * PATIENCE_S, pool_socket=socket)
        self.pool = MemoryBackend.open_worker(options, site)
        self.kv = computed(rank)
        self.pool.register(kv_memory(self.kv, groups()))
        self.side = WorkerSide(self.pool, KEYS, rank, 1000 * PATIENCE_S, topology)

    def step(self, **work):
        self.side.take_metadata(StepMetadata(0, **work))
        self.side.start_loads()
        self.side.start_stores()
        give_up_s = time.monotonic() + PATIENCE_S
        while self.side.open_jobs:
            assert time.monotonic() < give_up_s
            self.pool.wait(0.01)
            self.side.poll()
        return self.side.take_reply()


@contextmanager
def engine(topology, folder, **options):
    folder.chmod(0o700)
    with ExitStack() as stack:
        ranks = []
        for rank in range(RANKS):
            ranks.append(
                Rank(rank, topology, folder, MemoryOptions(capacity_bytes=1 << 20, **options))
            )
            stack.callback(ranks[-1].pool.close, PATIENCE_S)
        yield ranks


def plan(job_id):
    parts = [PlanPart(group, 32, b"".join(HASHES), pack_ids(range(BLOCKS))) for group in (0, 1)]
    return TransferPlan(job_id=job_id, request_id="request", epoch=0, parts=parts)


def found(ranks, group):
    keys = KEYS.keys(HASHES, epoch=0, group_index=group, rank=0)
    return sum(MIXED.for_lookups(ranks[0].pool.contains)(keys))


def check_restore(ranks):
    give_up_s = time.monotonic() + PATIENCE_S
    while found(ranks, 0) + found(ranks, 1) < 2 * BLOCKS:  # A disk opens in the background.
        assert time.monotonic() < give_up_s
        time.sleep(0.01)
    for index, rank in enumerate(ranks):
        for tensor in rank.kv.values():
            tensor.zero_()
        assert rank.step(loads=[plan(9)]).results[0].succeeded
        torch.testing.assert_close(rank.kv, computed(index))


def test_each_rank_gets_the_common_copy_and_its_own_shard(tmp_path):
    with engine(MIXED, tmp_path) as ranks:
        for rank in ranks:
            assert found(ranks, 1) == 0
            rank.step(stores=[plan(1)])
        assert ranks[0].pool.stats().object_count == BLOCKS * (1 + RANKS)
        check_restore(ranks)


@pytest.mark.parametrize("writer", [MIXED, Topology(RANKS)], ids=["one pool", "a pool for each"])
def test_a_disk_restores_after_a_restart(tmp_path, writer):
    disk = {"disk_path": str(tmp_path / "disk"), "disk_capacity_bytes": 1 << 28}
    with engine(writer, tmp_path, **disk) as ranks:
        for rank in reversed(ranks):  # The end of the prompt comes first.
            rank.step(stores=[plan(0)])
    with engine(MIXED, tmp_path, **disk) as ranks:
        check_restore(ranks)


@pytest.mark.parametrize("in_server", [False, True])
def test_rank_0_refreshes_the_shards_of_all_ranks(tmp_path, in_server):
    refresh = RefreshPlan(
        request_id="request",
        use=PrefixUse.RUNNING.value,
        priority=0,
        hash_bytes=32,
        hashes=b"".join(HASHES),
        ranges=[(0, 0, BLOCKS, 1), (1, 0, 2, 1)],
        check_id=1,
    )
    with engine(MIXED, tmp_path) as ranks:
        for rank in ranks[:2]:
            rank.step(stores=[plan(0)])
        if in_server:
            pool = ranks[0].pool
            ranks[0].side = WorkerSide(pool, KEYS, 0, 1000 * PATIENCE_S, MIXED, pool_in_server=True)
            pool.contains = lambda _: pytest.fail("a step has waited for the server")
        reports = [rank.step(refreshes=[refresh]) for rank in ranks]
        give_up_s = time.monotonic() + PATIENCE_S
        while reports[0] is None:
            assert time.monotonic() < give_up_s
            reports[0] = ranks[0].step()
        assert reports[0].losses == [RankLoss(1, {0: [4, 5, 6, 7], 1: [0, 1]})]
        assert reports[1:] == [None] * 3


class EarlierBackend(StandaloneBackend):
    finds_replicated_groups = follows_shards = False


@pytest.mark.parametrize(
    ("backend", "dedup", "expected"),
    [
        (MemoryBackend, True, MIXED),
        (MemoryBackend, False, Topology(RANKS)),
        (StandaloneBackend, True, Topology(RANKS, frozenset({0}))),
        (DistributedBackend, True, Topology(RANKS, frozenset({0}))),
        (EmbeddedBackend, True, Topology(RANKS)),
        (EarlierBackend, True, Topology(RANKS)),
    ],
)
def test_a_backend_keeps_one_copy_if_it_can(backend, dedup, expected):
    parallel = SimpleNamespace(
        world_size=RANKS,
        tensor_parallel_size=RANKS,
        decode_context_parallel_size=1,
        prefill_context_parallel_size=1,
    )
    options = SimpleNamespace(dedup_tp_replicated_kv=dedup, io_engine_host="localhost")
    ranks = [RankKV.of(SimpleNamespace(parallel_config=parallel), groups())] * parallel.world_size
    assert Topology.of_ranks(ranks, backend, options) == expected
