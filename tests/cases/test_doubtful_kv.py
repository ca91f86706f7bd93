# SPDX-License-Identifier: Apache-2.0
"""No KV reaches the pool that builds on the load of a connector which may not be exact."""

import random
import sys
from types import SimpleNamespace
from unittest import mock

import pytest
from vllm.distributed.kv_transfer.kv_connector.factory import KVConnectorFactory

from lab.sim.engine import SimEngine
from lab.sim.models import EngineOptions, ModelKind, Sibling, sim_model
from lab.sim.sibling import SiblingConnector, part_of
from lab.sim.site import SimWorld
from umbp.connector.scheduler import doubtful
from umbp.connector.vllm_compat.exact_connectors import is_exact
from umbp.keys import PREFIX_BYTES

pytestmark = [pytest.mark.usefixtures("quiet_simulation"), pytest.mark.oldest]

EVERY_KIND = pytest.mark.parametrize("kind", ModelKind)


def text(count, seed=0):
    return random.Random(seed).choices(range(3, 500), k=count)


def start(*, is_vouched=False, is_first=True, is_async=True, **options):
    sibling = Sibling(is_first=is_first, load_async=is_async, load_percent=0, fail_percent=0)
    defaults = {"num_blocks": 80, "match_unit": None, "save_decode_cache": True}
    model = sim_model.__wrapped__(EngineOptions(sibling=sibling, **defaults | options))
    listed = model.vllm_config.kv_transfer_config.kv_connector_extra_config["connectors"]
    at = 0 if is_first else 1
    listed[at] = listed[at] | {"kv_connector_extra_config": {"canonical_kv": is_vouched}}
    return SimEngine(SimWorld(model, capacity_objects=10_000))


def add(engine, prompt, answer=1, *, brought=0):
    """Adds a request, for whose first ``brought`` tokens the other connector has KV."""
    request = engine.add(prompt, answer).source
    if brought:
        other = part_of(engine.scheduler.connector, SiblingConnector)
        other._offers[request.request_id] = range(brought)
    return request


def serve(engine, prompt, answer=1, *, brought=0):
    request = add(engine, prompt, answer, brought=brought)
    engine.drain()
    return request


def stored(engine, request):
    """Returns the ends of a request's blocks that the pool has."""
    hashes = {key[PREFIX_BYTES:] for key in engine.world.stores[0]}
    unit = engine.world.model.hash_tokens
    return [at * unit for at, one in enumerate(request.block_hashes, 1) if one in hashes]


def push_out(engine):
    for seed in range(100, 110):
        serve(engine, text(60, seed))


@EVERY_KIND
@pytest.mark.parametrize("is_first", [False, True])
@pytest.mark.parametrize("is_vouched", [False, True])
def test_a_load_and_what_follows_it_are_stored_only_from_an_exact_connector(
    kind, is_first, is_vouched
):
    engine = start(kind=kind, is_first=is_first, is_vouched=is_vouched)
    with mock.patch.object(doubtful.logger, "warning") as warn:
        requests = [serve(engine, text(49, seed), 20, brought=16) for seed in range(2)]
    assert [bool(stored(engine, one)) for one in requests] == [is_vouched] * 2
    assert [one.args[1] for one in warn.call_args_list] == ["SiblingConnector"] * (not is_vouched)


@EVERY_KIND
@pytest.mark.parametrize("is_lazy", [False, True])
def test_later_turns_that_hit_on_the_gpu_store_nothing(kind, is_lazy):
    engine = start(kind=kind, lazy_offload=is_lazy)
    request = serve(engine, text(49), 20, brought=32)
    for turn in range(2):
        request = serve(engine, [*request.all_token_ids, *text(9, turn)], 9)
    push_out(engine)
    assert not stored(engine, request)


def test_a_request_that_hits_in_the_step_of_the_load_stores_nothing():
    engine = start(is_async=False, step_tokens=256)
    add(engine, text(49), brought=32)
    second = add(engine, text(33) + text(16, 1))
    engine.drain()
    assert not stored(engine, second)


@EVERY_KIND
def test_the_engine_keeps_the_hits_of_what_it_has_computed(kind):
    engine = start(kind=kind)
    serve(engine, text(17))
    serve(engine, text(49), brought=32)
    for prompt in (text(17) + text(32, 1), text(49, 2)):
        serve(engine, prompt)
    for prompt in (text(17) + text(32, 1), text(49, 2)):
        engine.forget()
        before = engine.counters()["tokens_restored"]
        request = serve(engine, prompt + text(16, 3))
        assert engine.counters()["tokens_restored"] - before == 48
        assert stored(engine, request)[-1] == 64


def test_the_gpu_keeps_its_hits_on_doubtful_kv():
    engine = start()
    serve(engine, text(49), brought=32)
    assert engine.scheduler.kv_cache_manager.get_computed_blocks(add(engine, text(49)))[1] == 48


@EVERY_KIND
def test_a_prompt_is_stored_once_the_engine_has_computed_it_again(kind):
    engine = start(kind=kind)
    serve(engine, text(49), brought=32)
    engine.forget()
    assert stored(engine, serve(engine, text(49)))[-1] == 48


def test_an_earlier_deferred_store_does_not_take_doubtful_kv_from_the_same_block():
    engine = start(lazy_offload=True)
    request = add(engine, text(49), 8, brought=32)
    while not request.num_output_tokens:
        engine.step()
    side = engine.connector.scheduler_side
    table = engine.scheduler.kv_cache_manager.get_block_ids(request.request_id)
    side._lazy.defer(side._rules.filled_parts(request.block_hashes, table, 0, 48))
    engine.drain()
    push_out(engine)
    assert not stored(engine, request)


def test_the_record_of_hashes_stays_near_the_size_of_the_gpu():
    with mock.patch.object(doubtful, "_SPARE_HASHES", 0):
        engine = start()
        for seed in range(60):
            serve(engine, text(49, seed), brought=32)
    assert 0 < len(engine.connector.scheduler_side._doubtful._holders) < 3 * 80


def connector(kind, **options):
    made = object.__new__(type(kind.__name__, (kind,), {}) if options.pop("sub", 0) else kind)
    made._kv_transfer_config = SimpleNamespace(kv_connector_extra_config=options)
    return made


@pytest.mark.parametrize(
    ("name", "options", "is_known"),
    [
        ("NixlConnector", {}, True),
        ("NixlPushConnector", {}, True),
        ("MoRIIOConnector", {}, True),
        ("MooncakeConnector", {}, True),
        ("MultiConnector", {}, True),
        ("SimpleCPUOffloadConnector", {}, True),
        ("OffloadingConnector", {}, True),
        ("OffloadingConnector", {"spec_name": "TieringOffloadingSpec"}, False),
        ("DecodeBenchConnector", {}, False),
        ("ExampleConnector", {}, False),
        ("ExampleConnector", {"canonical_kv": "false"}, False),
        ("ExampleConnector", {"canonical_kv": True}, True),
        ("NixlConnector", {"sub": True}, False),
        ("MultiConnector", {"sub": True}, False),
    ],
)
def test_only_known_classes_of_vllm_are_exact(name, options, is_known, monkeypatch):
    monkeypatch.setitem(sys.modules, "msgpack", mock.Mock())  # MoRIIO imports it.
    kind = KVConnectorFactory.get_connector_class_by_name(name)
    assert is_exact(connector(kind, **options)) == is_known
