# SPDX-License-Identifier: Apache-2.0
"""A client that drops old messages shares no prefix with its turn before."""

import random

import pytest
from request_logs import json_lines, replayed


def up_to(limit, down_to):
    def trim(messages):
        if sum(messages) > limit:
            while sum(messages) > down_to:
                messages = messages[2:]
        return messages

    return trim


TRIMMING = {
    "tokens": up_to(4000, 4000),
    "cut in a message": lambda messages: [4000] if sum(messages) > 4000 else messages,
    "messages": lambda messages: messages[-13:],
}
RESTARTING = {
    "none": lambda messages: messages,
    "half": up_to(4000, 2000),
    "summary": lambda messages: [300, messages[-1]] if sum(messages) > 4000 else messages,
}


def chats(trim, turns, *, edits=0.0, side_requests=False):
    """Returns a log, and the tokens that its prompts share with the turn before."""
    choose, rows, shared = random.Random(1), [], 0
    for chat in range(40):
        messages = []
        for turn in range(turns[chat % len(turns)]):
            if choose.random() < edits:
                messages = messages[:-2]
            whole = [*messages, choose.randrange(100, 400)]
            shared += sum(messages) // 64 * 64 * (trim(whole) == whole)
            messages = [*trim(whole), choose.randrange(100, 400)]
            row = {"timestamp": 100 * turn + chat, "session_id": chat}
            rows.append(row | {"input_length": sum(messages[:-1]), "output_length": messages[-1]})
            if side_requests and turn % 5 == 4:
                rows.append(row | {"input_length": 50, "output_length": 5})
    return json_lines(rows), shared


def hits(log):
    return sum(hit for _, hit in replayed(log))


@pytest.mark.parametrize("side_requests", [False, True])
@pytest.mark.parametrize("client", TRIMMING)
def test_common_trimming_is_named_and_adds_no_hits(read, client, side_requests):
    text, shared = chats(TRIMMING[client], [3, 6, 20], side_requests=side_requests)
    log = read(text)
    assert log.notes.may_be_misread
    assert "as if their client dropped old messages" in log.notes.warnings[0]
    assert 0.8 * shared < hits(log) < 1.2 * shared


def test_rare_trimming_is_counted_without_doubt(read):
    text, shared = chats(TRIMMING["tokens"], [22] + [7] * 39)
    log = read(text)
    assert "stop growing" in log.notes.warnings[0]
    assert not log.notes.may_be_misread
    assert hits(log) == pytest.approx(shared, rel=0.03)


@pytest.mark.parametrize(("client", "edits"), [*((one, 0) for one in RESTARTING), ("none", 0.08)])
def test_conversations_that_grow_on_raise_no_doubt(read, client, edits):
    text, shared = chats(RESTARTING[client], [3, 6, 20], edits=edits)
    log = read(text)
    assert not log.notes.may_be_misread
    assert hits(log) == pytest.approx(shared, rel=0.08)
