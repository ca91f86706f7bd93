# SPDX-License-Identifier: Apache-2.0
"""vLLM's ``kv_hints``: a request that invalidates itself stores nothing. Others get a warning."""

import logging
import random

import msgspec
import pytest
from kv_hints import INVALIDATE, OWN_INVALIDATION, RETAIN, hints
from partial_restores import serve
from vllm.v1.kv_hints import KvHintAction, KvHintsEnvelope

from lab.sim import models
from lab.sim.engine import SimEngine
from lab.sim.models import EngineOptions, ModelKind, sim_model
from lab.sim.site import SimWorld
from umbp.connector.scheduler.hints import invalidates_itself

pytestmark = pytest.mark.usefixtures("quiet_simulation")

KINDS = pytest.mark.parametrize("kind", [ModelKind.DENSE, ModelKind.WINDOW, ModelKind.HYBRID])


@pytest.fixture(autouse=True)
def log_warnings(caplog):
    caplog.set_level(logging.WARNING, "umbp")


def text(count, seed):
    return random.Random(seed).choices(range(3, 500), k=count)


def start(kind=ModelKind.DENSE, **options):
    sizes = {"num_blocks": 300, "max_tokens": 400, "step_tokens": 64, "timeout_ms": 30_000}
    options = sizes | {"save_decode_cache": True, "retention_tokens": 0} | options
    return SimEngine(
        SimWorld(sim_model(EngineOptions(kind=kind, **options)), capacity_objects=9999)
    )


def stored(engine):
    engine.drain()
    engine.connector.scheduler_side.store_deferred()
    engine.drain()
    return set(engine.world.stores[0])


def warnings(caplog):
    return [line for line in caplog.messages if "kv_hints" in line]


@KINDS
@pytest.mark.parametrize(
    "options", [{}, {"lazy_offload": True}, {"async_scheduling": True, "match_unit": None}], ids=str
)
def test_a_request_that_invalidates_itself_stores_nothing(kind, options, caplog):
    engine = start(kind, **options)
    engine.add(text(100, "private"), 40, kv_hints=OWN_INVALIDATION)
    assert not stored(engine)
    engine.add(text(100, "usual"), 40)
    assert stored(engine)
    assert not warnings(caplog)


@KINDS
def test_it_restores_and_neither_adds_to_that_kv_nor_drops_it(kind):
    engine, document = start(kind), text(101, "document")
    serve(engine, document, 1)
    before = stored(engine)
    engine.forget()
    engine.add(document + text(60, "question"), 40, kv_hints=OWN_INVALIDATION)
    assert serve(engine, None)[0] == 100
    assert stored(engine) == before


@KINDS
@pytest.mark.parametrize(
    "wish",
    [
        {"kv_hints": OWN_INVALIDATION},
        {"sampling": {"extra_args": {"kv_transfer_params": {"max_offload_tokens": 0}}}},
    ],
)
def test_it_stores_nothing_that_the_gpu_has_got_since_its_lookup(kind, wish, monkeypatch):
    monkeypatch.setattr(models, "_WINDOW_TOKENS", 12)  # Whole blocks, as in real models.
    engine, prompt = start(kind, lookup_async=True, retention_tokens=16), text(151, "prompt")
    for answer in (30, 1, 1):
        engine.add(prompt, answer, **wish)
    assert not stored(engine)


@KINDS
def test_it_stores_nothing_at_a_preemption(kind):
    engine = start(kind, num_blocks=60, max_tokens=100)
    requests = [engine.add(text(20, seed), 70, kv_hints=OWN_INVALIDATION) for seed in range(8)]
    assert not stored(engine)
    assert any(one.source.num_preemptions for one in requests)


@pytest.mark.parametrize(
    ("given", "named", "stores"),
    [
        (hints(RETAIN), "'cpu.retain'", True),
        (hints(("cpu.release", {"lease_id": "chat"})), "'cpu.release'", True),
        (hints(("cpu.invalidate", {"lease_id": "chat"})), "'cpu.invalidate'", True),
        (hints(("kv.fetch\n" * 99, {"scope": "request"})), "'kv.fetch\\n", True),
        (hints(INVALIDATE, RETAIN), "'cpu.retain'", False),
        (msgspec.to_builtins(hints(RETAIN, INVALIDATE)), "'cpu.retain'", False),
        (hints(("cpu.invalidate", None), INVALIDATE), "'cpu.invalidate'", False),
        (hints(("cpu.invalidate", {"scope": ["request"]})), "'cpu.invalidate'", True),
        (hints((7, "scope")), "something unreadable", True),
        (KvHintsEnvelope("0.1", "message", None), "something unreadable", True),
        (KvHintsEnvelope("0.1", "message", [None]), "something unreadable", True),
        ("cpu.invalidate", "something unreadable", True),
    ],
)
def test_other_hints_get_one_warning_and_fail_no_request(given, named, stores, caplog):
    engine = start()
    requests = [engine.add(text(40, seed), 3, kv_hints=given) for seed in range(3)]
    assert bool(stored(engine)) == stores
    assert [one.received for one in requests] == [3, 3, 3]
    (line,) = warnings(caplog)
    assert line.startswith(f"umbp ignores {named}")
    assert requests[0].request_id in line
    assert "\n" not in line
    assert len(line) < 400


def test_hints_without_an_action_change_nothing(caplog):
    engine = start()
    engine.add(text(40, "prompt"), 3, kv_hints=hints())
    assert stored(engine)
    assert not warnings(caplog)


@pytest.mark.parametrize("version", ["1.0", "1.7"])
@pytest.mark.parametrize("kind", ["cpu.invalidate", "cpu.retain", "cpu.release", "gpu.invalidate"])
def test_umbp_reads_a_hint_as_vllms_own_connector_does(kind, version):
    vllm = pytest.importorskip("vllm.v1.kv_offload.cpu.hints")
    if not hasattr(vllm, "INVALIDATE_ACTION_TYPE"):
        pytest.skip("this vLLM cannot invalidate")
    engine = start()
    for payload in ({"scope": "request"}, {"scope": "session"}, {"lease_id": "chat"}, {}):
        action = KvHintAction("a", kind, version, payload)
        given = KvHintsEnvelope(vllm.KV_HINTS_PROTOCOL_VERSION, "message", [action])
        request = engine.add([3, 4], 1, kv_hints=given).source
        assert invalidates_itself(request) == vllm.parse_cpu_actions(given, "s").invalidate_request
