# SPDX-License-Identifier: Apache-2.0
"""Shards and pools of engines with stages, hosts and repeated KV heads."""

from fractions import Fraction
from types import SimpleNamespace

import pytest
from hypothesis import given
from hypothesis import strategies as st

from umbp.backends.base import PoolSite, TransferPart, WorkerSite
from umbp.backends.embedded import EmbeddedBackend
from umbp.backends.memory import MemoryBackend, MemoryOptions
from umbp.backends.standalone import StandaloneBackend
from umbp.connector.kv.topology import GroupKV, RankKV, Topology
from umbp.connector.start.config import ConnectorConfig, ConnectorOptions
from umbp.errors import ConfigError
from umbp.keys import KeySpace
from umbp.machine.limits import MemoryLimits

OPTIONS = MemoryOptions(dedup_tp_replicated_kv=True, total_capacity_bytes=8 << 30)
KEYS = KeySpace(bytes(16))
HASHES = [bytes([number]) * 32 for number in range(3)]


class EarlierServer(StandaloneBackend):
    follows_shards = False


class EarlierPool(MemoryBackend):
    follows_shards = False


def group(copies=1, layers=1, is_state=False):
    return GroupKV(Fraction(layers), copies, is_state)


def topology_of(stages, tensor, host_ranks=99, backend=MemoryBackend):
    count = tensor * len(stages)
    ranks = [RankKV(rank // host_ranks, stages[rank // tensor]) for rank in range(count)]
    return Topology.of_ranks(ranks, backend, OPTIONS)


@st.composite
def engines(draw):
    tensor = draw(st.sampled_from([1, 2, 4, 6]))
    copies = st.sampled_from([one for one in range(1, 7) if tensor % one == 0])
    groups = st.builds(group, copies, st.integers(1, 4), st.booleans())
    stage = st.dictionaries(st.integers(0, 2), groups, min_size=1)
    backends = st.sampled_from([MemoryBackend, EmbeddedBackend, StandaloneBackend, EarlierPool])
    stages = draw(st.lists(stage, min_size=1, max_size=3))
    stages.sort(key=lambda one: not any(group.is_state for group in one.values()))
    return stages, tensor, draw(st.integers(1, 12)), draw(backends)


@given(engines(), st.integers(0, 7))
def test_each_rank_loads_its_own_bytes_and_a_hit_needs_every_object(engine, job_id):
    stages, tensor, host_ranks, backend = engine
    topology = topology_of(*engine)
    assert sum(pool.share for pool in topology.pools) == 1
    assert all({rank // host_ranks for rank in one.ranks} == {one.host} for one in topology.pools)

    def keys(index, rank):
        return KEYS.keys(HASHES, epoch=0, group_index=index, rank=rank)

    def place(rank):
        return topology.pool_of(rank).ranks[0] if backend.pool_in_worker else "server"

    def is_hit(index):
        if not backend.pool_in_worker:
            shards = topology.shards_by_group().get(index, range(topology.rank_count))
            return all(("server", key) in objects for one in shards for key in keys(index, one))
        return all(all(ask(index, pool.ranks[0])) for pool in topology.pools)

    def ask(index, rank):
        contains = topology.for_lookups(lambda ks: [(rank, key) in objects for key in ks], rank)
        return contains(keys(index, rank))

    for index in {index for stage in stages for index in stage}:
        objects = {}
        held = {
            rank: (rank // tensor, rank % tensor // stages[rank // tensor][index].copies)
            for rank in range(topology.rank_count)
            if index in stages[rank // tensor]
        }
        for rank, content in held.items():
            part = TransferPart(index, keys(index, topology.shard(index, rank)), range(3))
            for key in topology.own_run(part, rank, job_id).keys:
                assert (place(rank), key) not in objects
                objects[place(rank), key] = content
        for rank, content in held.items():
            shard = topology.shard(index, rank)
            assert {objects[place(rank), key] for key in keys(index, shard)} == {content}
            # An engine that keeps a copy for each rank has the same bytes under this key.
            assert held[shard] == content
        assert is_hit(index)
        for name in list(objects):
            content = objects.pop(name)
            assert not is_hit(index)
            objects[name] = content


def test_ranks_with_one_head_share_a_pool():
    topology = topology_of([{0: group(4), 1: group(is_state=True)}], 8)
    assert [pool.ranks for pool in topology.pools] == [(0, 1, 2, 3), (4, 5, 6, 7)]
    assert topology.shards_by_group() == {0: (0, 4)}


def test_each_host_has_its_own_copy_of_mla():
    assert topology_of([{0: group(8)}], 8, host_ranks=4).shards_of(0) == (0, 4)


def test_a_backend_of_an_earlier_release_shares_only_between_all_ranks():
    for backend in (EarlierServer, EarlierPool):
        assert topology_of([{0: group(2)}], 4, backend=backend) == Topology(4)
        assert topology_of([{0: group(2)}] * 2, 2, backend=backend) == Topology(4)
        assert topology_of([{0: group(4)}], 4, backend=backend).replicated_groups == {0}
    assert topology_of([{0: group(4)}], 4, 2, EarlierPool).shards_of(0) == (0, 1, 2, 3)


def test_an_engine_that_could_never_hit_is_refused():
    with pytest.raises(ConfigError, match=r"rank 0 has no layer of .* group 1, and EarlierServer"):
        topology_of([{0: group()}, {1: group()}], 1, backend=EarlierServer)
    with pytest.raises(ConfigError, match=r"rank 2 has no layer with a KV cache; lower"):
        topology_of([{0: group()}, {}], 2)
    with pytest.raises(ConfigError, match="the first pipeline stage has none"):
        topology_of([{0: group()}, {1: group(is_state=True)}], 1)


def test_stages_divide_the_capacity_by_bytes_and_each_host_checks_its_part(monkeypatch, tmp_path):
    limits = MemoryLimits(total_bytes=7 << 30, available_bytes=4 << 30)
    for module in ("backends.host.options", "machine.limits"):
        monkeypatch.setattr(f"umbp.{module}.memory_limits", lambda: limits)
    topology = topology_of([{0: group(layers=1)}, {0: group(layers=3)}], 2, host_ranks=2)
    assert topology.pools[2] == PoolSite((2,), Fraction(3, 8), host=1)
    sites = [WorkerSite(rank, 4, "cpu", None, "", 1, pools=topology.pools) for rank in range(4)]
    assert [OPTIONS.capacity_at(site) >> 30 for site in sites] == [1, 1, 3, 3]
    config = ConnectorConfig(
        ConnectorOptions(), MemoryBackend, OPTIONS, 4, 0, "", tmp_path, topology
    )
    config.check_host_of_worker(SimpleNamespace(rank=0))
    with pytest.raises(ConfigError, match=r"makes 6 GiB on this host, but 4 GiB are available"):
        config.check_host_of_worker(SimpleNamespace(rank=2))
