# SPDX-License-Identifier: Apache-2.0
"""A program changes its model in many ways. The answers are those of vLLM alone."""

import functools

import model_changes as changes
import pytest
from engine import EngineSettings, full_blocks, prompt

pytestmark = pytest.mark.xslow

TOKENS, OTHER = prompt(205, seed=7100), prompt(205, seed=7101)
COVERED = full_blocks(205)
EXTENDED = {"worker_extension_cls": "model_changes.Extension"}
CODE = [
    changes.hook,
    changes.global_hook,
    changes.forward_of_layer,
    changes.forward_of_class,
    changes.function_of_torch,
]
CHANGES = [
    changes.norm_weight,
    changes.rotary_table,
    changes.epsilon,
    changes.attention_scale,
    changes.layer_order,
    *CODE,
]


def no_call(engine, change, is_on):
    change(engine._engine.model_executor.driver_worker.get_model(), is_on)


def function(engine, change, is_on):
    engine.workers(changes.in_worker, change, is_on)


def extension(engine, change, is_on):
    engine._engine.collective_rpc("change_model", args=(change.__name__, is_on))


def apply_model(engine, change, is_on):
    engine._engine.apply_model(functools.partial(change, is_on=is_on))


def ask(engine, tokens=TOKENS, *, resets=True):
    assert not resets or engine.reset_local()
    answer = engine.answer(tokens, max_tokens=6)
    return answer.tokens, answer.external_tokens


@pytest.fixture(scope="module")
def pair(engines):
    """An engine with a private pool, and one without umbp."""
    kinds = ("memory", None)
    return [engines.start(EngineSettings(backend=one, arguments=EXTENDED)) for one in kinds]


def compare(pair, program, *arguments):
    """Returns the tokens of each answer, and what umbp has restored for it."""
    ours, alone = (engine.run(program, *arguments) for engine in pair)
    tokens, restored = zip(*ours, strict=True)
    assert list(tokens) == [one for one, _ in alone]
    return tokens, restored


def change_and_undo(engine, way, change):
    answers = [ask(engine)]
    for is_on in (True, False):
        way(engine, change, is_on)
        answers.append(ask(engine))
    return [*answers, ask(engine)]


@pytest.mark.parametrize(
    ("way", "change"),
    [
        *((way, change) for way in (no_call, function) for change in CHANGES),
        *((way, changes.norm_width) for way in (no_call, function, extension, apply_model)),
        (apply_model, changes.hook),
    ],
    ids=lambda one: one.__name__,
)
def test_the_usual_reset_is_enough(pair, way, change):
    tokens, restored = compare(pair, change_and_undo, way, change)
    assert tokens[0] == tokens[2] != tokens[1]
    assert restored[1:] == (0, 0, COVERED)


def change_a_variable(engine, change):
    no_call(engine, change, True)
    answers = [ask(engine)]
    for strength in (-5.0, 5.0):
        changes.set_strength(None, strength)
        answers.append(ask(engine))
    no_call(engine, change, False)
    return answers


@pytest.mark.parametrize("change", CODE, ids=lambda one: one.__name__)
def test_each_reset_counts_while_the_model_has_foreign_code(pair, change):
    tokens, _ = compare(pair, change_a_variable, change)
    assert tokens[0] != tokens[1]


def undo_before_the_reset(engine, change, tokens):
    ask(engine)
    function(engine, change, True)
    changed = ask(engine, tokens, resets=False)
    function(engine, change, False)
    return changed, ask(engine, tokens)


@pytest.mark.parametrize("at", range(3))
def test_a_change_counts_although_it_is_undone_before_the_reset(pair, at):
    change = (changes.norm_weight, changes.rotary_table, changes.hook)[at]
    tokens, _ = compare(pair, undo_before_the_reset, change, prompt(205, seed=7110 + at))
    assert tokens[0] != tokens[1]


def local_hit_beside_a_hook(engine):
    ask(engine)
    function(engine, changes.hook, True)
    answers = [engine.answer(TOKENS, max_tokens=6) for _ in range(2)]
    function(engine, changes.hook, False)
    return [(one.tokens, one.local_tokens) for one in answers]


def test_without_a_reset_a_private_pool_leaves_vllms_cache_alone(pair):
    assert compare(pair, local_hit_beside_a_hook)[1] == (COVERED, COVERED)


def only_look(engine):
    answers = [ask(engine)]
    for call in (changes.report_status, changes.read_all_weights):
        engine.workers(call)
        answers += [ask(engine, OTHER, resets=False), ask(engine)]
    return answers


def test_calls_that_declare_no_change_cost_no_hit(pair):
    assert compare(pair, only_look)[1][2:] == (COVERED,) * 3


def answers_under(engine, change):
    function(engine, change, True)
    answers = [ask(engine, one)[0] for one in (TOKENS, OTHER)]
    function(engine, change, False)
    return answers


@pytest.fixture
def start(engines, tmp_path):
    """Ends the last engine, and starts another on the same disk."""
    options = {"disk_path": str(tmp_path / "kv"), "disk_capacity_bytes": 1 << 28}
    started = []

    def start_engine():
        if started:
            started.pop().close()
        started.append(engines.start(EngineSettings(options=options, arguments=EXTENDED)))
        return started[0]

    yield start_engine
    started.pop().close()


def test_a_disk_neither_serves_a_changed_model_nor_gets_its_kv(pair, start):
    alone = pair[1]
    first, other = (alone.run(ask, one)[0] for one in (TOKENS, OTHER))
    start().run(ask)
    for way, change in ((extension, changes.norm_width), (no_call, changes.hook)):
        engine = start()
        engine.run(way, change, True)  # vLLM alone needs no reset before its first request.
        assert engine.run(ask, resets=False) == (alone.run(answers_under, change)[0], 0)
    engine = start()
    engine.workers(changes.read_all_weights)
    assert engine.run(ask, resets=False) == (first, COVERED)
    engine.run(function, changes.rotary_table, True)  # Nor does it for a new prompt.
    assert engine.run(ask, OTHER, resets=False)[0] != other
    for change in (changes.norm_weight, changes.norm_width, changes.function_of_torch):
        engine = start()
        assert engine.run(ask, resets=False) == (first, COVERED)
        engine.run(no_call, change, True)
        assert engine.run(ask, OTHER, resets=False)[0] != other
    engine = start()
    assert [engine.run(ask, one) for one in (TOKENS, OTHER)] == [(first, COVERED), (other, 0)]
