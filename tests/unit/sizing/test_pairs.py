# SPDX-License-Identifier: Apache-2.0
"""Lines of key=value pairs, as the loggers of Go and Rust write them, equal the same JSON."""

import json
import re

import pytest
from request_logs import REPLAYED, REPLAYED_PROMPTS, ROWS, hashed_rows, pairs, replayed

LINES = {
    "slog": 'time=2026-12-03T09:00:<t>.000+01:00 level=INFO msg="a \\"b\\" input_length=1" '
    "session_id=<s> usage.prompt_tokens=<i> usage.completion_tokens=<o> err=<nil>",
    "logrus": 'time="2026-12-03 09:00:<t>" level=info completion_tokens=<o> prompt_tokens=<i> '
    'path="/v1?input_tokens=1" empty= session_id="<s> \\x01"',
    "time of Go": 'ts="2026-12-03 09:00:<t>.5 +0100 CET m=+0.1" chat_id=<s> input_len=<i> '
    "output_len=<o>",
    "time without quotes": "time=2026-12-03 09:00:<t> chat_id=<s> input_len=<i> output_len=<o>",
    "log15": "t=2026-12-03T09:00:<t>+0000 lvl=info chat_id=<s> input_len=<i> output_len=<o>",
    "tracing": '2026-12-03T09:00:<t>.123456Z  INFO http{method=POST}:chat{session_id=Some("<s>")}: '
    "router::log: it's done prompt_tokens=Some(<i>) completion_tokens=<o> error=None",
    "env_logger": "[2026-12-03T09:00:<t>Z INFO  gw] (session=<s>, input_len=<i>,output_len=<o>)",
    "duration": "2026/12/03 09:00:<t> done session=<s> input_len=<i> output_len=<o> time=1.5ms",
    "time of day": "09:00:<t>.000 INF done session='<s> 1' input_len=<i> output_len=<o>",
    "json as a value": 'ts=<t> session=<s> usage={"prompt_tokens": <i>, "completion_tokens": <o>}',
    "json in quotes": 'ts=<t> session=<s> usage="{\\"input_len\\":<i>,\\"output_len\\":<o>}"',
    "in the message": 'ts=<t> level=info msg="done session=<s> input_len=<i> output_len=<o>"',
}
LINES["colours"] = re.sub(r"(\w+)=", "\x1b[3m\\1\x1b[0m\x1b[2m=\x1b[0m", LINES["tracing"])
LINES["collected"] = json.dumps({"stream": 1, "line": LINES["slog"]})


def filled(line):
    return "".join(
        line.replace("<t>", f"{time:02}")
        .replace("<s>", session)
        .replace("<i>", str(prompt))
        .replace("<o>", str(answer))
        + "\n"
        for time, session, prompt, answer in map(dict.values, ROWS[::-1])
    )


@pytest.mark.parametrize("logger", LINES)
def test_pairs_give_the_result_of_json(read, logger):
    log = read(filled(LINES[logger]))
    assert (replayed(log), log.span_s, log.notes.skipped) == (REPLAYED, 32, {})
    assert not log.notes.may_be_misread


@pytest.mark.parametrize("spell", [str, lambda ids: f'"{ids}"'.replace(",", ""), json.dumps])
def test_a_value_may_be_a_list_of_hashes(read, spell):
    rows = [row | {"hash_ids": spell(row["hash_ids"])} for row in hashed_rows()]
    assert replayed(read(pairs(rows))) == REPLAYED_PROMPTS


def test_the_flags_name_keys(read):
    text = filled("at=<t> user=<s> size=<i> answer=<o> box=a")
    names = {"time": "at", "session": "user", "input": "size", "output": "answer", "replica": "box"}
    log = read(text, fields=names)
    assert (replayed(log), log.replicas.count) == (REPLAYED, 1)


def test_a_request_may_lack_its_conversation(read):
    log = read(pairs() + "timestamp=99 input_length=500 output_length=1\n")
    assert replayed(log) == [*REPLAYED, (500, 0)]
    log = read(pairs() + 'timestamp=99 usage={"input_length": 500, "output_length": 1}\n')
    assert replayed(log) == [*REPLAYED, (500, 0)]
