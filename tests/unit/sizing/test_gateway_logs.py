# SPDX-License-Identifier: Apache-2.0
"""Logs of gateways and agents: JSON in texts, lists, repeated ids and side requests."""

import csv
import io
import json

import pytest
from request_logs import REPLAYED, REPLAYED_PROMPTS, ROWS, hashed_rows, json_lines, replayed

from umbp import sizing
from umbp.errors import ConfigError

LENGTHS = ("input_length", "output_length")


def quoted_table(rows):
    text = io.StringIO()
    csv.writer(text).writerows([rows[0], *(row.values() for row in rows)])
    return text.getvalue()


def without(row, *names):
    return {name: value for name, value in row.items() if name not in names}


def moved(rows, field, names, encode):
    return [without(row, *names) | {field: encode({n: row[n] for n in names})} for row in rows]


@pytest.mark.parametrize("write", [json_lines, quoted_table])
@pytest.mark.parametrize(
    "encode",
    [
        json.dumps,
        repr,
        lambda value: json.dumps({"inner": value}, indent=1),
        lambda value: json.dumps(json.dumps(value)),
        lambda value: json.dumps({"inner": json.dumps(value)}),
    ],
)
def test_json_in_a_text_is_read(read, write, encode):
    lengths = moved(ROWS, "usage", LENGTHS, encode)
    for rows, expected in (
        (moved(hashed_rows(), "metadata", ["hash_ids"], encode), REPLAYED_PROMPTS),
        (lengths, REPLAYED),
        (moved(lengths, "conversation", ["session_id"], encode), REPLAYED),
        (moved(ROWS, "message", LENGTHS, encode), REPLAYED),
    ):
        log = read(write(rows))
        assert (replayed(log), log.notes.skipped) == (expected, {})


def test_a_table_may_have_whole_requests_in_one_column(read):
    assert replayed(read(quoted_table(moved(ROWS, "payload", ROWS[0], json.dumps)))) == REPLAYED


def test_json_that_a_model_wrote_changes_nothing(read):
    said = {"status": "error", "session_id": "x", "input_length": 5}
    texts = {"response": json.dumps(said), "prompt": json.dumps(said | {"hash_ids": [1]})}
    log = read(json_lines(row | texts for row in ROWS))
    assert (replayed(log), log.notes.lines()) == (REPLAYED, [])


def test_a_text_that_was_cut_off_is_named(read):
    rows = moved(hashed_rows(), "metadata", ["hash_ids"], lambda value: json.dumps(value)[:20])
    assert "'metadata' has JSON that is unfinished" in read(quoted_table(rows)).notes.lines()[0]


def test_a_request_that_lost_its_hashes_is_named(read):
    log = read(json_lines([ROWS[0], *hashed_rows()[1:]]))
    assert log.notes.lines()[0].startswith("1 of 9 requests (from line 1) have no hashes")


def test_a_session_id_may_itself_be_json(read):
    rows = [row | {"session_id": json.dumps({"who": row["session_id"]})} for row in ROWS]
    assert replayed(read(json_lines(rows))) == REPLAYED


SESSIONS = [
    {
        "session_id": row["session_id"],
        "usage": {"input_length": 4920, "output_length": 300},
        "turns": [without(one, "session_id") for one in ROWS[at::3]],
    }
    for at, row in enumerate(ROWS[:3])
]
LISTED = {
    "page": json.dumps({"data": ROWS, "total": 9}, indent=1),
    "pages": json_lines([{"id": 1, "data": ROWS[:4]}, {"id": 2, "data": ROWS[4:]}]),
    "search": json.dumps({"hits": {"hits": [{"_source": row} for row in ROWS]}}),
    "texts": json.dumps({"result": [{"values": [["17", json.dumps(row)] for row in ROWS]}]}),
    "list as text": json.dumps({"message": json.dumps({"data": ROWS})}),
    "sessions with totals": json.dumps({"sessions": SESSIONS}),
    "details": json_lines(row | {"iterations": [{"input_length": 7}]} for row in ROWS),
}


@pytest.mark.parametrize("kind", LISTED)
def test_requests_in_a_list_are_read(read, kind):
    log = read(LISTED[kind])
    assert (replayed(log), log.notes.skipped) == (REPLAYED, {})


def test_requests_without_a_time_are_not_details_of_their_totals(read):
    sessions = [
        session | {"turns": [without(turn, "timestamp") for turn in session["turns"]]}
        for session in SESSIONS
    ]
    assert sorted(replayed(read(json_lines(sessions)))) == sorted(REPLAYED)


def test_a_page_that_was_cut_off_keeps_its_whole_requests(read):
    log = read(LISTED["page"].rpartition('"input_length"')[0])
    assert replayed(log) == REPLAYED[:-1]
    assert log.notes.lines() == ["skipped 1 line (line 1): the JSON is unfinished or damaged"]


def test_unknown_names_in_a_list_are_shown_and_can_be_chosen(read):
    text = LISTED["page"].replace("input_length", "size")
    with pytest.raises(ConfigError, match="its fields are timestamp, session_id, size"):
        read(text)
    assert replayed(read(text, fields={"input": "size"})) == REPLAYED


def test_traces_with_local_hashes_share_nothing_with_each_other(read):
    def traces(scope):
        requests = [
            {"t": at, "in": length, "out": answer, "hash_ids": list(range(length // 64))}
            for at, _, length, answer in map(dict.values, ROWS)
        ]
        return json_lines({"hash_id_scope": scope, "requests": requests[n::3]} for n in range(3))

    assert replayed(read(traces("local"))) == REPLAYED_PROMPTS
    assert replayed(read(traces("global")))[1] == (1000, 960)


@pytest.mark.parametrize("name", ["requestId", "id", "message.id"])
def test_the_parts_of_an_answer_are_one_request(read, name):
    rows = [row | {name: at} for at, row in enumerate(ROWS)]
    log = read(json_lines([row | {"output_length": 1} for row in rows] + rows))
    assert replayed(log) == REPLAYED
    assert log.notes.lines()[0].startswith("skipped 9 lines (from line 10): the request id")


def test_lines_that_repeat_without_a_known_id_are_named(read):
    log = read(json_lines(2 * [row | {"call": at} for at, row in enumerate(ROWS)]))
    assert log.notes.lines()[0].startswith("9 of 15 later turns are as long as the turn before")


def test_different_requests_with_one_id_all_count(read):
    log = read(json_lines(row | {"request_id": "a"} for row in ROWS))
    assert replayed(log) == REPLAYED
    assert "request ids such as 'a' repeat" in log.notes.lines()[0]
    assert len(read(json_lines([ROWS[0] | {"user": {"id": 1}}] * 2)).requests) == 2


@pytest.mark.parametrize(
    ("lengths", "shared", "line"),
    [
        ([200, 3, 210, 3, 220], [0, 0, 200, 0, 210], 2),
        ([200, 9, 3, 500], [0, 0, 0, 200], 3),
        ([200, 50, 3, 60, 210], [0, 0, 0, 50, 200], 3),  # A subagent with a side request.
        ([200, 50, 120, 190, 210], [0, 0, 50, 120, 190], None),  # A summary replaces the history.
    ],
)
def test_a_conversation_goes_on_after_side_requests(read, lengths, shared, line):
    rows = [ROWS[0] | {"input_length": 64 * blocks, "output_length": 1} for blocks in lengths]
    log = read(json_lines(rows))
    assert sizing.gpu_hits(log, 1 << 30) == shared
    notes = [note for note in log.notes.lines() if "side requests" in note]
    assert [f"from line {line})" in note for note in notes] == [True] * bool(line)


@pytest.mark.parametrize("write", [json_lines, quoted_table])
def test_what_litellm_answers_from_its_own_cache_is_no_request(read, write):
    rows = [{"startTime": row["timestamp"], **without(row, "timestamp")} for row in ROWS]
    hits = [row | {"cache_hit": True} for row in rows[:2]]
    log = read(write([row | {"cache_hit": None} for row in rows] + hits))
    assert (replayed(log), log.notes.skipped.total()) == (REPLAYED, 2)
    assert replayed(read(write([row | {"cache_hit": True} for row in ROWS]))) == REPLAYED


def test_openrouter_names_its_models(read):
    rows = [row | {"model_permaslug": f"model-{at % 3}"} for at, row in enumerate(ROWS)]
    assert "the log has 3 models" in read(quoted_table(rows)).notes.misreadings[0]


def with_cached(shares, *, is_included, **others):
    cached = [int(row["input_length"] * shares[at // 3]) for at, row in enumerate(ROWS)]
    return json_lines(
        without(row, "input_length")
        | {"input_tokens": row["input_length"] - count * (not is_included), **others}
        | {"cache_read_input_tokens": count // 2, "cache_creation_input_tokens": -(-count // 2)}
        for row, count in zip(ROWS, cached, strict=True)
    )


@pytest.mark.parametrize(
    "text",
    [
        with_cached((0, 0.6, 0.7), is_included=True),
        with_cached((1, 1, 1), is_included=True),
        with_cached((0, 0.2, 0.2), is_included=True, total_tokens=1),
        with_cached((0, 0.6, 0.7), is_included=False),
        with_cached((0, 0.6, 0.7), is_included=False, total_tokens=1),
        with_cached((0.2, 0.2, 0.1), is_included=False),
    ],
    ids=range(6),
)
def test_cached_tokens_with_anthropics_names_count_once(read, text):
    log = read(text)
    assert (replayed(log), log.notes.misreadings) == (REPLAYED, [])


@pytest.mark.parametrize("share", [0.2, 0.9])
def test_langfuse_counts_cached_tokens_apart(read, share):
    def usage(length, answer):
        cached = int(length * share)
        return {"input": length - cached, "input_cached_tokens": cached, "output": answer}

    rows = [
        {"start_time": at, "session_id": name, "usage_details": json.dumps(usage(length, answer))}
        for at, name, length, answer in map(dict.values, ROWS)
    ]
    assert replayed(read(quoted_table(rows))) == REPLAYED


def test_a_request_may_quote_the_arguments_of_vllm(read):
    quoted = {"prompt": "non-default args: {'max_log_len': 100}"}
    assert replayed(read(json_lines(row | quoted for row in ROWS))) == REPLAYED


def of_codex(repeats):
    events = []
    for first in range(3):
        events.append({"type": "session_meta", "payload": {"id": first}})
        total = {"input_tokens": 0, "output_tokens": 0}
        for at, _, length, answer in map(dict.values, ROWS[first::3]):
            last = {"input_tokens": length, "output_tokens": answer}
            total = {name: total[name] + last[name] for name in last}
            info = {"total_token_usage": total, "last_token_usage": last}
            for later, one in enumerate([None, *[info] * repeats], -1):
                events.append(
                    {"timestamp": at + later, "type": "event_msg", "payload": {"info": one}}
                )
    return json_lines(events)


@pytest.mark.parametrize("repeats", [1, 3])
def test_codex_has_a_request_wherever_its_sums_grow(read, repeats):
    log = read(of_codex(repeats), fields={"session": "payload.id"})
    assert (replayed(log), log.notes.misreadings) == (REPLAYED, [])
    assert not any("request ids" in warning for warning in log.notes.warnings)


def test_a_running_sum_is_a_doubtful_length(read):
    fields = {"session": "payload.id", "input": "payload.info.total_token_usage.input_tokens"}
    assert "seems to sum up" in read(of_codex(1), fields=fields).notes.misreadings[0]


@pytest.mark.parametrize("write", [json_lines, quoted_table])
def test_a_refusal_lists_the_fields_with_whole_numbers_first(read, write):
    texts = {f"prompt_token_{at}": "a" for at in range(60)}
    rows = [texts | {"the_size_of_what_was_asked": 1200}] * 2
    wider = json_lines([{f"colour_{at}": "red" for at in range(99)}]) * (write is json_lines)
    with pytest.raises(ConfigError, match="its fields are the_size_of_what_was_asked, "):
        read(write(rows) + wider)
