# SPDX-License-Identifier: Apache-2.0
"""``umbp size`` advises one limit on writes, and compares its disk with none."""

import json
import random
import re

import pytest
from request_logs import json_lines

from umbp.cli.main import main
from umbp.utils.values import parse_size

pytestmark = pytest.mark.slow

OPTION = "disk_write_bytes_per_s"
EPOCH_S, DAY_S = 1_798_588_800, 86_400
RAISE, LOWER = rf'set "{OPTION}": "(\w+)"', r"lower the limit on writes to (.+?)/s"


def chats(quiet_s=0):
    """In ten minutes, about 100 KiB of new KV come in each second."""
    dice, turns = random.Random(1), []
    for chat in range(60):
        time_s, tokens = dice.uniform(0, 500), dice.randint(500, 1200)
        for _ in range(dice.choice([1, 2, 3, 6])):
            turns.append((time_s, chat, tokens))
            time_s, tokens = time_s + dice.uniform(20, 60), tokens + 100
    return [
        {"timestamp": EPOCH_S + time_s, "session_id": chat, "input_length": tokens}
        for time_s, chat, tokens in sorted(turns) + [(quiet_s, -1, 10)] * bool(quiet_s)
    ]


@pytest.fixture
def size(tmp_path, capsys):
    def size(disk="none", limit="1GiB", pool="4MiB", rows=None, **options):
        (tmp_path / "log").write_text(json_lines(rows or chats()))
        flags = f"--json --bytes-per-token 1KiB --gpu-tokens 2000 --pool {pool} --disk {disk}"
        config = json.dumps(options | ({OPTION: limit} if limit else {}))
        assert main(["size", str(tmp_path / "log"), *flags.split(), "--config", config]) == 0
        result = json.loads(capsys.readouterr().out)
        result["text"] = " ".join([*result["warnings"], result["advice"]])
        return result

    return size


def saved(result):
    return result["pools"][1]["prefill_share_saved"]


@pytest.mark.parametrize("policy", ["prefix", "lru"])
def test_a_disk_only_adds_to_the_hits_of_its_pool(size, policy):
    without = saved(size(eviction_policy=policy))
    starved, slow, fast = (
        size("1GiB", limit, eviction_policy=policy) for limit in (1, "50KiB", "1GiB")
    )
    assert 0 < without == saved(starved) < saved(slow) < saved(fast)
    assert slow["without_disk"]["prefill_share_saved"] == without
    small = size("1MiB,4MiB,8MiB", eviction_policy=policy)
    shares = [row["prefill_share_saved"] for row in small["disks"]]
    assert without == shares[0] <= shares[1] < shares[2]


@pytest.mark.parametrize("limit", ["1KiB", "1GiB"])
@pytest.mark.parametrize("disk", ["64MiB", "1GiB", "2GiB", "8GiB"])
def test_a_run_that_follows_the_advice_gets_what_it_says_and_no_further_limit(size, disk, limit):
    first, without = size(disk, limit), saved(size())
    advised = re.findall(RAISE, first["text"]) + re.findall(LOWER, first["text"])
    assert "raise" not in first["text"]
    assert len(advised) == (limit == "1KiB" or disk in ("1GiB", "2GiB"))
    for rate in advised:
        second = size(disk, rate)
        assert not re.search(f"{RAISE}|{LOWER}|raise", second["text"])
        assert (
            f"then saves {saved(second):.1%} of the prefill, instead of {saved(first):.1%}, and "
            f"{without:.1%} without a disk"
        ) in first["advice"]


def test_a_limit_is_raised_only_as_far_as_the_drive_lasts(size):
    low, high = size("2GiB", "1KiB"), size("2GiB")
    rate = low["recommended_disk_write_bytes_per_s"]
    assert rate <= parse_size(re.search(LOWER, high["advice"])[1])
    at_rating = size("2GiB", rate)
    assert 2.8 < at_rating["disk_drive_writes_per_day"] <= 3
    assert (
        f"To save {saved(high):.1%}, it would need a drive for write-heavy" in at_rating["advice"]
    )


@pytest.mark.parametrize("backend", ["memory", "shared"])
def test_the_default_budget_is_named_only_where_it_costs_hits(size, backend):
    default, lifted = (size("1GiB", limit, backend=backend) for limit in (None, "1GiB"))
    within, without = (
        default[name]["prefill_share_saved"] for name in ("within_write_budget", "without_disk")
    )
    lasts = 3 / default["disk_drive_writes_per_day"]
    assert within - without == pytest.approx(lasts * (saved(lifted) - without), abs=0.001)
    assert f"saves about {within:.1%} of the prefill" in default["advice"]
    assert f'To lift it, set "{OPTION}": "1GiB"' in default["advice"]
    for free in (lifted, size("8GiB", None, backend=backend)):
        assert "budget" not in free["text"]
        assert free["within_write_budget"] is None


def test_quiet_hours_allow_a_higher_limit_in_the_busy_ones(size):
    limit = size("16MiB", rows=chats(quiet_s=DAY_S))["within_drive_rating"][OPTION]
    assert limit * DAY_S > 10 * 3 * parse_size("16MiB")
    assert 2.8 < size("16MiB", limit, rows=chats(quiet_s=DAY_S))["disk_drive_writes_per_day"] <= 3


def test_a_disk_that_gains_little_within_its_rating_is_not_worth_having(size):
    advice, without = size("64MiB")["advice"], saved(size())
    rate = re.search(r"not worth having: within the rating, at (.+?)/s", advice)[1]
    rated = saved(size("64MiB", rate))
    assert f"saves {rated:.1%} of the prefill, and {without:.1%} without a disk" in advice
    assert "remove the disk" in advice


def test_a_disk_behind_a_pool_that_is_large_enough_is_not_worth_having(size):
    assert "A disk of 8 GiB is not worth having" in size("8GiB", pool="64MiB")["advice"]
    assert "worth having" not in size("8GiB")["advice"]
