# SPDX-License-Identifier: Apache-2.0
"""A log may name the replica that has served each request."""

from pathlib import Path

import pytest
from request_logs import REPLAYED, ROWS, json_lines, replayed, table, vllm_log

from umbp.errors import ConfigError

IDS = [0, 1, 2] * 3


def named(fields):
    return [row | fields(one) for row, one in zip(ROWS, IDS, strict=True)]


def with_values(values, name="pod"):
    return [row | {name: value} for row, value in zip(ROWS, values, strict=True)]


LOGS = {
    "pod": table(named(lambda one: {"Pod Name": f"vllm-{one}"})),
    "numbers": json_lines(named(lambda one: {"replica": one})),
    "rank": table(named(lambda one: {"dp_rank": one}), ";"),
    "nested": json_lines(named(lambda one: {"k8s": {"pod": {"name": f"vllm-{one}"}}})),
    "label": json_lines(named(lambda one: {"labels": {"instance": f"10.0.0.{one}:8000"}})),
    "gateway's pods": table(named(lambda one: {"pod": one % 2, "upstream_addr": f"h{one}:80"})),
    "one value first": table(named(lambda one: {"replica": "all", "pod": one, "engine": "vllm"})),
    "pod and rank": table(named(lambda one: {"pod": one // 2, "engine": one % 2})),
    "spellings": json_lines(with_values([0, 1, "B", "0.0", 1.0, " \x1b[31mb\0", "+0", "01", "b"])),
    "retries": json_lines(with_values(["a:1", "b:1", "c:1"] * 2 + ["c:1, a:1", "b:1", "c:1"])),
    "kubectl": "".join(
        f"[pod/vllm-{one}/vllm] {line}\n"
        for one, line in zip(IDS, vllm_log().splitlines(), strict=True)
    ),
}


@pytest.mark.parametrize("kind", LOGS)
def test_a_field_names_the_replica(read, kind):
    log = read(LOGS[kind])
    assert (log.replicas.ids, log.replicas.count) == (IDS, 3)
    assert "as the replica, of which the log has 3" in log.notes.warnings[-1]
    assert not log.notes.may_be_misread


def test_the_object_around_a_request_names_its_replica(read):
    log = read(json_lines({"pod": f"vllm-{one}", "requests": ROWS[one::3]} for one in range(3)))
    assert (log.replicas.ids, replayed(log)) == (IDS, REPLAYED)


@pytest.mark.parametrize("values", [["vllm-0"] * 9, ["a", "-", None] * 3, [[1], {}, 7] * 3])
def test_a_field_with_one_value_changes_nothing(read, values):
    log = read(json_lines(with_values(values)))
    assert (log.replicas, log.notes.lines(), replayed(log)) == (None, [], REPLAYED)


def test_an_empty_field_is_reported(read):
    log = read(table(with_values([""] * 9)))
    assert log.replicas is None
    assert log.notes.lines() == ["the field 'pod' is empty, so it shows no replicas"]


def test_a_replica_with_hardly_any_requests_is_reported(read):
    rows = with_values(["<b>0</b>", *IDS[1:]]) + with_values(IDS) * 4
    assert "the replica '<b>0</b>' has only 1 of 45 requests (from line 2)" in str(
        read(table(rows)).notes.warnings
    )


@pytest.mark.parametrize(
    ("name", "values", "count"), [("host", IDS, 3), ("instance", list(range(9)), 9)]
)
def test_a_field_that_may_mean_something_else_needs_the_flag(read, name, values, count):
    text = table(with_values(values, name))
    log = read(text)
    assert log.replicas is None
    assert log.notes.warnings == [
        f"the field {name!r} has {count} values; if they are replicas, give --replica-field {name}"
    ]
    log = read(text, fields={"replica": name})
    assert (log.replicas.ids, log.notes.warnings) == (values, [])


def test_the_flag_joins_several_fields(read):
    text = json_lines(named(lambda one: {"a": {"id": one // 2}, "b": {"id": one % 2}, "pod": 1}))
    assert read(text, fields={"replica": "a.id, b.id"}).replicas.ids == IDS


@pytest.mark.parametrize(("missing", "is_misread"), [(2, False), (5, True)])
def test_requests_without_a_replica_stay_and_are_reported(read, missing, is_misread):
    log = read(table(with_values(IDS[:-missing] + [""] * missing)))
    assert (replayed(log), log.notes.may_be_misread) == (REPLAYED, is_misread)
    assert log.replicas.ids == IDS[:-missing] + [None] * missing
    assert f"{missing} of 9 requests (from line {11 - missing}) name no" in log.notes.warnings[0]


@pytest.mark.parametrize(
    ("text", "message"),
    [
        (table(), "has no field 'box' for --replica-field; its fields are timestamp"),
        (table(with_values([""] * 9, "box")), "names no replica in --replica-field box"),
        (vllm_log(), "names no replica in --replica-field box"),
    ],
    ids=["no field", "empty", "vllm"],
)
def test_a_field_that_the_log_lacks_is_refused(read, text, message):
    with pytest.raises(ConfigError, match=message):
        read(text, fields={"replica": "box"})


def test_the_lookup_logs_of_engines_are_refused_by_name(read):
    files = (Path(__file__).parents[2] / "releases").glob("*/*.lookups.jsonl")
    with pytest.raises(ConfigError, match=r"is umbp's log of lookups.* umbp explain"):
        read("".join(file.read_text(encoding="utf-8") for file in files))
