# SPDX-License-Identifier: Apache-2.0
"""Requests with different ``lmcache.tag.*`` share no KV, in the pool or on the GPU."""

import itertools
from unittest import mock

import pytest

from lab.sim.engine import SimEngine
from lab.sim.models import EngineOptions, ModelKind, Sibling, sim_model
from lab.sim.sibling import SiblingConnector
from lab.sim.site import SimWorld
from umbp.connector.scheduler.reusable import ReusableKv

pytestmark = [pytest.mark.usefixtures("quiet_simulation"), pytest.mark.oldest]

PROMPT = range(49)
NORTH, SOUTH = {"lmcache.tag.tenant": "north"}, {"lmcache.tag.tenant": "south"}


def start(**options):
    model = sim_model(EngineOptions(num_blocks=200, match_unit=None, **options))
    return SimEngine(SimWorld(model, capacity_objects=4000))


def add(engine, params, salt=None, answer=1):
    sampling = {"extra_args": {"kv_transfer_params": params}}
    return engine.add(PROMPT, answer, sampling=sampling, cache_salt=salt).source


def restored(engine, params):
    engine.forget()
    before = engine.counters()["tokens_restored"]
    add(engine, params)
    engine.drain()
    return engine.counters()["tokens_restored"] - before


@pytest.mark.parametrize("kind", ModelKind)
def test_each_tenant_restores_only_its_own_kv(kind):
    engine = start(kind=kind)
    assert [restored(engine, one) for one in (NORTH, SOUTH, None) * 2] == [0, 0, 0, 48, 48, 48]


def test_any_difference_of_tags_or_salts_separates_all_blocks():
    values = ["north", "", "1", 1, True, None, ["north"], {"a": "b"}, "\ud800", 'a", "b']
    tags = [None, *({"lmcache.tag.tenant": one} for one in values), {"lmcache.tag.user": "north"}]
    tags += [NORTH | {"lmcache.tag.user": "a"}, {"lmcache.tag.tenantn": "orth"}]
    engine = start()
    requests = [add(engine, *one) for one in itertools.product(tags, [None, "a", "north"])]
    hashes = [one for request in requests for one in request.block_hashes]
    assert len(set(hashes)) == len(hashes) > 0


def test_equal_tags_have_equal_hashes_in_any_order_and_engine():
    user, other = {"lmcache.tag.user": {"a": 1, "b": 2}}, {"lmcache.tag.user": {"b": 2, "a": 1}}
    first = add(start(), NORTH | user, "salt")
    second = add(start(), other | {"lmcache.ttl": 60} | NORTH, "salt")
    assert first.block_hashes == second.block_hashes
    assert first.cache_salt == "salt"


def test_other_parameters_keep_the_hashes_of_vllm():
    engine = start()
    assert add(engine, {"lmcache.ttl": 60}).block_hashes == add(engine, None).block_hashes


def test_a_tag_that_is_no_json_shares_nothing():
    engine, params = start(), {"lmcache.tag.tenant": object()}
    assert restored(engine, None) == restored(engine, params) == restored(engine, params) == 0


def test_the_blocks_of_an_output_have_the_tags_too():
    engine = start()
    requests = [
        engine.add([5], 20, sampling={"extra_args": {"kv_transfer_params": one}}).source
        for one in (NORTH, SOUTH)
    ]
    engine.drain()
    assert requests[0].block_hashes
    assert set(requests[0].block_hashes).isdisjoint(requests[1].block_hashes)


def test_a_second_connector_of_umbp_changes_no_hash_again():
    request = add(start(), NORTH)
    hashes = list(request.block_hashes)
    ReusableKv().arrive(request)
    assert request.block_hashes == hashes


def test_a_connector_before_umbp_sees_the_final_hashes():
    engine, seen = start(sibling=Sibling(is_first=True, load_percent=0)), []
    with mock.patch.object(
        SiblingConnector, "on_new_request", lambda _, request: seen.extend(request.block_hashes)
    ):
        assert add(engine, NORTH).block_hashes == seen


def test_a_request_with_skip_load_stores_but_restores_nothing():
    engine, skips = start(), {"lmcache.skip_load": True}
    assert [restored(engine, one) for one in (skips, skips, None)] == [0, 0, 48]
