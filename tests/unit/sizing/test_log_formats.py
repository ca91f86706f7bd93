# SPDX-License-Identifier: Apache-2.0
"""An ordinary log gives the result of the clean one, and an unclear one a line with the cause."""

import bz2
import gzip
import io
import json
import lzma
import sys
import zipfile
from datetime import datetime, timedelta, timezone
from pathlib import Path

import pytest
from request_logs import (
    REPLAYED,
    REPLAYED_PROMPTS,
    ROWS,
    hashed_rows,
    in_containerd,
    in_docker,
    json_lines,
    pairs,
    replayed,
    table,
    vllm_log,
)

from umbp import sizing
from umbp.errors import ConfigError
from umbp.sizing import lines, reader
from umbp.sizing.log import LogEntry
from umbp.sizing.messages import add_pieces

if sys.version_info >= (3, 14):
    from compression import zstd
else:
    from backports import zstd

FORMATS = {
    "json": (json_lines(), REPLAYED),
    "csv": (table(), REPLAYED),
    "hashes": (json_lines(hashed_rows()), REPLAYED_PROMPTS),
    "hashes in a table": (table(hashed_rows(), "\t"), REPLAYED_PROMPTS),
    "pairs": (pairs(), REPLAYED),
    "vllm": (vllm_log(), REPLAYED_PROMPTS),
}


@pytest.fixture
def read(tmp_path):
    def read(content, **how):
        path = tmp_path / "log"
        path.write_bytes(content.encode() if isinstance(content, str) else content)
        return sizing.read_log(path, **how)

    return read


def zipped(text, names=("log",)):
    data = io.BytesIO()
    with zipfile.ZipFile(data, "w") as archive:
        for name in names:
            archive.writestr(name, text)
    return data.getvalue()


def changed(name, change):
    return [row | {name: change(row[name])} for row in ROWS]


def at_times(spell, start=datetime(2026, 1, 31, 9, tzinfo=timezone.utc), hours=1):
    """The rows in disorder, with times that pass the end of a month."""
    rows = changed("timestamp", lambda at: spell(start + timedelta(hours=at * hours)))
    return json_lines(rows[4:] + rows[:4])


SAVED = {
    "byte order mark": lambda text: text.encode("utf-8-sig"),
    "utf-16": lambda text: text.encode("utf-16"),
    "latin-1": lambda text: text.encode("latin-1"),
    "crlf": lambda text: text.replace("\n", "\r\n").encode(),
    "cr": lambda text: text.replace("\n", "\r").encode(),
    "empty lines": lambda text: ("\n" + text.replace("\n", " \n\n")).encode(),
    "truncated by rotation": lambda text: bytes(4096) + text.encode(),
    "gzip": lambda text: gzip.compress(text.encode()),
    "bzip2": lambda text: bz2.compress(text.encode()),
    "xz": lambda text: lzma.compress(text.encode()),
    "zstd": lambda text: zstd.compress(text.encode()),
    "docker": lambda text: in_docker(text).encode(),
    "containerd": lambda text: in_containerd(text).encode(),
}


@pytest.mark.slow
@pytest.mark.parametrize("way", SAVED)
def test_it_does_not_matter_how_a_log_was_saved(read, monkeypatch, way):
    for text, expected in FORMATS.values():
        data = SAVED[way](text)
        monkeypatch.setattr(sys, "stdin", io.TextIOWrapper(io.BytesIO(data)))
        for log in (read(data), sizing.read_log(Path("-"))):
            assert (replayed(log), log.notes.lines()) == (expected, [])


ORDINARY = {
    "floats": json_lines(changed("input_length", float)),
    "numbers as text": json_lines({key: str(value) for key, value in row.items()} for row in ROWS),
    "thousands": table(changed("input_length", '"{:,}"'.format)),
    "german thousands": table(changed("input_length", "{:,}".format), ";").replace(",", "."),
    "decimal comma": table(changed("timestamp", lambda at: f"{at / 8:g}"), ";").replace(".", ","),
    "last comma": json_lines().replace("}", ",}"),
    "array": json.dumps(ROWS),
    "indented array": json.dumps(ROWS, indent=2),
    "jq": "\n".join(json.dumps(row, indent=2) for row in ROWS),
    "compose": json_lines().replace('{"', 'gateway-1  | INFO {"'),
    "journal": json_lines({"MESSAGE": json.dumps(row)} for row in ROWS),
    "newest first": json_lines(changed("timestamp", lambda at: at // 20)[::-1]),
    "joined tables": table(ROWS[:4]) + table([dict(reversed(row.items())) for row in ROWS[4:]]),
    "cell of two lines": table([row | {"prompt": '"a,\n""b"""'} for row in ROWS]),
    "comma in a name": table(delimiter=";").replace("input_length", "Input length (tokens, all)"),
    "psql": table(delimiter=" | "),
    "spaces": table(delimiter=" "),
    "one day": at_times("{:%m/%d/%Y %H:%M}".format, datetime(2026, 1, 2), hours=0.5),
    "day first, with points": at_times("{:%d.%m.%Y %H:%M}".format, datetime(2026, 1, 2)),
    "capitals": table().replace("input_length", "Input Length (tokens)"),
    "openai": json_lines(
        {
            "created": at,
            "conversation_id": name,
            "usage": {"prompt_tokens": n, "completion_tokens": m},
        }
        for at, name, n, m in map(dict.values, ROWS)
    ),
    "anthropic": json_lines(
        {
            "ts": at,
            "sessionId": name,
            "input_tokens": 3,
            "cache_read_input_tokens": n - 3,
            "output_tokens": m,
        }
        for at, name, n, m in map(dict.values, ROWS)
    ),
    "zones": at_times(
        lambda at: at.astimezone(timezone(timedelta(hours=12 - at.hour))).isoformat()
    ),
    "seconds and milliseconds": at_times(lambda at: at.timestamp() * 1000 ** (at.hour < 12)),
    "date and time": at_times("{:%d.%m.%Y@%H:%M}".format)
    .replace("timestamp", "date")
    .replace("@", '", "time": "'),
    **{
        spelling: at_times(f"{{:{spelling}}}".format)
        for spelling in (
            "%Y-%m-%dT%H:%M:%S.%f123Z",
            "%Y-%m-%d %H:%M:%S,123",
            "%m/%d/%Y %I:%M %p",
            "%d/%m/%Y %H:%M",
            "%d %B %Y %H:%M",
            "%a, %d %b %Y %H:%M:%S GMT",
            "%d/%b/%Y:%H:%M:%S %z",
            "%b %d %H:%M:%S",
            "%d.%m.%y %H:%M",
            "%d/%m/%y %H:%M",
            "%b %d, %Y @ %H:%M:%S.000",
        )
    },
}


@pytest.mark.parametrize("kind", ORDINARY)
def test_an_ordinary_log_gives_the_result_of_the_clean_one(read, kind):
    log = read(ORDINARY[kind])
    assert (replayed(log), log.notes.skipped) == (REPLAYED, {})


@pytest.mark.parametrize(
    ("kind", "line", "reason"),
    [
        ("json", json.dumps(ROWS[0] | {"input_length": None}), "as if the request failed"),
        ("json", json.dumps(ROWS[0] | {"input_length": 0}), "has no tokens"),
        ("json", json.dumps(ROWS[0] | {"input_length": 1.5}), "not a number of tokens"),
        ("json", json.dumps(ROWS[0] | {"status": 503}), "the request failed"),
        ("json", json.dumps(ROWS[0] | {"timestamp": "soon"}), "cannot be read"),
        ("json", json.dumps(ROWS[0])[:50], "unfinished or damaged"),
        ("json", "{", "not a request"),
        ("json", "[" * 5000 + "1", "not a request"),
        ("csv", '5,"kim,1000,100', "a quotation mark is missing"),
        ("csv", "5,kim,1,000,100", "more cells than the header"),
        ("csv", "5,kim,10", "as if the request failed"),
        ("csv", "Total,,14760,900", "cannot be read"),
        ("hashes in a table", "5\t\t1000\t100\t[1, 2", "hashes is damaged"),
        ("pairs", 'session_id=a input_length=5 msg="do', "a value is unfinished or damaged"),
        ("pairs", "session_id=a input_length=5 output_length=1 status=503", "the request failed"),
        ("pairs", "msg=listening port=80", "not a request"),
        ("pairs", "msg=" * 5000, "not a request"),
        ("json", "INFO totals input_tokens=900 output_tokens=5", "not a request"),
        ("vllm", vllm_log()[:300], "missing or damaged"),
    ],
    ids=lambda value: value[:30],
)
def test_a_bad_line_is_skipped_and_named(read, kind, line, reason):
    text, expected = FORMATS[kind]
    good = text.splitlines()
    log = read("\n".join([*good[:3], line, *good[3:]]))
    (note,) = log.notes.lines()
    assert note.startswith("skipped 1 line (line 4): ")
    assert note.endswith(reason)
    assert replayed(log) == expected


@pytest.mark.parametrize("nothing", ["", " ", "-", None, "null", "None", "N/A", float("nan")])
def test_requests_without_a_conversation_share_nothing(read, nothing):
    log = read(json_lines(changed("session_id", lambda _: nothing)))
    assert [shared for _, shared in replayed(log)] == [0] * 9
    assert "9 of 9 requests have no conversation" in log.notes.lines()[0]


def test_an_id_that_is_no_conversation_gets_a_warning(read):
    mixed = [ROWS[0] | {"input_length": length} for length in (900, 100, 700, 300, 800)]
    assert "2 of 4 later turns are shorter" in read(json_lines(mixed)).notes.lines()[0]
    alike = read(table().replace("kim", "Kim", 1))
    assert "'Kim' and 'kim' look alike" in alike.notes.lines()[0]
    assert "no session id comes twice" in read(json_lines(ROWS[:3])).notes.lines()[0]


def test_a_compressed_file_that_is_still_written_is_read_up_to_its_end(read):
    rows = [ROWS[0] | {"session_id": f"{at // 2}".ljust(1000, "a")} for at in range(2000)]
    log = read(gzip.compress(json_lines(rows).encode())[:-100])
    assert 1400 < len(log.requests) < 2000
    assert f"the compressed file is cut off after line {len(log.requests)}" in log.notes.lines()


def test_a_table_may_have_a_title_and_empty_rows(read):
    log = read("Requests, December\n,,,\n\n" + table().replace("\n", "\n,,,\n"))
    assert (replayed(log), log.notes.skipped) == (REPLAYED, {"not a request": 1})


def test_an_archive_may_have_the_log_beside_what_macos_adds(read):
    assert replayed(read(zipped(table(), ["a/", "a/log.csv", "__MACOSX/a/._log.csv"]))) == REPLAYED


def test_zstd_may_begin_with_a_skippable_frame_and_have_a_long_window(tmp_path):
    packer = zstd.ZstdCompressor(options={zstd.CompressionParameter.window_log: 28})
    frame = packer.compress(table().encode()) + packer.flush()
    (tmp_path / "log.zst").write_bytes(b"\x50\x2a\x4d\x18" + bytes(4) + frame)
    assert replayed(sizing.read_log(tmp_path / "log.zst")) == REPLAYED


def test_parquet_is_read_with_its_extra(tmp_path, monkeypatch):
    duckdb = pytest.importorskip("duckdb", reason="it comes with the extra parquet")
    path = tmp_path / "observations.parquet"
    (tmp_path / "rows.json").write_text(json_lines(), encoding="utf-8")
    duckdb.sql(
        "select to_timestamp(1796288400 + timestamp) as start_time, session_id, "
        "map {'input': input_length, 'output': output_length} as usage_details "
        f"from '{tmp_path}/rows.json' order by session_id"
    ).write_parquet(str(path))
    log = sizing.read_log(path)
    assert (replayed(log), log.span_s) == (REPLAYED, 32)
    monkeypatch.setitem(sys.modules, "duckdb", None)
    with pytest.raises(ConfigError, match="pip install duckdb"):
        sizing.read_log(path)


def test_the_other_lines_of_vllm_cause_no_warning(read):
    others = ["INFO 03-09 09:15:00 [a.py:1] session=a prompt_len=5", '{"a": ', json.dumps(ROWS[0])]
    log = read("\n".join([*others, vllm_log()]))
    assert (replayed(log), log.notes.lines()) == (REPLAYED_PROMPTS, [])


def test_many_lengths_that_cannot_be_read_make_the_result_doubtful(read):
    rows = [*ROWS, *changed("input_length", "{} tokens".format)]
    assert "prompt is not a number" in read(table(rows)).notes.misreadings[0]


UNCLEAR_DAYS = json_lines(changed("timestamp", lambda at: f"0{9 - at // 4}/0{1 + at // 4}/2026"))
REFUSED = {
    "has no requests": "",
    "has no requests; skipped 9 lines": json_lines(changed("input_length", lambda _: None)),
    "share a prefix.* fields are TIMESTAMP, ContextTokens": "TIMESTAMP,ContextTokens\n1,5\n",
    "--input-field; its fields are model, messages": '{"model": "a", "messages": []}',
    "--input-field; its fields are when, who, in": "when,who,in\n1,kim,5\n",
    "--input-field; its fields are at, who, size": "at=1 who=kim size=5\n",
    "--session-field or --hashes-field; its fields are who, input_len": "who=kim input_len=5\n",
    "VLLM_LOGGING_LEVEL=DEBUG": "(APIServer pid=7) INFO Received request cmpl-1: params: None",
    "--max-log-len 100": "INFO non-default args: {'max_log_len': 100}\n" + vllm_log(),
    "line 1: in '09/01/2026', the day or the month": UNCLEAR_DAYS,
    "line 1: the time 'soon' cannot be read": json_lines(changed("timestamp", lambda _: "soon")),
    "cannot be compared": json_lines(changed("timestamp", lambda at: at % 8 or "2026-01-01")),
    "a time without a date": json_lines(changed("timestamp", lambda at: f"{at % 24}:00")),
    "line 2: the length '1.000' can mean 1 or 1000": table().replace("1000", "1.000"),
    "1.23457E.17 was rounded": table(changed("session_id", lambda _: "1.23457E+17")),
    "choose one with --input-field": '{"prompt_tokens": 5, "input_tokens": 6}',
    "line 1: the output has 1000000000000 tokens": json.dumps(ROWS[0] | {"output_length": 1e12}),
    "not text.* Parquet": b"PAR1\x15\0\x15",
    "not text; unpack an archive": b"log.csv".ljust(512, b"\0")[:-9]
    + b"ustar\0"
    + table().encode(),
    "workbook": zipped("", ["[Content_Types].xml", "xl/workbook.xml"]),
    "in '26/02/01 01:00', the day or": at_times("{:%y/%m/%d %H:%M}".format),
    "'3 Mai 2026 10:00' cannot be read": table(changed("timestamp", lambda _: "3 Mai 2026 10:00")),
    "cannot be read: CRC.*; try to unpack": gzip.compress(table().encode())[:-8] + bytes(8),
}


@pytest.mark.parametrize("cause", REFUSED)
def test_an_unclear_log_is_refused_with_the_cause(read, cause):
    with pytest.raises(ConfigError, match=cause) as refusal:
        read(REFUSED[cause])
    assert "\n" not in str(refusal.value)


@pytest.mark.parametrize("spelling", ["%d/%m/%Y %H:%M", "%m/%d/%y %H:%M"])
def test_dates_whose_two_readings_give_one_order_are_of_one_month(read, spelling):
    log = read(at_times(f"{{:{spelling}}}".format, datetime(2026, 12, 3)))
    assert (replayed(log), log.span_s) == (REPLAYED, 32 * 3600)
    assert "say which with --time-format" in log.notes.warnings[0]


def test_the_user_settles_what_is_unclear(read):
    assert replayed(read(UNCLEAR_DAYS, time_format="%d/%m/%Y")) == REPLAYED
    text = json_lines(
        {"t": t, "a": {"b": s, "c": n}, "d": m} for t, s, n, m in map(dict.values, ROWS)
    )
    fields = {"time": "t", "session": "a.b", "input": "a.c", "output": "d"}
    assert replayed(read(text, fields=fields)) == REPLAYED
    with pytest.raises(ConfigError, match=r"no field 'x' for --time-field; its fields are t, a\.b"):
        read(text, fields=fields | {"time": "x"})


@pytest.mark.parametrize("wrap", [str, in_docker, in_containerd])
def test_a_line_has_a_limit(read, monkeypatch, wrap):
    monkeypatch.setattr(lines, "LINE_CHARS_MAX", 2000)
    with pytest.raises(ConfigError, match="line 1 is longer than"):
        read(wrap(vllm_log()))


def test_a_prompt_that_quotes_a_table_does_not_make_vllms_log_one(read):
    assert replayed(read(vllm_log().replace("é", table().splitlines()[0]))) == REPLAYED_PROMPTS


def test_one_wrong_length_does_not_change_the_size_of_all_blocks(read):
    wrong = ROWS[0] | {"input_length": 400, "hash_ids": list(range(100))}
    assert read(json_lines([*hashed_rows(), wrong])).block_tokens == 64


@pytest.mark.parametrize("kind", ["json", "hashes", "vllm"])
def test_a_large_log_gets_larger_blocks_with_the_same_prefixes(read, monkeypatch, kind):
    monkeypatch.setattr(reader, "_BLOCKS_MAX", 1)
    monkeypatch.setattr(reader, "REQUEST_BLOCKS_MIN", 6)
    text, expected = FORMATS[kind]
    assert replayed(read(text)) == [(tokens, shared // 256 * 256) for tokens, shared in expected]


def test_points_that_may_mark_thousands_are_refused_only_if_the_order_depends_on_them(read):
    def log(*times):
        return "timestamp,session_id,input_length\n" + "".join(f"{at},a,900\n" for at in times)

    assert read(log("0", "1.250", "12.500")).span_s == 12.5
    with pytest.raises(ConfigError, match="points mark thousands"):
        read(log("29", "870", "1.003"))


@pytest.mark.parametrize("name", ["log[1].parquet", "log?.parquet", "*.parquet", "t=5/a.parquet"])
def test_the_name_of_a_parquet_file_is_no_pattern_and_any_column_is_allowed(tmp_path, name):
    duckdb = pytest.importorskip("duckdb", reason="it comes with the extra parquet")
    (tmp_path / "rows.json").write_text(json_lines(), encoding="utf-8")
    rows = duckdb.sql(f"select *, 1 as t from '{tmp_path}/rows.json'")
    rows.limit(1).write_parquet(str(tmp_path / "log1.parquet"))
    rows.write_parquet(str(tmp_path / "whole"))
    (tmp_path / name).parent.mkdir(exist_ok=True)
    assert replayed(sizing.read_log((tmp_path / "whole").rename(tmp_path / name))) == REPLAYED


@pytest.mark.parametrize("empty", [None, [], {}, ""])
def test_an_empty_key_makes_no_message_a_medium(empty):
    def pieces(**more):
        entry = LogEntry(1, 0, 1, 1, b"", None, None, None, None)
        add_pieces(entry, [{"role": "assistant", "content": "words", **more}], None)
        return entry.keys, entry.chars

    assert pieces(audio=empty, images=empty) == pieces() != pieces(audio={"id": "a"})


def test_a_trace_of_dynamo_is_read_by_its_hashes_and_its_arrivals(read):
    def event(at, row):
        replay = {"input_length": row["input_length"], "input_sequence_hashes": row["hash_ids"]}
        request = {"output_tokens": row["output_length"], "replay": replay}
        request["request_received_ms"] = 1_796_288_400_000 + 1000 * at
        return {"timestamp": 99 - at, "event": {"session_id": "one", "request": request}}

    log = read(json_lines([event(*one) for one in enumerate(hashed_rows())]))
    assert (replayed(log), log.notes.may_be_misread) == (REPLAYED_PROMPTS, False)


@pytest.mark.parametrize("write", [json_lines, lambda rows: table(rows, "\t")])
@pytest.mark.parametrize(
    ("name", "values", "is_doubtful"),
    [
        ("kv_hashes", list(range(8)), True),
        ("chunks", [(7**30 * at) % 2**64 for at in range(1, 9)], True),
        ("keys", [f"{(7**40 * at) % 2**96:024x}" for at in range(1, 9)], True),
        ("token_times", [1_796_288_400_000 + at for at in range(8)], False),
        ("prompt_ids", list(range(512)), False),
        ("image_hashes", ["0123456789abcdef"], False),
        ("question", "what does the hash of a block say", False),
    ],
)
def test_unread_hashes_make_the_result_doubtful(read, write, name, values, is_doubtful):
    rows = [row | {"input_length": 512 + at, name: values} for at, row in enumerate(ROWS)]
    doubts = read(write(rows)).notes.misreadings
    assert any(name in one and "--hashes-field" in one for one in doubts) == is_doubtful
