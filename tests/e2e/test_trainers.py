# SPDX-License-Identifier: Apache-2.0
"""What trainers do to a real engine. Its answers are right, and it has the hits of vLLM alone."""

import attrs
import pytest
from engine import Engine, EngineSettings, full_blocks, prompt
from engine_process import EngineError
from model_changes import scale_first_norm, write_adapter

from lab.releases import vllm_is_before

pytestmark = pytest.mark.xslow

TOKENS = prompt(205, seed=7000)
COVERED = full_blocks(205)
WITH_ADAPTERS = {"enable_lora": True, "dtype": "bfloat16", "max_num_batched_tokens": 256}


def hits(answers):
    return [one.local_tokens + one.external_tokens for one in answers]


def fresh_tokens(engine, **more):
    return engine.answer(TOKENS, salt=f"salt {engine._request_count}", max_tokens=6, **more).tokens


def train(engine):
    before = engine.answer(TOKENS, max_tokens=6)
    for _ in range(2):
        engine.workers(scale_first_norm, 0)
        assert engine.reset_local()
        answers = engine.generate([TOKENS] * 3, max_tokens=6)
        assert answers[0] == attrs.evolve(answers[0], local_tokens=0, external_tokens=0)
        assert {one.tokens for one in answers} == {fresh_tokens(engine)} != {before.tokens}
        assert hits(answers)[1:] == [COVERED] * 2
        assert engine.reset_local()
        before = engine.answer(TOKENS, max_tokens=6)
        assert before == attrs.evolve(answers[0], external_tokens=COVERED)
    assert engine.counters()["loads_failed"] == 0


def test_the_usual_reset_is_enough_after_a_direct_write(engines, backend, tmp_path):
    engines.end_started()
    engine = engines.process()
    engine.start(EngineSettings(backend=backend), tmp_path)
    engine.run(train)
    assert "input_layernorm.weight has changed" in engine.log()
    assert "vLLM's own prefix cache" in engine.log()
    with pytest.raises(EngineError, match="one connector for each process"):
        engine.run(start_another, tmp_path)


def start_another(engine, models):
    Engine(engine.settings, models)


def test_a_disk_gets_no_kv_of_written_weights_and_gives_them_none(engines, tmp_path):
    def start():
        engines.end_started()
        (engine := engines.process()).start(EngineSettings(options=options), tmp_path)
        return engine

    options = {"disk_path": str(tmp_path / "kv"), "disk_capacity_bytes": 1 << 28}
    cold = start().answer(TOKENS)
    engine = start()
    engine.workers(scale_first_norm, 0)  # vLLM alone needs no reset before its first request.
    assert engine.answer(TOKENS).external_tokens == 0
    engine.run(train)
    engine = start()
    assert engine.reset_local()
    assert engine.answer(TOKENS) == attrs.evolve(cold, external_tokens=COVERED)


def sleep_and_wake(engine):
    engine._engine.sleep(level=1, reset_connector=False)
    engine._engine.wake_up()


@pytest.mark.skipif(vllm_is_before(0, 34), reason="an earlier sleep always resets the connector")
def test_a_sleep_keeps_deferred_stores_in_an_engine_with_its_own_process(engines, tmp_path):
    engines.end_started()
    engine = engines.process()
    engine.start(EngineSettings(options={"lazy_offload": True}, in_process=False), tmp_path)
    cold = engine.answer(TOKENS)
    engine.run(sleep_and_wake)
    assert engine.answer(TOKENS) == attrs.evolve(cold, external_tokens=COVERED)


def new_files_while_a_request_waits(engine, folder):
    from vllm.lora.request import LoRARequest

    red, blue = (LoRARequest(str(one), one, str(folder / str(one))) for one in (1, 2))
    write_adapter(None, folder / "1", 1)
    write_adapter(None, folder / "2", 2)
    old = engine.answer(TOKENS, max_tokens=6, adapter=red)
    assert engine.reset_local()
    running = engine.submit(TOKENS[:9], max_tokens=20, adapter=blue)
    engine.step_until(lambda _: engine.token_count(running) > 1)
    waiting = engine.submit(TOKENS, max_tokens=6, adapter=red)
    engine.step_until(lambda _: engine.token_count(running) > 10)
    write_adapter(None, folder / "1", 3)
    _, answer = engine.finish(running, waiting)
    assert (answer.tokens, hits([answer])) == (fresh_tokens(engine, adapter=red), [0])
    assert answer.tokens != old.tokens
    assert engine.reset_local()
    assert engine.answer(TOKENS, max_tokens=6, adapter=red).external_tokens == COVERED


def a_late_loader_that_ignores_the_files(engine, folder):
    from unittest import mock

    from vllm.lora.request import LoRARequest
    from vllm.lora.worker_manager import LRUCacheWorkerLoRAManager as Manager

    plain, policy, answers = Manager._load_adapter, LoRARequest("own", 5, str(folder / "4")), []
    for seed in (4, 5):
        write_adapter(None, folder / str(seed), seed)
    for seed in (4, 5, 4):
        source = LoRARequest("own", 5, str(folder / str(seed)))
        with mock.patch.object(Manager, "_load_adapter", lambda one, _, s=source: plain(one, s)):
            engine._engine.remove_lora(5)
            assert engine.reset_local()
            first, *others = engine.generate([TOKENS] * 3, max_tokens=6, adapter=policy)
            assert hits(others) == [COVERED] * 2
            answers.append(first)
    assert hits(answers) == [0, 0, COVERED]
    assert answers[0].tokens == answers[2].tokens != answers[1].tokens


def scale_slot(worker, factor):
    layer = worker.get_model().model.layers[0].self_attn.o_proj
    layer.lora_b_stacked[0].data.mul_(factor)


def a_direct_write_into_the_slot(engine, folder):
    from vllm.lora.request import LoRARequest

    def ask():
        assert engine.reset_local()
        answer = engine.answer(TOKENS, max_tokens=6, adapter=policy)
        assert answer.tokens == fresh_tokens(engine, adapter=policy)
        return answer

    write_adapter(None, folder / "6", 6)
    policy = LoRARequest("written", 6, str(folder / "6"))
    engine.answer(TOKENS, max_tokens=1)
    old = ask()
    engine.workers(scale_slot, -4)
    new, again = ask(), ask()
    # vLLM copies the adapter into its slot again, and so undoes the write.
    engine._engine.remove_lora(6)
    assert hits([old, new, again, back := ask()]) == [0, 0, COVERED, COVERED]
    assert old.tokens == back.tokens != new.tokens
    assert engine.answer(TOKENS, max_tokens=1).external_tokens == COVERED


def behind_another(settings):
    """Each of the two connectors must find its own workers' reports."""
    other = attrs.evolve(settings, options={"key_namespace": "other"}).transfer_config()
    connectors = {"connectors": [other, settings.transfer_config()]}
    transfer = {"kv_connector": "MultiConnector", "kv_connector_module_path": None}
    return attrs.evolve(settings, transfer=transfer | {"kv_connector_extra_config": connectors})


@pytest.mark.parametrize("wrap", [lambda one: one, behind_another], ids=["alone", "two"])
def test_what_the_workers_have_loaded_decides(engines, tmp_path, wrap):
    engines.end_started()
    engine = engines.process()
    engine.start(wrap(EngineSettings(arguments=WITH_ADAPTERS)), tmp_path / "models")
    engine.run(new_files_while_a_request_waits, tmp_path)
    engine.run(a_late_loader_that_ignores_the_files, tmp_path)
    engine.run(a_direct_write_into_the_slot, tmp_path)
