# SPDX-License-Identifier: Apache-2.0
"""The scheduler takes namespace and addresses from workers whose configuration differs."""

import contextlib
import copy
import pickle
import sys
import time
from types import SimpleNamespace
from unittest import mock

import attrs
import pytest
from scheduler_rig import Engine
from vllm.distributed.kv_transfer.kv_connector.v1.base import KVConnectorRole
from vllm.v1.engine.core import EngineCore

from umbp.backends.base import LookupPart, LookupQuestion, SharedBackend, TransferJob, TransferPart
from umbp.backends.lookup.pins import PinClient
from umbp.backends.lookup.server import SERVERS
from umbp.backends.memory import MemoryBackend, MemoryOptions
from umbp.backends.standalone import StandaloneBackend
from umbp.connector import setup
from umbp.connector.connector import UMBPConnector
from umbp.connector.identity import handshake
from umbp.connector.vllm_compat.network import host_address
from umbp.errors import ConfigError
from umbp.keys import KeySpace

PATIENCE_S = 30


def over_the_wire(method, timeout):
    return [pickle.loads(pickle.dumps(pickle.loads(pickle.dumps(method))(None)))]


class StartingCore(EngineCore):
    def __init__(self, engine, rpc=over_the_wire):
        self.model_executor = SimpleNamespace(collective_rpc=rpc)
        self.connector = UMBPConnector(
            engine.vllm_config(), KVConnectorRole.SCHEDULER, engine.kv_cache_config()
        )


@pytest.fixture
def start_worker(rig_folder):
    with contextlib.ExitStack() as stack:

        def start(rank=0, **options):
            engine = Engine(rig_folder, options={"total_capacity_bytes": 1 << 20} | options)
            config = copy.deepcopy(engine.vllm_config())
            config.model_config.hf_config.rope_type = "as the model has set it"
            config.parallel_config.rank = rank
            worker = UMBPConnector(config, KVConnectorRole.WORKER, engine.kv_cache_config())
            stack.callback(worker.shutdown)
            worker.register_kv_caches({"layer": engine.kv_cache()})
            return engine, worker

        yield start


def store(worker, block_hash):
    keys = worker.greeting.identity.keyspace.keys([block_hash], epoch=0, group_index=0, rank=0)
    pool, give_up_s = worker._worker_parts._pool, time.monotonic() + PATIENCE_S
    pool.store(TransferJob(1, (TransferPart(0, keys, [1]),), give_up_s))
    while not pool.poll() and time.monotonic() < give_up_s:
        time.sleep(0.001)


def test_each_connector_of_an_engine_finds_the_kv_of_its_own_worker(
    start_worker, tmp_path, monkeypatch
):
    clients, open_lookup = [], setup._open_lookup
    monkeypatch.setattr(
        setup, "_open_lookup", lambda *site: clients.append(open_lookup(*site)) or clients[-1]
    )
    started = [
        start_worker(),
        start_worker(key_namespace="other"),
        start_worker(disk_path=str(tmp_path / "kv"), disk_capacity_bytes=1 << 20),
    ]
    hashes = [bytes([number]) * 32 for number in range(len(started))]
    for own, (engine, worker) in zip(hashes, started, strict=True):
        store(worker, own)
        scheduler = StartingCore(engine).connector
        answer = clients[-1].ask(LookupQuestion(1, 0, (LookupPart(0, hashes),)))
        scheduler.shutdown()
        assert answer.present[0].tolist() == [one == own for one in hashes]
        assert scheduler.manifest == worker.manifest


@pytest.mark.parametrize("adopts", [True, False], ids=["adopt_namespaces", "pool of 0.2"])
def test_adopted_kv_is_found_under_the_namespace_that_the_scheduler_hears(
    start_worker, tmp_path, monkeypatch, adopts
):
    disk = {"disk_path": str(tmp_path), "disk_capacity_bytes": 1 << 20}
    _, first = start_worker(key_namespace="earlier", **disk)
    store(first, bytes(32))
    first.shutdown()
    earlier = first.greeting.identity.keyspace
    monkeypatch.setattr(
        "umbp.connector.identity.engine.survey_disk", lambda *_: ((earlier.namespace,), "", 0)
    )
    if not adopts:
        monkeypatch.delattr("umbp.backends.host.pool.HostPool.adopt_namespaces")
    _, second = start_worker(**disk)
    keyspace = second.greeting.identity.keyspace
    assert (keyspace != earlier) == adopts
    keys = keyspace.keys([bytes(32)], epoch=0, group_index=0, rank=0)
    assert second._worker_parts._pool.contains(keys) == [True]


def test_an_engine_with_one_rank_may_be_any_process_of_torchrun(start_worker):
    _, worker = start_worker(rank=3)
    config, _ = handshake.accept(worker._config, [worker.greeting])
    assert len(config.addresses.lookups) == 1


def test_a_worker_that_hangs_stops_the_start(rig_folder):
    def hang(method, timeout):
        raise TimeoutError

    with pytest.raises(ConfigError, match="a worker has not answered"):
        StartingCore(Engine(rig_folder), hang)


def test_a_worker_that_umbp_has_not_found_stops_the_start(start_worker):
    engine, _ = start_worker()
    unknown_worker = object()
    with pytest.raises(ConfigError, match="has not found vLLM's worker on rank 0"):
        StartingCore(engine, lambda method, _: [method(unknown_worker)])


def test_a_rank_that_cannot_serve_stops_the_start(start_worker, rig_folder):
    _, worker = start_worker()
    first, config = worker.greeting, attrs.evolve(worker._config, rank_count=2)
    second = attrs.evolve(first, rank=1)
    stranger = attrs.evolve(first.identity, keyspace=KeySpace(bytes(16)))
    for message, others in {
        "reaches 1 of 2 ranks": [],
        "not started on rank 1": [None],
        "rank 1 names its KV differently": [attrs.evolve(second, identity=stranger)],
        "rank 1 does not answer": [attrs.evolve(second, lookup_socket=rig_folder / "gone")],
    }.items():
        with pytest.raises(ConfigError, match=message):
            handshake.accept(config, [first, *others])


def on_another_host(greeting):
    return attrs.evolve(greeting, host=attrs.evolve(greeting.host, boot_id="other"))


@pytest.mark.parametrize("place", ["same host", "other host", "other folder"])
def test_only_a_rank_out_of_reach_opens_a_port(start_worker, tmp_path, monkeypatch, place):
    monkeypatch.setenv("VLLM_HOST_IP", "127.0.0.2")
    engine, worker = start_worker()
    store(worker, bytes(32))
    greeting, sent = attrs.evolve(worker.greeting, pin_socket=tmp_path / "pins"), []
    if place == "other folder":
        greeting.lookup_socket.unlink()
    handshake.offer(
        worker._config, on_another_host(greeting) if place == "other host" else greeting
    )

    def overheard(method, timeout):
        sent.append(pickle.dumps(method))
        return over_the_wire(method, timeout)

    scheduler = StartingCore(engine, overheard).connector
    scheduler.shutdown()
    config = scheduler._config
    with contextlib.closing(setup._open_lookup(config, greeting.identity.keyspace)) as client:
        question = LookupQuestion(1, 0, (LookupPart(0, [bytes(32), b"?" * 32]),))
        answer = client.ask(question) or client.answers(PATIENCE_S)[0]
    assert answer.present[0].tolist() == [True, False]
    (socket,) = config.addresses.lookups
    if place == "same host":
        assert SERVERS[socket]._guard is None
        assert config.addresses.pins
    else:
        assert str(socket).startswith("tcp://127.0.0.2:")
        assert socket.keys.secret not in b"".join(sent) + repr(config).encode()
        assert not config.addresses.pins


def test_a_rank_without_an_address_stops_the_start(start_worker, monkeypatch):
    monkeypatch.setenv("VLLM_HOST_IP", "0.0.0.0")
    engine, worker = start_worker()
    worker.greeting.lookup_socket.unlink()
    with pytest.raises(ConfigError, match=r"^rank 0: no lookup port .* 0\.0\.0\.0.*VLLM_HOST_IP"):
        StartingCore(engine)


def test_a_worker_under_ray_takes_the_address_of_its_node(monkeypatch):
    util = SimpleNamespace(get_node_ip_address=lambda: "127.0.0.3")
    monkeypatch.setitem(sys.modules, "ray", SimpleNamespace(is_initialized=lambda: True, util=util))
    monkeypatch.delenv("VLLM_HOST_IP", raising=False)
    assert host_address() == "127.0.0.3"
    monkeypatch.setenv("VLLM_HOST_IP", "127.0.0.2")
    assert host_address() == "127.0.0.2"


def test_a_server_for_one_host_is_refused_with_a_rank_on_another(start_worker):
    _, worker = start_worker()
    config = attrs.evolve(worker._config, backend=StandaloneBackend)
    with pytest.raises(ConfigError, match="within one host"):
        handshake.accept(config, [on_another_host(worker.greeting)])


def test_the_scheduler_pins_only_if_every_rank_can(start_worker, tmp_path):
    _, worker = start_worker()
    config, paths = attrs.evolve(worker._config, rank_count=2), (tmp_path / "0", tmp_path / "1")
    first, second = (attrs.evolve(worker.greeting, rank=at, pin_socket=paths[at]) for at in (0, 1))
    assert handshake.accept(config, [second, first])[0].addresses.pins == paths
    assert handshake.accept(config, [worker.greeting, second])[0].addresses.pins == ()


class PinsOnAServer(SharedBackend):
    options_type = MemoryOptions
    open_worker = MemoryBackend.open_worker
    open_lookup = None


def test_a_shared_backend_may_offer_pins(start_worker, monkeypatch):
    monkeypatch.setattr(UMBPConnector, "_find_backend", staticmethod(lambda _: PinsOnAServer))
    monkeypatch.setattr(
        sys.modules[setup.WorkerParts.__module__], "hooked_layers", lambda *_: ["layer"]
    )
    _, worker = start_worker(load_overlap=True)
    store(worker, bytes(32))
    config, identity = handshake.accept(worker._config, [worker.greeting])
    assert (len(config.addresses.lookups), len(config.addresses.pins)) == (0, 1)
    pins = PinClient(config.addresses.pins, identity.keyspace.namespace, 1000)
    assert pins.pin(LookupQuestion(1, 0, (LookupPart(0, [bytes(32)]),)), 1)


@pytest.mark.parametrize("factor", [1, 1 / 16, 16])
def test_the_scheduler_compares_its_size_of_a_block_with_the_workers(start_worker, caplog, factor):
    engine, _ = start_worker()
    true_bytes = setup.planned_block_bytes(engine.kv_cache_config())
    with mock.patch.object(setup, "planned_block_bytes", return_value=int(true_bytes * factor)):
        connector = StartingCore(engine).connector
    connector.shutdown()
    assert connector.scheduler_side._exclusive_blocks == (1 << 20) // true_bytes
    assert (f"a block has {true_bytes} bytes in the workers" in caplog.text) == (factor != 1)
