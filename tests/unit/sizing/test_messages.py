# SPDX-License-Identifier: Apache-2.0
"""The messages of requests show what they share, unless the log has changed them."""

import csv
import io
import json
import random

import pytest
from request_logs import REPLAYED, ROWS, json_lines, replayed


def text(seed, tokens):
    return random.Random(str(seed)).randbytes(2 * tokens).hex()


def said(at):
    """The messages of ``ROWS[at]``. The first has fewer characters for a token than the others."""
    messages = [{"role": "user", "content": text(at % 3, 500)}]
    for turn in range(at // 3):
        messages.append({"role": "assistant", "content": text((at % 3, turn), 100)})
        messages.append({"role": "user", "content": text((turn, at % 3, 0), 540)})
    return messages


def rows(fields, session=lambda at: None):
    return [row | {"session_id": session(at)} | fields(said(at)) for at, row in enumerate(ROWS)]


def as_csv(found):
    table = io.StringIO()
    csv.writer(table).writerows([found[0], *(row.values() for row in found)])
    return table.getvalue()


def with_cache_mark(messages):
    *earlier, last = messages
    part = {"type": "text", "text": last["content"], "cache_control": {"type": "ephemeral"}}
    return {"messages": [*earlier, {"content": [part], "role": "user"}]}


LOGS = {
    "plain": json_lines(rows(lambda one: {"messages": one})),
    "invented sessions": json_lines(rows(lambda one: {"messages": one}, session=str)),
    "spend logs": as_csv(
        rows(lambda one: {"messages": "{}", "request": json.dumps({"messages": one})}, session=str)
    ),
    "a cell": as_csv(rows(lambda one: {"messages": json.dumps(one)})),
    "beside the output": json_lines(
        rows(lambda one: {"meta": {"output": {"messages": one[:1]}, "input": {"messages": one}}})
    ),
    "gen_ai": json_lines(rows(lambda one: {"gen_ai.input.messages": json.dumps(one)})),
    "a mark that moves": json_lines(rows(with_cache_mark)),
}


@pytest.mark.parametrize("kind", LOGS)
def test_messages_give_the_result_of_session_ids(read, kind):
    log = read(LOGS[kind])
    assert (replayed(log), log.notes.lines()) == (REPLAYED, [])


def test_a_flag_names_the_messages_or_replaces_them(read):
    named = json_lines(rows(lambda one: {"input": one}))
    assert replayed(read(named, fields={"messages": "input"})) == REPLAYED
    log = read(LOGS["invented sessions"], fields={"session": "session_id"})
    assert not any(shared for _, shared in replayed(log))


def image(name):
    return {"type": "image_url", "image_url": {"url": "data:" + name * 100_000}}


DOCUMENT = text("document", 4000)


@pytest.mark.parametrize(
    ("request_of", "shared"),
    [
        (lambda who: {"messages": [{"content": DOCUMENT + text(who, 1000)}]}, 4000),
        (lambda who: {"system": DOCUMENT, "messages": [{"content": text(who, 1000)}]}, 4000),
        (lambda who: {"messages": [{"content": [DOCUMENT, image(who)]}]}, 4000),
        (lambda who: {"messages": [{"content": [image(who), DOCUMENT]}]}, 0),
        (lambda who: {"messages": [{"content": who + DOCUMENT}]}, 0),
        (lambda who: {"tools": [{"name": who}], "messages": [{"content": DOCUMENT}]}, 0),
        (lambda who: {"cache_salt": who, "messages": [{"content": DOCUMENT}]}, 0),
        (lambda who: {"model": who, "messages": [{"content": DOCUMENT}]}, 0),
    ],
)
def test_two_clients_share_what_comes_before_their_first_difference(read, request_of, shared):
    log = read(json_lines({"prompt_tokens": 5000, **request_of(who)} for who in "ab"))
    assert shared - 200 < replayed(log)[1][1] <= shared


@pytest.mark.parametrize(
    "change",
    [
        lambda _: [{"role": "user", "content": "redacted-by-litellm"}],
        lambda messages: [{"content": text(messages, 400 - 50 * len(messages))}],
    ],
    ids=["redacted", "only the last"],
)
def test_messages_that_do_not_fit_the_lengths_are_not_used(read, change):
    log = read(json_lines(rows(lambda one: {"messages": change(one)}, lambda at: at % 3)))
    assert (replayed(log), log.notes.misreadings) == (REPLAYED, [])
    assert read(json_lines(rows(lambda one: {"messages": change(one)}))).notes.may_be_misread


def test_messages_that_were_cut_are_doubtful(read):
    cut = rows(lambda found: {"messages": [{"content": one["content"][:99]} for one in found]})
    assert "fewer characters" in read(json_lines(cut)).notes.misreadings[0]
