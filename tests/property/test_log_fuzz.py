# SPDX-License-Identifier: Apache-2.0
"""A damaged log gives a result or a one-line error, and no line vanishes without a word."""

import gzip
import json
import lzma

import pytest
from hypothesis import given, seed, settings
from hypothesis import strategies as st
from request_logs import (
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

DATED = [row | {"timestamp": f"03/0{at + 1}/2026 10:00:00 +01:00"} for at, row in enumerate(ROWS)]
TEXTS = (
    json_lines(),
    json_lines(DATED),
    json_lines(hashed_rows()),
    json.dumps(ROWS, indent=1),
    table(),
    table(DATED),
    table(hashed_rows(), ";"),
    vllm_log(),
    pairs(),
    pairs(hashed_rows()).replace("timestamp=", 'msg="a \\"b\\"" ts='),
    json_lines().replace('{"timestamp": ', "[pod/a/b] Dec 31 23:59:").replace(', "sess', ' {"sess'),
    in_docker(json_lines(), 50),
    in_containerd(table()),
)
LOGS = [text.encode() for text in TEXTS]
LOGS += [TEXTS[0].encode("utf-16"), gzip.compress(LOGS[0], mtime=0), lzma.compress(LOGS[0])]

PIECES = st.binary(max_size=4) | st.sampled_from(
    [*(bytes([byte]) for byte in b'"{}[],;:.-/\\\n\r\0'), b"e999", b"NaN", b"\\ud800", b"9" * 5000]
)
EDITS = st.lists(st.tuples(st.integers(0, 1 << 16), st.integers(0, 30), PIECES), max_size=4)
VALUES = st.recursive(
    st.none()
    | st.booleans()
    | st.integers()
    | st.floats()
    | st.text()
    | st.text("0123459/:.,-+ eTZ"),
    lambda inner: st.lists(inner, max_size=3) | st.dictionaries(st.text(), inner, max_size=2),
    max_leaves=4,
)


@pytest.fixture(scope="module")
def path(tmp_path_factory):
    return tmp_path_factory.mktemp("logs") / "log"


def result_or_none(path, data):
    path.write_bytes(data)
    try:
        log = sizing.read_log(path)
    except ConfigError as error:
        (line,) = str(error).splitlines()
        assert line.startswith(str(path))
        assert len(line) < 1000
        return None
    assert log.requests
    assert all(0 <= shared < tokens for tokens, shared in replayed(log))
    return log


@seed(1)
@settings(max_examples=2 * settings.default.max_examples)
@given(log=st.sampled_from(LOGS), edits=EDITS)
def test_damaged_bytes_give_a_result_or_one_line(path, log, edits):
    data = bytearray(log)
    for position, length, piece in edits:
        begin = position % len(data)
        data[begin : begin + length] = piece
    result_or_none(path, data)


@pytest.mark.slow
@seed(2)
@given(
    rows=st.sampled_from([ROWS, DATED, hashed_rows()]),
    fields=st.dictionaries(st.sampled_from([*ROWS[0], "hash_ids", "status"]), VALUES, max_size=2),
)
def test_a_line_with_any_values_is_read_or_counted_and_harms_no_other(path, rows, fields):
    text = json_lines([*rows[:4], rows[4] | fields, *rows[5:]])
    if log := result_or_none(path, text.encode()):
        assert (len(log.requests), log.notes.skipped.total()) in ((9, 0), (8, 1))
