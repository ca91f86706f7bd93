# SPDX-License-Identifier: Apache-2.0
"""Disaggregated prefill with umbp beside vLLM's ``MoRIIOConnector``, in both of its modes."""

import pytest
from engine import full_blocks, prompt
from moriio_pair import Pair, held
from network import require_hosts

from lab.releases import vllm_is_before

pytestmark = [
    pytest.mark.mori,
    pytest.mark.privileged,
    pytest.mark.skipif(vllm_is_before(0, 36), reason="MoRIIOConnector refuses a CPU's KV cache"),
]

DOCUMENT = prompt(205, seed=1)
RESTORED = full_blocks(len(DOCUMENT))


@pytest.fixture(scope="module", params=["write", pytest.param("read", marks=pytest.mark.slow)])
def started(request, needs_mori, tmp_path_factory):
    require_hosts()
    pair = Pair(tmp_path_factory.mktemp("moriio"), reads=request.param == "read")
    yield pair
    pair.close()


@pytest.fixture
def pair(started):
    """The prefill engine has the document only in umbp. A test must leave nothing behind."""
    started.prefill.answer(DOCUMENT)
    forget(started)
    yield started
    started.prefill.set_faults()
    started.settle()
    for engine in (started.prefill, started.decode):
        engine.answer([5])  # vLLM remembers the latest request.
        blocks, requests = engine.run(held)
        assert (blocks, requests <= 1) == (0, True), requests


def forget(pair):
    assert pair.prefill.reset_local()
    assert pair.decode.reset_all()


def right_tokens(pair, tokens):
    """Returns the answer of the decode engine alone, and leaves no KV of it there."""
    right = pair.decode.answer(tokens).tokens
    assert pair.decode.reset_all()
    return right


def check_question(pair, length, seed):
    tokens = DOCUMENT + prompt(length, seed)
    right = right_tokens(pair, tokens)
    prefill, decode = pair.answer(tokens)
    assert prefill.external_tokens == RESTORED
    assert decode.external_tokens >= len(tokens) - 1
    assert decode.tokens == right
    forget(pair)


@pytest.mark.parametrize("length", [10, 150], ids=["one chunk", "three chunks"])
def test_the_decode_engine_gets_the_kv_that_umbp_has_restored(pair, length):
    for seed in range(3):
        check_question(pair, length, length + seed)


def test_umbp_keeps_what_the_decode_engine_has_received(pair):
    tokens = DOCUMENT + prompt(30, seed=2)
    _, first = pair.answer(tokens)
    assert pair.decode.reset_local()
    again = pair.decode.answer(tokens)
    assert (again.external_tokens, again.tokens) == (full_blocks(len(tokens)), first.tokens)


def test_a_failed_restore_is_computed_and_sent(pair):
    tokens = DOCUMENT + prompt(10, seed=3)
    right = right_tokens(pair, tokens)
    pair.prefill.set_faults(failing_loads=1)
    assert pair.answer(tokens)[1].tokens == right
    assert pair.prefill.faults()[0]["loads"] == 1
    assert pair.prefill.reset_all()


@pytest.mark.parametrize("steps", [0, 20], ids=["a short load", "a long load"])
def test_an_abort_during_a_restore_harms_neither_engine(pair, steps):
    pair.prefill.set_faults(hold_loads=True)
    leaving = pair.send_to_prefill(DOCUMENT + prompt(10, seed=4), pair.name())
    pair.prefill.step(3)
    assert pair.prefill.state(leaving) == "WAITING_FOR_REMOTE_KVS"
    pair.prefill.abort(leaving)
    pair.prefill.step(steps)
    assert pair.prefill.state(leaving) != "GONE"
    pair.prefill.change_faults(hold_loads=False)
    pair.settle()
    forget(pair)
    check_question(pair, 10, 5 + steps)


@pytest.mark.parametrize("steps", range(4))
def test_a_client_may_leave_before_its_prefill_ends(pair, steps):
    tokens, name = DOCUMENT + prompt(150, seed=30 + steps), pair.name()
    leaving = pair.send_to_prefill(tokens, name)
    waiting = None if pair.reads else pair.send_to_decode(tokens, name)
    for _ in range(steps):
        pair.prefill.step()
        pair.decode.step()
    pair.prefill.abort(leaving)
    if waiting:
        pair.decode.abort(waiting)
    pair.settle()
    forget(pair)
    check_question(pair, 10, 40 + steps)
