# SPDX-License-Identifier: Apache-2.0
"""Dynamo's mode ``kv`` in front of two engines. Without umbp's events, about half the turns hit."""

import json
from pathlib import Path

import pytest
from fleet import ENGINE_PORTS, MODEL_NAME, ROUTER_PORT, Fleet, engine_flags
from routed_chats import Chats, follows_vllms_events

pytestmark = [
    pytest.mark.network,
    pytest.mark.privileged,
    pytest.mark.xslow,
    pytest.mark.e2e,
    pytest.mark.timeout(1800),
]


@pytest.fixture(scope="module")
def fleet(tmp_path_factory):
    with Fleet(tmp_path_factory.mktemp("dynamo")) as fleet:
        worker = (Path(__file__).with_name("dynamo_worker.py"), "--model", fleet.model)
        for port in ENGINE_PORTS:
            flags = engine_flags(endpoint=f"ipc://{fleet.folder}/{port}.events")
            fleet.start(f"worker{port}", *worker, *flags, DYN_SYSTEM_PORT=str(port))
        for port in ENGINE_PORTS:
            fleet.until_it_answers(port)
        flags = ("--router-mode", "kv", "--http-host", "127.0.0.1", "--http-port", ROUTER_PORT)
        fleet.start("frontend", "-m", "dynamo.frontend", *flags)
        fleet.until_it_answers(ROUTER_PORT, "/v1/models", MODEL_NAME)
        fleet.until(lambda: follows_vllms_events(fleet, [ROUTER_PORT]))
        yield fleet


def flush(fleet):
    for port in ENGINE_PORTS:
        assert json.loads(fleet.call(port, "/engine/flush_cache", {}))["status"] == "ok"
        fleet.until(lambda port=port: "Successfully reset" in fleet.log(f"worker{port}"))


@pytest.mark.parametrize("is_flushed", [False, True], ids=["plain", "after flush_cache"])
def test_a_chat_returns_to_the_engine_whose_pool_has_it(fleet, is_flushed):
    # A common system prompt would draw all first turns to one engine.
    chats = Chats(fleet, system_tokens=0)
    chats.turn()
    if is_flushed:
        flush(fleet)
    assert chats.turn() >= 0.95
    assert chats.turn() >= 0.95
    fleet.until_both_have_restored()
    for port in ENGINE_PORTS:
        assert "Failed to find block to remove" not in fleet.log(f"worker{port}")
