# SPDX-License-Identifier: Apache-2.0
"""``umbp size`` judges a disk by the busy times of a log, and says how much it wears the disk."""

import json
import math
import random
import re

import pytest
from request_logs import json_lines

from umbp.cli.main import main

pytestmark = pytest.mark.slow

MIB, HOUR_S, DAY_S = 1 << 20, 3600, 86_400
EPOCH_S = 1_798_588_800
OPTION = "disk_write_bytes_per_s"
LRU = {"eviction_policy": "lru"}  # It learns nothing, so equal bursts have equal hits.
SLOW_WRITES = "", LRU | {OPTION: "1MiB"}
SLOW_READS = "--prefill-tokens-per-second 1 --disk-read-bytes-per-second 1MiB", LRU


def line(time_s, session, tokens):
    row = {"timestamp": EPOCH_S + time_s, "session_id": session}
    return row | {"input_length": tokens, "output_length": 1}


def burst(begin_s, gap_s=0.25, chats=40):
    """Each chat has three turns. A first turn has 1 MiB of KV, so 4 MiB come in a second."""
    return [
        line(begin_s + at * gap_s, f"{begin_s}-{at % chats}", 1024 + 128 * (at // chats))
        for at in range(3 * chats)
    ]


def alone(times, tokens=100):
    return [line(time_s, f"alone-{time_s}", tokens) for time_s in times]


@pytest.fixture
def size(tmp_path, capsys):
    def size(rows, flags="", options=None):
        (tmp_path / "log").write_text(json_lines(rows))
        command = f"size {tmp_path / 'log'} --json --bytes-per-token 1KiB --gpu-tokens 2000"
        flags = f"--pool 4MiB --disk 1GiB {flags}"
        assert main([*command.split(), *flags.split(), "--config", json.dumps(options or {})]) == 0
        result = json.loads(capsys.readouterr().out)
        assert not result["doubtful"]
        return result

    return size


def restored(result):
    return result["pools"][1]["restored_tokens"]


QUIET = {
    "a line before": alone([-8 * HOUR_S]),
    "a line after": alone([8 * HOUR_S]),
    "a line each ten minutes": alone(range(-12 * HOUR_S + 300, 12 * HOUR_S, 600)),
    "a very long prompt": alone([-HOUR_S], tokens=100_000),
}


@pytest.mark.parametrize("limits", [SLOW_WRITES, SLOW_READS], ids=["writes", "reads"])
@pytest.mark.parametrize("name", QUIET)
def test_quiet_times_change_nothing(size, name, limits):
    busy, day = size(burst(0), *limits), size(burst(0) + QUIET[name], *limits)
    assert 0 < restored(day) == restored(busy) < restored(size(burst(0), options=LRU)) / 2
    assert "the disk falls behind" in day["warnings"][-1]
    advised = "recommended_disk_write_bytes_per_s"
    assert day[advised] == busy[advised] or "cannot hold the longest" in day["warnings"][0]


@pytest.mark.parametrize("limits", [SLOW_WRITES, SLOW_READS], ids=["writes", "reads"])
def test_the_time_between_bursts_is_of_no_use_to_them(size, limits):
    bursts = [row for hour in range(3) for row in burst(hour * HOUR_S)]
    assert restored(size(bursts, *limits)) == 3 * restored(size(burst(0), *limits))


@pytest.mark.xslow
@pytest.mark.parametrize("seed", range(12))
def test_requests_that_share_nothing_never_add_restores_in_quiet_times(size, seed):
    dice = random.Random(seed)
    hours = dice.sample(range(24), 3)
    busy = [row for hour in hours for row in burst(hour * HOUR_S, dice.choice([0, 0.125, 0.5]))]
    times = [dice.randrange(-24, 48) * HOUR_S + dice.randrange(600, 3000) for _ in range(20)]
    flags, options = dice.choice([SLOW_WRITES, SLOW_READS])
    flags += dice.choice(["", " --bytes-per-state 256KiB --prefix-match-unit 64"])
    flags += " --replica-field pod"
    shared = {"backend": "shared"} | {name: options[name] for name in options.keys() - LRU.keys()}
    options = dice.choice([options, shared])
    pods = dice.choice([1, 2])
    busy = [row | {"pod": at % pods} for at, row in enumerate(busy)]
    quiet = [row | {"pod": at % pods} for at, row in enumerate(alone(sorted(times)))]
    day, without = size(busy + quiet, flags, options), size(busy, flags, options)
    assert 0 < restored(day) <= restored(without)


def test_a_day_loses_what_its_peak_cannot_write(size):
    gaps = [0.25 if 10 <= hour < 14 else 2 - math.cos(hour / 4) / 2 for hour in range(0, 24, 2)]
    hours = [burst(2 * at * HOUR_S, gap_s, chats=20) for at, gap_s in enumerate(gaps)]
    day = size([row for hour in hours for row in hour], *SLOW_WRITES)
    peak = size(hours[5], *SLOW_WRITES)
    lost = [one["pools"][1]["disk_skipped_tokens"] for one in (day, peak)]
    assert lost[0] == 2 * lost[1] > 0


def test_a_larger_pool_lets_more_of_a_burst_wait(size):
    rows = [line(at / 100, at, 1024) for at in range(40)]
    rows += [line(HOUR_S + 10 * at, at, 1100) for at in range(40)]
    rows += alone(range(1000, 2000, 10), tokens=1024)  # They push the first turns out of the pool.
    for pool_mib in (4, 16):
        result = size(rows, f"--pool {pool_mib}MiB", SLOW_WRITES[1])
        assert restored(result) == pytest.approx(pool_mib * 1024, abs=512)


def test_a_prompt_that_a_burst_has_lost_is_written_at_its_next_use(size):
    rows = [line(at / 100, at, 1024) for at in range(40)]
    rows += [line(HOUR_S + 10 * at, at % 40, 1100 + 100 * (at // 40)) for at in range(80)]
    result = size(rows, *SLOW_WRITES)
    assert 40 * 1024 < restored(result) < 50 * 1088


def test_times_that_are_rounded_to_minutes_make_no_bursts(size):
    steady = burst(0, gap_s=2)
    rounded = [row | {"timestamp": row["timestamp"] // 60 * 60} for row in steady]
    assert restored(size(rounded, *SLOW_WRITES)) == restored(size(steady, options=LRU))


def test_the_advice_names_the_drive_writes_of_the_present_and_of_the_advised_limit(size):
    result = size(burst(0), "--disk auto", SLOW_WRITES[1])
    disk, span_s = result["recommended_disk_bytes"], 119 * 0.25
    now, advised = MIB * DAY_S / disk, 50 * MIB / span_s * DAY_S / disk
    assert result["disk_drive_writes_per_day"] == pytest.approx(now)
    assert result["recommended_disk_drive_writes_per_day"] == pytest.approx(advised, rel=0.01)
    shown = [
        float(one.replace(",", "")) for one in re.findall(r"(\S+) on a drive", result["advice"])
    ]
    assert shown == pytest.approx([now, advised], rel=0.01)
    assert "rated for 1 to 3 DWPD" in result["advice"]


def test_the_advised_remedies_bring_the_wear_down_to_the_rating(size):
    advice = size(burst(0, gap_s=2))["advice"]
    drives, rate = re.search(
        r"drives of (.+?) in all.* (?:to|at) (.+?)/s[:,] a pool", advice
    ).groups()
    larger = size(burst(0, gap_s=2), f"--disk {drives.replace(' ', '')}")
    slower = size(burst(0, gap_s=2), options={OPTION: rate})
    for result in (larger, slower):
        assert 2.8 < result["disk_drive_writes_per_day"] <= 3


def test_a_disk_within_its_rating_gets_no_warning_of_wear(size):
    result = size(burst(0) + alone([DAY_S]))
    assert result["disk_drive_writes_per_day"] == pytest.approx(50 / 1024, rel=0.01)
    assert "(DWPD), that is under 0.1 on a drive of 1 GiB" in result["advice"]
    assert "rated" not in result["advice"]
