# SPDX-License-Identifier: Apache-2.0
"""vllm-router's policy ``kv_aware`` in front of two engines.

First turns pass the router by, so that it can know of them only from events.
"""

import json

import pytest
from chat_model import BLOCK_TOKENS
from fleet import ENGINE_PORTS, MODEL_NAME, ROUTER_PORT, Fleet, engine_flags
from routed_chats import Chats, follows_vllms_events

pytestmark = [
    pytest.mark.network,
    pytest.mark.privileged,
    pytest.mark.xslow,
    pytest.mark.e2e,
    pytest.mark.timeout(1800),
]

EVENT_PORTS = {port: port + 1000 for port in ENGINE_PORTS}
REPLAY_PORTS = {port: port + 2000 for port in ENGINE_PORTS}
REPLAY_STEPS = 16
"""Too few to tell a new router of a turn of all chats, but enough for one that lags behind.

After a second without events, the router asks for a replay. If that has a gap, it forgets all.
"""
WHOLE_HASHES = {"VLLM_KV_EVENTS_USE_INT_BLOCK_HASHES": "0"}
"""The router computes the hashes itself, and follows only events with whole ones of sha256_cbor."""


@pytest.fixture(scope="module")
def fleet(tmp_path_factory):
    with Fleet(tmp_path_factory.mktemp("vllm-router")) as fleet:
        serve = ("-m", "vllm.entrypoints.cli.main", "serve", fleet.model, "--host", "127.0.0.1")
        for port in ENGINE_PORTS:
            flags = engine_flags(
                endpoint=f"tcp://*:{EVENT_PORTS[port]}",
                replay_endpoint=f"tcp://*:{REPLAY_PORTS[port]}",
                buffer_steps=REPLAY_STEPS,
                topic=f"engine{port}",
            )
            flags += ["--enable-prompt-tokens-details", "--prefix-caching-hash-algo", "sha256_cbor"]
            fleet.start(f"engine{port}", *serve, "--port", port, *flags, **WHOLE_HASHES)
        for port in ENGINE_PORTS:
            fleet.until_it_answers(port)
        start_router(fleet)
        yield fleet


def start_router(fleet):
    """The router gets a replay of only the last steps' events."""
    urls = {f"http://127.0.0.1:{port}": port for port in ENGINE_PORTS}
    flags = ["--host", "127.0.0.1", "--port", ROUTER_PORT, "--policy", "kv_aware"]
    flags += ["--worker-urls", *urls]
    flags += ["--kv-event-model", MODEL_NAME, "--kv-event-block-size", BLOCK_TOKENS]
    for url, port in urls.items():
        flags.append(f"--kv-event-source={url}=tcp://127.0.0.1:{EVENT_PORTS[port]}")
        flags.append(f"--kv-event-replay-source={url}=tcp://127.0.0.1:{REPLAY_PORTS[port]}")
        flags.append(f"--kv-event-topic={url}=engine{port}")
    fleet.start("router", "-m", "vllm_router.launch_router", *flags)
    fleet.until_it_answers(ROUTER_PORT, "/v1/models", MODEL_NAME)
    fleet.until(lambda: follows_vllms_events(fleet, ENGINE_PORTS))


@pytest.mark.parametrize("is_reset", [False, True], ids=["plain", "after a reset"])
def test_a_chat_goes_to_the_engine_whose_pool_has_it(fleet, is_reset):
    chats = Chats(fleet)
    chats.turn(at_home=True)
    for port in ENGINE_PORTS if is_reset else ():
        assert json.loads(fleet.call(port, "/reset_prefix_cache", {}))["success"]
    assert chats.turn() >= 0.95
    assert chats.turn() >= 0.95
    fleet.until_both_have_restored()


def test_a_restarted_router_learns_of_a_chat_at_its_next_restore(fleet):
    chats = Chats(fleet)
    chats.turn(at_home=True)
    fleet.stop("router")
    start_router(fleet)
    chats.turn(at_home=True)
    assert chats.turn() >= 0.95
