# SPDX-License-Identifier: Apache-2.0
"""A gateway's log has the requests of several models, and a pool serves one engine."""

import json

import pytest
from request_logs import REPLAYED, ROWS, json_lines, replayed, table, vllm_log

from umbp.cli.main import main
from umbp.errors import ConfigError

OTHERS = [row | {"session_id": f"other-{row['session_id']}"} for row in ROWS[:6]]


def mixed(named=lambda name: {"model": name}):
    return [row | named("big") for row in OTHERS] + [row | named("Qwen/8B") for row in ROWS]


LOGS = {
    "json": json_lines(mixed()),
    "table": table(mixed(lambda name: {"Model Name": name})),
    "nested": json_lines(mixed(lambda name: {"ai": {"meta": {"request_model": name}}})),
    "dotted": json_lines(mixed(lambda name: {"gen_ai.request.model": name})),
    "text": json_lines(mixed(lambda name: {"request": json.dumps({"model": name})})),
    "two fields": json_lines(mixed(lambda name: {"model_id": "7", "model": name})),
    "outer": json_lines([{"model": "big", "turns": OTHERS}, {"model": "Qwen/8B", "turns": ROWS}]),
}


@pytest.mark.parametrize("kind", LOGS)
def test_several_models_are_named_and_one_can_be_chosen(read, kind):
    whole = read(LOGS[kind])
    assert (len(whole.requests), whole.notes.may_be_misread) == (15, True)
    assert "2 models, 'Qwen/8B' (9), 'big' (6)" in whole.notes.warnings[0]
    assert "--only-model" in whole.notes.warnings[0]
    one = read(LOGS[kind], only_model="qwen/8b")
    assert (replayed(one), one.notes.warnings) == (REPLAYED, [])
    assert one.notes.skipped == {"the request is for another model": 6}


def test_an_engine_may_serve_several_names(read):
    log = read(LOGS["json"], only_model="big, Qwen/8B")
    assert (len(log.requests), log.notes.lines()) == (15, [])


@pytest.mark.parametrize(
    "extra",
    [
        lambda at: {"model": ("qwen", "Qwen ", "-", None)[at % 4]},
        lambda at: {"device": {"model": f"phone {at}"}},
        lambda at: {"model": "qwen", "fallback": {"model": f"other {at}"}},
    ],
)
def test_one_model_gets_no_warning(read, extra):
    log = read(json_lines(row | extra(at) for at, row in enumerate(ROWS)))
    assert (replayed(log), log.notes.lines()) == (REPLAYED, [])


def test_a_request_without_a_model_is_not_counted_for_one(read):
    log = read(json_lines(OTHERS + mixed()[6:]), only_model="Qwen/8B")
    assert (replayed(log), log.notes.skipped) == (REPLAYED, {"the request names no model": 6})


def test_a_prompt_holds_the_turns_that_went_to_another_model(read):
    turn = {"session_id": "s", "input_length": 500, "output_length": 100}
    rows = [turn | {"timestamp": at, "model": name} for at, name in enumerate("aba")]
    log = read(json_lines(rows), only_model="a", new_tokens_only=True)
    assert [one.prompt_tokens for one in log.requests] == [500, 1700]


@pytest.mark.parametrize(
    ("text", "message"),
    [
        (LOGS["json"], r"no request for --only-model 'small'; it has 'Qwen/8B' \(9\), 'big'"),
        (json_lines(), "names no model .* omit --only-model"),
        (vllm_log(), "names no model .* omit --only-model"),
    ],
    ids=["unknown", "no field", "vllm"],
)
def test_a_model_that_the_log_lacks_is_refused(read, text, message):
    with pytest.raises(ConfigError, match=message):
        read(text, only_model="big,small")


def test_the_command_doubts_its_result_until_it_has_the_flag(tmp_path, capsys):
    (tmp_path / "log").write_text(LOGS["json"], encoding="utf-8")
    command = ["size", str(tmp_path / "log"), "--gpu-tokens=0", "--bytes-per-token=1024", "--json"]
    for flags, expected in (([], (15, True)), (["--only-model", "big"], (6, False))):
        assert main([*command, *flags]) == 0
        result = json.loads(capsys.readouterr().out)
        assert (result["requests"], result["doubtful"]) == expected
