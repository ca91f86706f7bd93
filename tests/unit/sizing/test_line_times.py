# SPDX-License-Identifier: Apache-2.0
"""The time in front of a line puts it in its place. If nothing does, the result is doubtful."""

import json
import random
from datetime import datetime, timedelta

import pytest
from request_logs import REPLAYED, REPLAYED_PROMPTS, ROWS, hashed_rows, json_lines, pairs, replayed

NEW_YEAR = datetime(2026, 12, 31, 23, 59, 45)
SPAN_S = ROWS[-1]["timestamp"]
ISO = "%Y-%m-%dT%H:%M:%S.%f000Z"


def untimed(row):
    return {key: value for key, value in row.items() if key != "timestamp"}


def of_vllm(at, time):
    """The prompt's text has a time and a pod, which must not count."""
    return (
        f"(APIServer pid=1) DEBUG {time:%m-%d %H:%M:%S} [logger.py:56] Request cmpl-{at} details: "
        f"prompt: '[pod/{at}/x] 2020-01-01 10:00:00', "
        f"prompt_token_ids: {[100_000 + at % 3] * ROWS[at]['input_length']}, "
        "prompt_embeds shape: None."
    )


def of_gateway(at, _):
    return json.dumps(untimed(ROWS[at]))


def of_go(at, _):
    return pairs([untimed(ROWS[at])]).strip()


def after(spelling):
    return lambda line, time: f"{time:{spelling}}{line}"


def with_time_in_each_piece(line, time):
    return "".join(f"{time:{ISO}} {line[at : at + 16384]}" for at in range(0, len(line), 16384))


def unix(time):
    return (time - datetime(1970, 1, 1)).total_seconds()


COLLECTORS = {
    "kubectl": after(f"[pod/a/vllm] {ISO} "),
    "compose": after(f"\x1b[36mvllm-1  | \x1b[0m{ISO} "),
    "docker logs": with_time_in_each_piece,
    "logcli": after('%Y-%m-%dT%H:%M:%S+01:00 {job="x"} '),
    "journalctl": after("%b %d %H:%M:%S host vllm[7]: "),
    "journalctl short-full": after("%a %Y-%m-%d %H:%M:%S CET host vllm[7]: "),
    "journalctl short-unix": lambda line, time: f"{unix(time):.6f} host vllm[7]: {line}",
    "journalctl json": lambda line, time: json.dumps(
        {"MESSAGE": line, "__REALTIME_TIMESTAMP": f"{unix(time) * 1e6:.0f}"}
    ),
    "cri": after(f"{ISO} stdout F "),
    "docker's file": lambda line, time: json.dumps(
        {"log": line + "\n", "stream": "stdout", "time": f"{time:{ISO}}"}
    ),
    "python": after("%Y-%m-%d %H:%M:%S,123 | INFO | "),
    "go": after("%Y/%m/%d %H:%M:%S INFO done "),
    "klog": after('I%m%d %H:%M:%S.%f       1 proxy.go:12] "done" '),
    "nginx": after("10.0.0.1:80 - - [%d/%b/%Y:%H:%M:%S +0000] "),
}


def log_of(program, collector=lambda line, _: line, start=NEW_YEAR, order=range(9)):
    times = [start + timedelta(seconds=row["timestamp"]) for row in ROWS]
    return "".join(collector(program(at, times[at]), times[at]) + "\n" for at in order)


@pytest.mark.parametrize("collector", COLLECTORS)
def test_the_time_of_a_collector_orders_any_line(read, collector):
    programs = {
        lambda at, _: of_vllm(at, NEW_YEAR): REPLAYED_PROMPTS,
        of_gateway: REPLAYED,
        of_go: REPLAYED,
    }
    for program, expected in programs.items():
        log = read(log_of(program, COLLECTORS[collector], order=(7, 8, 3, 4, 5, 0, 1, 2, 6)))
        assert (replayed(log), log.span_s) == (expected, SPAN_S)
        assert not log.notes.skipped
        assert not log.notes.may_be_misread


@pytest.mark.parametrize(
    "start",
    [
        NEW_YEAR,
        *(datetime(year, 2, 28, 23, 59, 45) for year in (2027, 2028)),
        datetime(2027, 7, 31),
    ],
)
def test_vllms_own_time_needs_no_year(read, start):
    def coloured(line, _):
        return line.replace("DEBUG ", "\x1b[37mDEBUG\x1b[0m \x1b[90m").replace(" [l", "\x1b[0m [l")

    def in_one_batch(line, _):
        return json.dumps({"time": f"{NEW_YEAR:{ISO}}", "message": coloured(line, _)})

    for collector in (coloured, in_one_batch):
        log = read(log_of(of_vllm, collector, start, range(8, -1, -1)))
        assert (replayed(log), log.span_s, log.notes.lines()) == (REPLAYED_PROMPTS, SPAN_S, [])


def test_a_collectors_time_overrules_pods_in_different_zones(read):
    def in_own_zone(at, time):
        return of_vllm(at, time - timedelta(hours=at // 3))

    log = read(log_of(in_own_zone, COLLECTORS["kubectl"]))
    assert (replayed(log), log.span_s) == (REPLAYED_PROMPTS, SPAN_S)


def test_a_requests_own_time_overrules_that_of_its_line(read):
    text = log_of(lambda at, _: json.dumps(ROWS[8 - at]), COLLECTORS["kubectl"])
    assert replayed(read(text)) == REPLAYED


def of_pods(prefix, second_of):
    """Four pods have 100 lines. Returns them in their true order, and by pod."""
    lines = [
        prefix.format(at % 4) + of_vllm(at % 9, NEW_YEAR + timedelta(seconds=second_of(at))) + "\n"
        for at in range(100)
    ]
    return lines, [lines[pod::4] for pod in range(4)]


@pytest.mark.slow
@pytest.mark.parametrize("prefix", ["[pod/vllm-{}/vllm] ", "vllm-{}  | ", '{{pod="vllm-{}"}} '])
def test_it_does_not_matter_in_which_order_pods_are_printed(read, prefix):
    merged, pods = of_pods(prefix, lambda at: at // 4)
    expected = read("".join(merged))
    assert expected.replicas.count == 4
    for seed in range(4):
        random.Random(seed).shuffle(pods)
        lines = [line for pod in pods for line in pod]
        log = read("".join(lines[::-1] if seed % 2 else lines))
        assert log == expected
        assert not log.notes.may_be_misread


def test_nor_does_it_if_a_field_names_the_pod(read):
    rows = [ROWS[at % 9] | {"timestamp": at // 4, "pod": at % 4} for at in range(100)]
    pods = [json_lines(rows[pod::4]) for pod in range(4)]
    assert read("".join(pods[::-1])) == read(json_lines(rows))


def test_equal_times_keep_their_order_in_a_log_that_is_newest_first(read):
    text = log_of(
        lambda at, _: of_vllm(at, NEW_YEAR + timedelta(seconds=at // 5)), order=range(8, -1, -1)
    )
    assert replayed(read(text)) == REPLAYED_PROMPTS


@pytest.mark.parametrize("shift", range(4))
def test_a_line_that_journald_has_split_is_whole_again(read, shift):
    def line(at):
        text = of_vllm(at, NEW_YEAR).replace("100000", "7").replace("'[", "'" + "é" * 23_000 + "[")
        data = text.replace("cmpl", "c" * shift).encode()
        pieces = (data[at : at + 49152].decode().rstrip() for at in range(0, len(data), 49152))
        return "".join(f"Dec 03 09:00:0{at} host vllm[7]: {piece}\n" for piece in pieces)

    log = read("".join(map(line, range(9))))
    assert (replayed(log), log.notes.lines()) == (REPLAYED_PROMPTS, [])


def test_a_line_without_a_time_stays_in_its_place(read):
    lines = log_of(of_gateway, COLLECTORS["go"]).splitlines(keepends=True)
    log = read("".join([*lines[:4], of_gateway(4, None) + "\n", *lines[5:]]))
    assert replayed(log) == REPLAYED
    assert "1 of 9 requests (from line 5) have no time" in log.notes.warnings[0]


def every(step, spelling):
    return "".join(f"{NEW_YEAR + at * step:{spelling}} {of_gateway(at, None)}\n" for at in range(9))


def listed_pods(second_of):
    return "".join(line for pod in of_pods("[pod/{}/vllm] ", second_of)[1] for line in pod)


UNKNOWN = [
    ("one file or replica after the other", listed_pods(lambda _: 0)),
    ("one file or replica after the other", listed_pods(lambda at: at // 50)),
    (
        "one file or replica after the other",
        json_lines(untimed(row) | {"pod": at // 3} for at, row in enumerate(ROWS)),
    ),
    ("had cut the longest", log_of(of_vllm, lambda line, _: line[:10_000])),
    ("newest line first", json_lines(map(untimed, ROWS[::-1]))),
    ("newest line first", json_lines(map(untimed, hashed_rows()[::-1]))),
    ("cover so many months", every(timedelta(days=40), "%b %d %H:%M:%S")),
    ("the day or the month may come first", every(timedelta(days=30.9), "0%w/%m/2027 %H:%M")),
    ("may be before or after", every(timedelta(seconds=4), "%H:%M:%S")),
    ("may be of several days", every(timedelta(hours=-8), "%I:%M:%S")),
]


@pytest.mark.parametrize(("cause", "text"), UNKNOWN, ids=[cause for cause, _ in UNKNOWN])
def test_an_unknown_order_makes_the_result_doubtful(read, cause, text):
    log = read(text)
    assert log.notes.may_be_misread
    assert cause in " ".join(log.notes.warnings)


def test_a_log_without_times_is_trusted_if_nothing_speaks_against_its_order(read):
    merged, _ = of_pods("[pod/{}/vllm] ", lambda _: 0)
    for text in (
        "".join(merged),
        *(json_lines(map(untimed, one)) for one in (ROWS, hashed_rows())),
    ):
        notes = read(text).notes
        assert not notes.may_be_misread
        assert "found no timestamp" in notes.warnings[0]
