# SPDX-License-Identifier: Apache-2.0
"""With a disk, ``umbp size`` knows how much time a log covers, or says that it does not."""

import json
import re
import tempfile
from datetime import datetime, timedelta

import pytest
from request_logs import json_lines

from umbp.backends.sharing.address import parse_address
from umbp.backends.sharing.settings import PoolSettings
from umbp.cli.main import main

CHATS, REQUESTS, GAP_MS = 20, 60, 200
EPOCH_MS = 1_798_577_206_000
OPTION = "disk_write_bytes_per_s"
DISK = "--pool 4GiB --disk auto"


def chats(time=lambda ms: ms, name="timestamp", **more):
    """In 11.8 s, they have 29 GiB of new KV, and umbp writes 1 GiB/s."""
    rows = []
    for at in range(REQUESTS):
        row = {"session_id": at % CHATS, "input_length": 512 * (4 + at // CHATS)}
        rows.append(
            row | {"output_length": 1, **({name: time(at * GAP_MS)} if name else {}), **more}
        )
    return rows


def mooncake(time=lambda ms: ms, hash_tokens=512, **more):
    rows = chats(time, **more)
    for row in rows:
        chat, count = row.pop("session_id"), row["input_length"] // hash_tokens
        row["hash_ids"] = [1000 * chat + block for block in range(count)]
    return rows


def agents():
    names = {"timestamp": "t", "input_length": "in", "output_length": "out"}
    return [{names.get(key, key): one for key, one in row.items()} for row in mooncake(seconds)]


def with_delays(time=lambda ms: ms):
    rows = chats(time)
    for row in rows[CHATS:]:
        del row["timestamp"]
        row.update(delay=CHATS * GAP_MS, input_length=511)
    return rows


def seconds(ms):
    return ms / 1000


def date(ms):
    return (datetime(2026, 12, 3) + timedelta(milliseconds=ms)).isoformat(timespec="milliseconds")


@pytest.fixture
def size(tmp_path, capsys):
    def size(rows, flags=DISK, options=None, *, as_json=True):
        (tmp_path / "log").write_text(json_lines(rows))
        command = f"size {tmp_path / 'log'} --bytes-per-token 500KiB --gpu-tokens 4000 {flags}"
        config = ["--config", json.dumps(options or {})]
        assert main(command.split() + config + ["--json"] * as_json) == 0
        out = capsys.readouterr().out
        return json.loads(out) if as_json else out

    return size


def saved(result):
    return result["pools"][1]["prefill_share_saved"]


KNOWN = {
    "Mooncake": (mooncake(), ""),
    "Mooncake after pandas": (mooncake(float), ""),
    "Bailian": (mooncake(seconds, 16, parent_chat_id=-1), ""),
    "agents": (agents(), ""),
    "flag": (chats(), "--time-format ms"),
    "flag against the format": (mooncake(seconds), "--time-format s"),
    "flag against the name": (chats(name="timestamp_s"), "--time-format ms"),
    "needless flag": (chats(lambda ms: seconds(EPOCH_MS + ms)), "--time-format ms"),
    "ms in the name": (chats(name="timestamp_ms"), ""),
    "ns in the name": (chats(lambda ms: ms * 10**6, "arrival_time_ns"), ""),
    "s in the header": (chats(seconds, "Time (sec)"), ""),
    "us in a chosen name": (chats(lambda ms: ms * 1000, "atMicros"), "--time-field atMicros"),
    "s in the value": (chats(lambda ms: f"{seconds(ms)}s"), ""),
    "a month since the boot": (chats(lambda ms: (26 * 10**8 + ms) * 10**6, "time_ns"), ""),
    "dates": (chats(date), ""),
    "Unix s": (chats(lambda ms: seconds(EPOCH_MS + ms)), ""),
    **{
        f"Unix ms times {factor}": (chats(lambda ms, factor=factor: (EPOCH_MS + ms) * factor), "")
        for factor in (1, 10**3, 10**6)
    },
}


@pytest.mark.slow
@pytest.mark.parametrize("name", KNOWN)
def test_a_known_unit_gets_no_hint(size, name):
    rows, flags = KNOWN[name]
    result = size(rows, f"{DISK} {flags}")
    assert "The log covers 12 s." in result["advice"]
    # An unlimited pool saves 60 %, and the disk can write only 11.8 of the 29.3 GiB.
    assert 0.18 < saved(result) < 0.6 * 11.8 / 29.3
    (time,) = (key for key in rows[0] if re.match("(?i)t$|time|at|arrival", key))
    dated = [row | {time: date(at * GAP_MS)} for at, row in enumerate(rows)]
    expected = saved(size(dated, f"{DISK} --time-field atMicros" if "atMicros" in flags else DISK))
    assert saved(result) == pytest.approx(expected, abs=0.001)
    assert not result["doubtful"]
    assert "--time-format" not in json.dumps(result)


DOUBTFUL = {
    "ms": (chats(), "--time-format ms"),
    "s": (chats(seconds), "--time-format s"),
    "ns": (chats(lambda ms: ms * 10**6), "--time-format ns"),
    "Mooncake's fields with other blocks": (mooncake(hash_tokens=64), "--time-format ms"),
    "Mooncake's fields with fractions": (mooncake(seconds), "--time-format s"),
    "Mooncake's fields with whole seconds": (mooncake(lambda ms: ms // 1000), "--time-format s"),
    "no times": (chats(name=""), "no times"),
    "one time": (chats(lambda _: EPOCH_MS), "no times"),
}


@pytest.mark.slow
@pytest.mark.parametrize("name", DOUBTFUL)
def test_a_guess_that_matters_begins_the_advice(size, name):
    rows, words = DOUBTFUL[name]
    result = size(rows)
    (doubt,) = result["misreadings"]
    assert result["doubtful"]
    assert words in doubt
    assert result["advice"].startswith(f"Do not rely on this result: {doubt}. ")
    assert f"\n\nDo not rely on this result: {doubt}.\n" in size(rows, as_json=False)
    assert not size(rows, "--pool 4GiB")["doubtful"]


def test_a_guess_that_changes_nothing_gets_no_hint(size):
    result = size(chats(), options={OPTION: "4GiB"})
    assert not result["doubtful"]
    assert "--time-format" not in json.dumps(result)


def test_turns_with_delays_count_milliseconds_and_leave_out_the_answers(size):
    slow = size(with_delays(), f"{DISK} --new-tokens-only")
    assert "The log covers 12 s." in slow["advice"]
    assert slow["advice"].startswith("Do not rely on this result: later turns have no time")
    assert not size(with_delays(), f"{DISK} --new-tokens-only", {OPTION: "4GiB"})["doubtful"]


def advised(result):
    return json.loads("{" + re.search(rf'"{OPTION}": "\w+"', result["advice"])[0] + "}")


@pytest.mark.slow
@pytest.mark.parametrize(
    ("flags", "options"),
    [
        (DISK, {}),
        ("--disk auto", {}),
        ("--pool 1GiB --disk auto", {}),
        (f"{DISK} --disk-read-bytes-per-second 3GiB --prefill-tokens-per-second 99", {}),
        (f"{DISK} --replicas 2", {OPTION: "100MiB"}),
        (f"{DISK} --replicas 2", {"backend": "shared"}),
    ],
)
def test_the_advised_limit_on_writes_saves_what_the_advice_says(size, flags, options):
    result = size(mooncake(), flags, options)
    assert not re.search("Omit|fast enough", result["advice"])
    pool, share = re.search(r"pool of (\S+) GiB then saves (\S+)", result["advice"]).groups()
    after = size(mooncake(), f"{flags} --pool {pool}GiB", options | advised(result))
    assert f"{saved(after):.1%}" == share
    assert (after["pools"][1]["disk_skipped_tokens"] > 0) == ("--disk-read" in flags)
    assert result["recommended_disk_write_bytes_per_s"]
    assert after["recommended_disk_write_bytes_per_s"] is None


def test_the_advice_begins_with_what_the_present_limit_saves(size):
    result = size(mooncake())
    first = result["advice"].partition(". ")[0]
    assert first.startswith("The disk falls behind")
    assert first.endswith(f"saves {saved(result):.1%} of the prefill")
    # The others are for the higher limit, and for one within the drive's rating.
    assert len(re.findall(r"saves \d", result["advice"])) == 3


def test_the_limit_on_writes_is_not_blamed_for_slow_reads(size):
    result = size(
        mooncake(), f"{DISK} --disk-read-bytes-per-second 99MiB --prefill-tokens-per-second 9"
    )
    assert result["advice"].startswith("The disk falls behind")
    assert result["recommended_disk_write_bytes_per_s"] is None


def test_a_shared_disk_is_advised_with_the_limits_of_all_engines(size):
    assert f'; set "{OPTION}": "4GiB")' in size(mooncake(), f"{DISK} --replicas 4")["advice"]


def test_the_limit_of_a_server_is_its_flag(size, tmp_path):
    with tempfile.TemporaryDirectory() as folder:
        joins = {"backend": "shared", "address": f"unix://{folder}/pool.sock"}
        sizes = {"capacity_bytes": 4 << 30, "disk_capacity_bytes": 1 << 40}
        PoolSettings(disk_path=str(tmp_path), **sizes).write(parse_address(joins["address"]))
        result = size(mooncake(), "", joins)
    rate = result["recommended_disk_write_bytes_per_s"] >> 30
    assert f"give umbp serve shared --disk-write-bytes-per-s {rate}GiB:" in result["advice"]


@pytest.mark.slow
@pytest.mark.parametrize(
    ("flags", "fix"),
    [
        ("--pool 64", "64GiB"),
        ("--pool 64,128GiB", "64GiB"),
        ("--pool 64,128,256", "64GiB"),
        ("--disk 500", "500GiB"),
        ("--disk auto --disk-read-bytes-per-second 3500", "3500MiB"),
        ("--bytes-per-token 144", "144KiB"),
        ("--pool 0,1MiB,2000000000", ""),
        ("--pool 1,024KiB", ""),
    ],
)
def test_a_small_size_without_a_unit_gets_a_warning(size, flags, fix):
    warnings = [one for one in size(chats(date), flags)["warnings"] if "counts bytes" in one]
    assert [one.rpartition(" ")[2] for one in warnings] == [fix] * bool(fix)


def test_a_tiny_saving_is_put_plainly(size):
    rows = [{"session_id": at, "input_length": 9000, "output_length": 1} for at in range(20)]
    turn = {"session_id": "a", "input_length": 100, "output_length": 1}
    advice = size([turn, *rows, turn | {"input_length": 120}], "")["advice"]
    assert "saves less than 0.1% of the prefill" in advice
