# SPDX-License-Identifier: Apache-2.0
"""``umbp size`` says what a store saves, and how fast it must be."""

import json
import random

import pytest
from request_logs import table

from umbp.cli.main import main
from umbp.options import format_size

pytestmark = pytest.mark.slow

MIB = 1 << 20
POOL = {"total_capacity_bytes": "2MiB"}
ORDER = random.Random(1).sample(list(range(24)) * 4, 96)
CHATS = [
    {"timestamp": 10**9 + at, "session_id": chat, "output_length": 50}
    | {"input_length": 400 + 200 * ORDER[:at].count(chat)}
    for at, chat in enumerate(ORDER)
]


def with_store(capacity):
    return POOL | {"store_url": "/kv", "store_capacity_bytes": capacity}


@pytest.fixture
def size(tmp_path, capsys):
    """Returns the JSON, with the text as ``screen``."""

    def size(flags="", options=POOL, rows=CHATS):
        (log := tmp_path / "log.csv").write_text(table(rows))
        command = f"size {log} --bytes-per-token 1KiB --gpu-tokens 2000 {flags} --config".split()
        assert main([*command, json.dumps(options)]) == 0
        screen = capsys.readouterr().out
        assert main([*command, json.dumps(options), "--json"]) == 0
        return json.loads(capsys.readouterr().out) | {"screen": screen}

    return size


def by_size(result, routing):
    return {row["store_bytes"]: row for row in result["store"]["routings"][routing]}


def test_replicas_get_the_least_store_that_saves_most(size):
    result = size("--replicas 4")
    enough = result["store"]["recommended_bytes"]
    assert f"A store of {format_size(enough)} for all hosts" in result["advice"]
    assert "with one store behind pools of 2 MiB." in result["screen"]
    is_smaller_enough = []
    for routing in ("sticky", "spread"):
        rows = by_size(result, routing)
        *_, smaller, advised, best = (x["remaining_prefill_share_saved"] for x in rows.values())
        assert advised >= 0.95 * best > 0
        is_smaller_enough.append(smaller >= 0.95 * best)
        assert advised == pytest.approx(
            1 - rows[enough]["computed_tokens"] / rows[0]["computed_tokens"]
        )
        assert f"{advised:.1%}" in result["advice"]
        # An unlimited store has all that an unlimited pool for all engines would.
        assert rows[None]["computed_tokens"] == result["routings"]["shared"][-1]["computed_tokens"]
    assert not all(is_smaller_enough)


def test_the_rates_are_those_of_each_engine_and_of_all(size):
    result = size("--replicas 4 --prefill-tokens-per-second 1024", with_store("1GiB"))
    row = by_size(result, "spread")[1 << 30]
    reads, writes = row["fleet_read_bytes_per_s"], row["fleet_write_bytes_per_s"]
    assert reads == round(row["store_tokens"] * 1024 / 95)
    assert writes == pytest.approx(24 * 1000 * 1024 / 95, rel=0.05)
    assert (
        f"random routing, each engine reads {format_size(reads // 4)}/s from it and writes "
        f"{format_size(writes // 4)}/s; all 4 together, {format_size(reads)}/s and "
    ) in result["advice"]
    assert "can read it at 1 MiB/s" in result["advice"]


def test_the_configured_capacity_is_for_all_engines(size):
    small, large = (size("--replicas 4", with_store(one)) for one in ("12MiB", "1GiB"))
    rows = by_size(small, "spread")
    assert rows[0]["computed_tokens"] > rows[12 * MIB]["computed_tokens"]
    assert rows[12 * MIB]["computed_tokens"] > rows[None]["computed_tokens"]
    assert "Your store of 12 MiB saves" in small["advice"]
    assert "and without its store" in small["advice"]
    assert ("would save" in small["advice"], "is enough" in small["advice"]) == (True, False)
    assert ("would save" in large["advice"], "is enough" in large["advice"]) == (False, True)


@pytest.mark.parametrize("backend", ["memory", "shared"])
def test_one_engine_is_told_only_about_its_own_store(size, backend):
    options = {"backend": backend, "capacity_bytes": "2MiB"}
    assert size("", options)["store"] is None
    result = size("", options | {"store_url": "s3://bucket/kv", "store_capacity_bytes": "1GiB"})
    assert by_size(result, "sticky")[1 << 30]["store_tokens"] > 0
    assert "routing" not in result["advice"]


@pytest.mark.parametrize("backend", ["embedded", "shared"])
def test_no_store_is_advised_for_a_backend_without_one_or_for_one_host(size, backend):
    assert size("--replicas 4", {"backend": backend})["store"] is None


@pytest.mark.parametrize(
    ("backend", "routings"), [("memory", ["sticky", "spread"]), ("shared", ["shared"])]
)
def test_a_configured_store_lies_behind_the_default_pool(size, backend, routings):
    options = {"backend": backend, "store_url": "/kv", "store_capacity_bytes": "1GiB"}
    store = size("--replicas 4", options)["store"]
    assert (store["pool_bytes"], list(store["routings"])) == (2 * 2000 << 10, routings)


def test_a_store_is_compared_with_the_disks_that_it_would_replace(size):
    result = size("--replicas 4", POOL | {"disk_path": "/kv", "disk_capacity_bytes": "1GiB"})
    assert by_size(result, "sticky")[None]["remaining_prefill_share_saved"] == 0
    assert by_size(result, "spread")[None]["remaining_prefill_share_saved"] > 0.2
    assert "in place of their disks" in result["screen"]


def test_a_store_that_hardly_helps_gets_no_table(size):
    rows = [row | {"session_id": at, "input_length": 400} for at, row in enumerate(CHATS)]
    rows[-1] |= {"session_id": 0, "input_length": 600}
    result = size("--replicas 4", rows=rows)
    assert result["store"]["recommended_bytes"] is None
    assert "A store hardly helps" in result["advice"]
    assert "with one store" not in result["screen"]


@pytest.mark.parametrize(
    ("rate", "speed", "words"),
    [
        ("3MiB", 3072, "the store pays."),
        ("1MiB", 3072, "while requests wait."),
        ("1023KiB", 3072, "will not use it below 1 MiB/s."),
        ("2KiB", 1, "with random routing, and saves less than shown."),
    ],
)
def test_a_measured_rate_gets_a_verdict(size, rate, speed, words):
    flags = f"--replicas 4 --disk-read-bytes-per-second {rate} --prefill-tokens-per-second {speed}"
    result = size(flags)
    assert result["advice"].endswith(words)
    assert not result["warnings"]


def test_rates_need_times_and_their_unit(size):
    untimed = [{name: one for name, one in row.items() if name != "timestamp"} for row in CHATS]
    assert "cannot show the store's rates" in size("--replicas 4", rows=untimed)["advice"]
    plain = [row | {"timestamp": at} for at, row in enumerate(CHATS)]
    assert "take the log's times for seconds" in size("--replicas 4", rows=plain)["advice"]
    assert "for seconds" not in size("--replicas 4")["advice"]
