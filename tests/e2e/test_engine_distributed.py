# SPDX-License-Identifier: Apache-2.0
"""Engines that join MORI's master: each restores its own KV, and none waits for the master.

There is no RDMA here. No engine could load what another has stored, so each looks for its own.
"""

import time
from collections.abc import Iterator
from pathlib import Path
from typing import Any, Final

import attrs
import damaged_objects
import engine_worker
import pytest
from engine import EngineSettings, full_blocks, prompt
from engine_process import EngineProcess, Engines
from hybrids import QWEN
from masters import Master
from waiting import until

from lab.releases import vllm_is_before
from umbp.connector.reports import WorkerReports

pytestmark = pytest.mark.mori

CAPACITY_BYTES: Final = 64 << 20
_TIMEOUT_MS: Final = 2000
_PATIENCE_S: Final = 60.0


@pytest.fixture(scope="module")
def master(needs_mori: None, tmp_path_factory: pytest.TempPathFactory) -> Iterator[Master]:
    folder: Path = tmp_path_factory.mktemp("master")
    master = Master(folder / "master.log")
    master.start()
    yield master
    master.end()


@pytest.fixture(scope="module")
def settings(master: Master) -> EngineSettings:
    options: dict[str, Any] = {
        "master_address": str(master.address),
        "trust_network": True,
        "total_capacity_bytes": CAPACITY_BYTES,
        "timeout_ms": _TIMEOUT_MS,
        "lookup_timeout_ms": 3000,
    }
    return EngineSettings(model="llama", backend="distributed", options=options)


@pytest.fixture(scope="module")
def first(engines: Engines, settings: EngineSettings) -> Iterator[EngineProcess]:
    engine = engines.start(settings)
    yield engine
    engine.close()


def test_an_engine_restores_what_it_stored(first: EngineProcess) -> None:
    tokens = prompt(205, seed=910)
    cold = first.answer(tokens)
    local = first.answer(tokens)
    assert (cold.external_tokens, local.external_tokens) == (0, 0)
    assert local.local_tokens == full_blocks(205)
    assert cold.tokens == local.tokens
    _until_restored(first, tokens, cold.tokens, local.local_tokens)
    assert first.unrest() == []


@pytest.mark.slow
def test_without_rdma_an_engine_stores_and_restores_what_another_has_too(
    engines: Engines, settings: EngineSettings, first: EngineProcess
) -> None:
    tokens = prompt(205, seed=911)
    cold = first.answer(tokens)
    second = engines.start(settings)
    try:
        computed = second.answer(tokens)
        assert (computed.external_tokens, computed.tokens) == (0, cold.tokens)
        _until_restored(second, tokens, cold.tokens, full_blocks(205))
        assert second.counters()["loads_failed"] == 0
        assert second.unrest() == []
    finally:
        second.close()


@pytest.mark.slow
def test_a_reset_concerns_the_engine_that_was_told(first: EngineProcess) -> None:
    tokens = prompt(205, seed=912)
    cold = first.answer(tokens)
    assert first.reset_all()
    again = first.answer(tokens)
    assert (again.external_tokens, again.tokens) == (0, cold.tokens)
    _until_restored(first, tokens, cold.tokens, full_blocks(205))


def _note_stored_keys(_worker):
    pool = engine_worker.worker_pool()
    pool.stored_keys = []

    def note_and_store(job):
        pool.stored_keys += job.parts[0].keys
        type(pool).store(pool, job)

    pool.store = note_and_store


def _damage_stored_keys(_worker, change):
    pool = engine_worker.worker_pool()
    del pool.store
    damaged_objects.rewrite(pool, pool.stored_keys[2:4], change)


def _reported_failures(_worker):
    reports = WorkerReports(engine_worker._connector().worker_side, "distributed", "p2p")
    return reports.take().data["distributed"]["counters"].get("checksum_failures", 0)


def _quarantined(engine):
    core = engine.scheduler.connector.scheduler_side.core
    return core.quarantine.count(core.now_s)


@pytest.mark.slow
@pytest.mark.parametrize(
    ("change", "wrong", "seed"),
    [(damaged_objects.one_bit, 1, 917), (damaged_objects.swapped, 2, 918)],
)
def test_a_changed_object_costs_no_answer(first: EngineProcess, change, wrong, seed) -> None:
    tokens = prompt(205, seed=seed)
    first.workers(_note_stored_keys)
    cold = first.answer(tokens)
    first.settle()
    first.workers(_damage_stored_keys, change)
    before = first.counters()
    (failures,), quarantined = first.workers(_reported_failures), first.run(_quarantined)

    def fails_to_load():
        assert first.reset_local()
        assert first.answer(tokens).tokens == cold.tokens
        return first.counters()["loads_failed"] > before["loads_failed"]

    until(fails_to_load)
    assert "MORI has returned wrong bytes" in first.log()
    assert first.workers(_reported_failures) == [failures + wrong]
    assert first.run(_quarantined) == quarantined + wrong
    assert first.unrest() == []


@pytest.mark.slow
def test_a_stopped_master_costs_no_answer(first: EngineProcess, master: Master) -> None:
    tokens, other = prompt(205, seed=913), prompt(205, seed=914)
    cold = first.answer(tokens)
    failed = first.counters()["lookups_failed"]
    master.stop()
    try:
        assert first.reset_local()
        computed, fresh = first.finish(first.submit(tokens), first.submit(other))
        assert (computed.external_tokens, computed.tokens) == (0, cold.tokens)
        assert fresh.external_tokens == 0
        assert first.counters()["lookup_breaker_open"] == 1
        assert first.counters()["lookups_failed"] > failed, "alert UmbpServerSilent needs this"
    finally:
        master.go_on()
    first.settle()
    assert first.unrest() == []
    _until_restored(first, tokens, cold.tokens, full_blocks(205))
    counters = first.counters()
    assert (counters["lookup_breaker_open"], counters["lookup_breaker_opened"]) == (0, 1)


def _fails_a_lookup(engine: EngineProcess, tokens: list[int], failed_before: int) -> bool:
    """Alert ``UmbpServerSilent`` needs this counter. For up to a second, lookups only miss."""
    assert engine.reset_local()
    engine.answer(tokens)
    return engine.counters()["lookups_failed"] > failed_before


@pytest.mark.slow
def test_a_killed_master_costs_no_answer_and_a_new_one_is_used(
    first: EngineProcess, master: Master
) -> None:
    tokens = prompt(205, seed=915)
    cold = first.answer(tokens)
    failed = first.counters()["lookups_failed"]
    master.kill()
    for _ in range(2):
        assert first.reset_local()
        answer = first.answer(tokens)
        assert (answer.external_tokens, answer.tokens) == (0, cold.tokens)
    assert first.unrest() == []
    until(lambda: _fails_a_lookup(first, tokens, failed))
    master.start()
    _until_restored(first, tokens, cold.tokens, full_blocks(205))


@pytest.mark.slow
def test_a_hybrid_model_s_state_is_restored_too(engines: Engines, settings: EngineSettings) -> None:
    engine = engines.start(attrs.evolve(settings, model=QWEN.name, arguments=QWEN.arguments))
    tokens = prompt(769, seed=916)
    try:
        cold = engine.answer(tokens)
        local = engine.answer(tokens)
        assert local.local_tokens == 768
        # Since 0.36, vLLM computes a new prompt in one pass, which rounds otherwise than a hit.
        assert local.tokens == cold.tokens or not vllm_is_before(0, 36)
        _until_restored(engine, tokens, local.tokens, 768)
    finally:
        engine.close()


def _until_restored(
    engine: EngineProcess, tokens: list[int], expected: tuple[int, ...], restored_tokens: int
) -> None:
    """Asks again until all is restored; each answer must be right.

    The master hears of objects a moment after they were stored, or when a node joins it again.
    """
    give_up_s = time.monotonic() + _PATIENCE_S
    found = -1
    while found != restored_tokens:
        assert time.monotonic() < give_up_s, f"{found} tokens are restored, not {restored_tokens}"
        assert engine.reset_local()
        answer = engine.answer(tokens)
        assert answer.tokens == expected
        found = answer.external_tokens
