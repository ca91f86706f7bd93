# SPDX-License-Identifier: Apache-2.0
"""``umbp size`` for engines with a disk, and for several replicas."""

import json
import random
import re
import tempfile

import pytest
import yaml
from request_logs import table

from umbp.backends.sharing.address import parse_address
from umbp.backends.sharing.settings import PoolSettings
from umbp.cli.main import EXIT_USAGE, main

pytestmark = pytest.mark.slow

MIB = 1 << 20
LRU = {"eviction_policy": "lru"}
DISK = {"total_capacity_bytes": "4MiB", "disk_path": "kv", "disk_capacity_bytes": "1GiB"}
DISTRIBUTED = {"backend": "distributed", "master_address": "127.0.0.1:1", "trust_network": True}
DISTRIBUTED |= {"io_engine_host": "127.0.0.1", "peer_service_port": 1}


def chats(**fields):
    """24 conversations take turns. Each field is a function of conversation and request."""
    order = list(range(24)) * 4
    random.Random(1).shuffle(order)
    return [
        {"timestamp": at, "session_id": chat, "input_length": 400 + 200 * order[:at].count(chat)}
        | {"output_length": 50}
        | {name: field(chat, at) for name, field in fields.items()}
        for at, chat in enumerate(order)
    ]


def stays(chat, _):
    return chat % 4


def moves(_, at):
    return at % 4


@pytest.fixture
def size(tmp_path, capsys):
    def size(flags="", rows=None, options=None, serve=None, *, as_json=True, status=0):
        log, config = tmp_path / "log.csv", tmp_path / "serve.yaml"
        log.write_text(table(rows or chats()))
        transfer = {"kv_connector": "UMBPConnector", "kv_connector_extra_config": options or {}}
        config.write_text(yaml.safe_dump({"kv-transfer-config": transfer, **(serve or {})}))
        command = f"size {log} --config {config} --bytes-per-token 1KiB --gpu-tokens 2000 {flags}"
        assert main(command.split() + ["--json"] * as_json) == status
        printed = capsys.readouterr()
        return json.loads(printed.out) if as_json and not status else printed

    return size


def restored(result):
    return result["pools"][1]["restored_tokens"]


def found(result, routing):
    return [row["gpu_tokens"] + row["restored_tokens"] for row in result["routings"][routing]]


# ---------------------------------------------------------------- what umbp saves


def few_return(count):
    """Of 200 questions, this many get a second turn."""
    turns = [(chat, 400) for chat in range(200)] + [(chat, 500) for chat in range(count)]
    return [
        {"timestamp": at, "session_id": chat, "input_length": length, "output_length": 1}
        for at, (chat, length) in enumerate(turns)
    ]


def test_the_advice_names_the_share_of_what_vllm_would_compute_without_umbp(size):
    result = size("--disk auto", options={"total_capacity_bytes": "4MiB"})
    without = result["pools"][0]
    assert without["gpu_tokens"] > 0
    for row in (*result["pools"], *result["disks"], result["configured"]):
        saved = 1 - row["computed_tokens"] / without["computed_tokens"]
        assert row["prefill_share_saved"] == pytest.approx(saved)
    sizes = {row["pool_bytes"]: row for row in result["pools"]}
    advised = sizes[result["recommended_pool_bytes"]], result["configured"], result["disks"][-1]
    shares = re.findall(r"saves (\S+) of the prefill", result["advice"])
    advised += (result["within_drive_rating"],)
    assert shares == [f"{row['prefill_share_saved']:.1%}" for row in advised]
    assert not result["hardly_helps"]


@pytest.mark.xslow
@pytest.mark.parametrize("flags", ["", "--disk auto", "--pool 1MiB", "--replicas 2"])
def test_a_small_gain_gets_no_advice_to_use_a_size(size, flags):
    result = size(f"{flags} --prefill-tokens-per-second 100", few_return(5))
    assert result["hardly_helps"]
    assert result["advice"].startswith(
        "umbp hardly helps with this traffic: even an unlimited pool saves only 2.3% of the "
        "prefill, 19 of 825 s"
    )
    assert not re.search(r"Use \d|is enough|Omit", result["advice"])
    assert bool(result["recommended_pool_bytes"]) == ("--pool" not in flags)
    assert bool(result["recommended_disk_bytes"]) == ("--disk" in flags)


@pytest.mark.xslow
def test_a_gain_of_a_twentieth_is_worth_a_pool(size):
    assert size(rows=few_return(11))["advice"].startswith("umbp hardly helps")
    assert size(rows=few_return(12))["advice"].startswith("Use ")


@pytest.mark.xslow
def test_the_traffic_is_not_blamed_for_what_the_routing_loses(size):
    rows = few_return(200)
    for at, row in enumerate(rows):
        row["replica"] = (row["session_id"] + (at >= 205)) % 2
    advice = size("--replica-field replica", rows)["advice"]
    assert advice.startswith("umbp hardly helps as configured")
    assert "Use a router" in advice


# ---------------------------------------------------------------- disks


def test_a_large_disk_restores_all_and_needs_only_a_small_pool(size):
    plain, disk = size("--pool 4MiB"), size(options=DISK)
    best = plain["pools"][-1]["restored_tokens"]
    assert restored(plain) < best / 2 < disk["configured"]["disk_tokens"]
    assert disk["configured"]["restored_tokens"] == restored(disk) == best
    # The longest request has 1,049 tokens.
    assert (disk["recommended_pool_bytes"], disk["warnings"]) == (1.5 * MIB, [])
    assert (plain["disk_bytes"], plain["disks"], plain["routings"]) == (0, [], {})
    assert size("--pool 4MiB --disk none", options=DISK)["pools"] == plain["pools"]


def test_it_recommends_the_smallest_disk_that_is_nearly_as_good_as_any(size):
    result = size("--disk auto")
    *_, before, last = result["disks"]
    assert last["disk_bytes"] == result["recommended_disk_bytes"] == result["disk_bytes"]
    best = result["pools"][-1]["restored_tokens"]
    assert last["restored_tokens"] >= 0.95 * best > before["restored_tokens"]
    assert f"a disk of {result['disk_bytes'] // MIB} MiB is enough" in result["advice"]
    listed = size("--disk 8MiB,1GiB,1TiB", options=DISK)
    assert ([row["disk_bytes"] // MIB for row in listed["disks"]]) == [8, 1 << 10, 1 << 20]
    assert listed["disk_bytes"] == 1 << 30


def test_a_disk_below_the_pool_changes_nothing(size):
    result = size("--pool 4MiB", options=DISK | {"disk_capacity_bytes": "1MiB"})
    lru = size("--pool 4MiB", options=LRU)
    assert restored(result) == restored(size("--pool 4MiB")) > restored(lru)
    (warning,) = result["warnings"]
    assert "a disk of 1 MiB is too small to help a pool of 4 MiB; enlarge" in warning
    assert "A disk of 1 MiB is not worth having" in result["advice"]
    assert result["recommended_disk_bytes"] > 4 * MIB


@pytest.mark.parametrize(
    ("options", "expected"),
    [
        ({"disk_write_bytes_per_s": "100KiB"}, "the disk falls behind"),
        ({"total_capacity_bytes": "1MiB"}, "a pool of 1 MiB cannot hold the longest request"),
    ],
)
def test_it_warns_if_the_disk_may_not_get_all_blocks(size, options, expected):
    assert f"warning: {expected}" in size(options=DISK | options, as_json=False).err


def paced(rate, options=DISK):
    """The GPU computes 1,024 tokens of 1 KiB in a second, so a disk pays from 1 MiB/s."""
    flags = "--time-format s --prefill-tokens-per-second 1024 --disk-read-bytes-per-second"
    return f"{flags} {rate}", None, options


def test_it_names_the_rate_from_which_a_disk_pays_and_what_it_has_assumed(size):
    assumed, given = size(options=DISK), size("--prefill-tokens-per-second 1024", options=DISK)
    assert assumed["disk_pays_from_bytes_per_s"] == 35_000 << 10
    assert "35,000 tokens a second, assuming an 8B model on an H200" in assumed["advice"]
    assert "reads at least 1 MiB/s (1 KiB for each of 1,024 tokens a second)" in given["advice"]
    row = given["configured"]
    in_memory, both = row["restored_tokens"] - row["disk_tokens"], row["restored_tokens"]
    text = size("--prefill-tokens-per-second 1024", options=DISK, as_json=False).out
    assert f" {in_memory / 1024:.0f} to {both / 1024:.0f} s" in text


def test_a_disk_that_is_slower_than_the_gpu_saves_nothing(size):
    slow, fast = size(*paced("1023KiB/s")), size(*paced("1MiB"))
    in_memory = restored(size("--pool 4MiB"))
    assert slow["configured"]["prefill_seconds_saved"] == in_memory / 1024
    assert slow["configured"]["disk_skipped_tokens"] == fast["configured"]["disk_tokens"] > 0
    assert (slow["recommended_disk_bytes"], fast["warnings"]) == (None, [])
    assert slow["recommended_pool_bytes"] == size()["recommended_pool_bytes"]
    assert "Remove the disk" in slow["advice"]
    assert "the result counts no restore from it" in slow["warnings"][0]


def test_with_disk_restore_always_a_slow_disk_saves_gpu_time_but_no_ttft(size):
    result = size(*paced("1023KiB/s", options=DISK | {"disk_restore": "always"}))
    assert result["configured"] == size(*paced("1MiB"))["configured"]
    assert "raise the TTFT" in result["warnings"][0]


@pytest.mark.xslow
def test_a_disk_restores_no_more_than_it_reads_in_the_time_of_the_log(size):
    flags = "--pool 2MiB --time-format ms --disk-read-bytes-per-second 64MiB"
    result = size(flags, options=DISK)
    # Reads that the pool has room for may also wait until the log has ended.
    in_time, in_pool = 64 * 1024 * 0.095, 2 * 1024
    assert in_time < result["pools"][1]["disk_tokens"] <= in_time + in_pool
    assert "reading is too slow" in result["warnings"][0]
    # One of four disks has nearly all the work, and the others cannot read for it.
    rows = chats(pod=lambda chat, _: chat if chat < 4 else 0)
    assert size(flags, rows, DISK)["pools"][1]["disk_tokens"] < 1.2 * in_time + in_pool


def test_a_disk_restores_only_the_share_that_it_writes_in_the_time_of_the_log(size):
    fast = size(options=DISK | LRU)
    rate = fast["unlimited_pool_bytes"] // 95 // 4
    slow = size(options=DISK | LRU | {"disk_write_bytes_per_s": rate})["configured"]
    # What still waits for its write cannot be read.
    assert 0.2 < slow["disk_tokens"] / fast["configured"]["disk_tokens"] < 0.25


@pytest.mark.parametrize("options", [{}, {"backend": "memory"}, {"backend": "embedded"}])
def test_it_names_its_backend_and_says_if_it_has_assumed_that(size, options):
    backend, printed = options.get("backend", "memory"), size(options=options, as_json=False).out
    (line,) = (one for one in printed.splitlines() if one.startswith(f"backend {backend}"))
    assert ("--config" in line) == (not options)
    assert size(options=options)["backend"] == backend


def test_a_backend_without_a_disk_refuses_the_flag(size):
    printed = size("--disk 1GiB", options={"backend": "standalone"}, status=EXIT_USAGE)
    assert "backend standalone has no disk" in printed.err


# ---------------------------------------------------------------- replicas


@pytest.mark.xslow
def test_the_result_is_the_sum_of_the_pods_own_logs(size):
    rows = chats(pod=stays)
    whole = size("--pool 1MiB", rows)
    parts = [size("--pool 1MiB", [one for one in rows if one["pod"] == pod]) for pod in range(4)]
    assert (whole["replicas"], whole["routing"]) == (4, "sticky")
    assert 0 < restored(whole) == sum(map(restored, parts))
    assert whole["unlimited_pool_bytes"] == max(part["unlimited_pool_bytes"] for part in parts)
    assert "Keep your routing" in whole["advice"]


@pytest.mark.xslow
def test_it_advises_for_one_engine_and_names_the_choice(size):
    one, four = size(options=LRU), size(options=LRU, serve={"data_parallel_size": 4})
    assert four["recommended_pool_bytes"] <= one["recommended_pool_bytes"] / 3
    assert four["pools"] == four["routings"]["sticky"] == size("--replicas 4", None, LRU)["pools"]
    sticky, spread, shared = (found(four, name)[-1] for name in ("sticky", "spread", "shared"))
    assert sticky == shared > 2 * spread
    for words in ("for each engine", "Use a router", "backend shared", "distributed", "X-data"):
        assert words in four["advice"]


@pytest.mark.xslow
@pytest.mark.parametrize(
    ("fields", "serve", "flags", "engines", "warning"),
    [
        ({"pod": stays}, {"data-parallel-size": 2}, "", 8, "give --replicas 4"),
        ({"pod": stays}, {"data-parallel-size": 4}, "", 16, "give --replicas 4"),
        ({"pod": stays}, {"data-parallel-size": 4}, "--replicas 4", 4, "in place of the 16"),
        ({"pod": stays}, {"data-parallel-size": 4, "data-parallel-rank": 0}, "", 4, "read 'pod'"),
        ({"pod": lambda *_: "a"}, {"data-parallel-size": 4}, "", 4, None),
        ({"replica": stays}, {"data-parallel-size": 4}, "", 4, "give --replicas 16"),
        ({"dp_rank": stays}, {"data-parallel-size": 4}, "", 4, "read 'dp_rank'"),
        ({"dp_rank": lambda *_: 0}, {"data-parallel-size": 4}, "", 1, None),
        ({"pod": stays}, {}, "--replicas 1", 1, "in place of the 4"),
        ({"pod": lambda chat, at: chat % 2 + at // 48 * 2}, {}, "", 2, "usually 2 of its 4"),
        ({"box": stays}, {}, "--replica-field box", 4, None),
        ({}, {"data-parallel-size": 4}, "--replicas 2", 2, "follow from data-parallel-size"),
    ],
)
def test_flag_log_and_configuration_give_the_engines(size, fields, serve, flags, engines, warning):
    result = size(f"--pool 1MiB {flags}", chats(**fields), LRU, serve)
    assert result["replicas"] == engines
    assert warning in result["warnings"][-1] if warning else not result["warnings"]


@pytest.mark.xslow
@pytest.mark.parametrize(
    ("pod", "routing"), [(moves, "spread"), (lambda chat, at: (chat + (at > 70)) % 4, "logged")]
)
def test_the_table_follows_the_routing_of_the_log(size, pod, routing):
    result = size("--pool 16MiB", chats(pod=pod))
    assert (result["routing"], result["pools"]) == (routing, result["routings"][routing])
    assert found(result, routing)[1] < found(result, "sticky")[1]
    assert "of the later turns go to another engine. Use a router" in result["advice"]


@pytest.mark.xslow
def test_a_shared_backend_is_sized_as_it_is_configured(size):
    rows = chats(pod=moves)
    own = size("--pool 3MiB", rows)["routings"]
    standalone = size("--pool 12MiB", rows, {"backend": "standalone"})
    distributed = size("--pool 3MiB", rows, DISTRIBUTED)
    assert restored(standalone) == own["shared"][1]["restored_tokens"]
    assert restored(distributed) == own["distributed"][1]["restored_tokens"] < restored(standalone)
    assert standalone["routings"]["sticky"][1] | {"pool_bytes": 3 * MIB} == own["sticky"][1]


@pytest.mark.xslow
def test_backend_shared_is_sized_like_standalone(size):
    serve, options = {"data-parallel-size": 4}, {"backend": "shared", "capacity_bytes": "12MiB"}
    shared = size("", None, options, serve)
    standalone = size("", None, options | {"backend": "standalone", "auto_start": True}, serve)
    assert shared == standalone | {"backend": "shared"} != standalone
    assert (shared["routing"], shared["configured"]["pool_bytes"]) == ("shared", 12 * MIB)
    assert "for all engines" in shared["advice"]
    large = size("", None, options | {"capacity_bytes": "1GiB"}, serve)
    assert large["advice"].endswith("Keep the shared pool: its engines need no router.")
    assert size("", None, {"backend": "shared"}, serve)["configured"] is None


def shared_disk(**options):
    sizes = {"capacity_bytes": "8MiB", "disk_capacity_bytes": "16MiB"}
    return {"backend": "shared", "disk_path": "kv"} | sizes | options


@pytest.mark.parametrize(("write_kib", "read_kib"), [(1024, 1024), (10, 1024), (1024, 16)])
def test_a_shared_disk_has_the_size_and_the_rates_of_the_engines_disks(size, write_kib, read_kib):
    def sized(options, engines):
        rate = {"disk_write_bytes_per_s": engines * write_kib << 10}
        flags = "--prefill-tokens-per-second 1 --disk-read-bytes-per-second "
        return size(f"{flags}{engines * read_kib}KiB", chats(pod=moves), options | rate)

    def hits(result, routing, pool_bytes):
        (row,) = (one for one in result["routings"][routing] if one["pool_bytes"] == pool_bytes)
        return row["restored_tokens"], row["disk_tokens"], row["disk_skipped_tokens"]

    own = sized(DISK | {"total_capacity_bytes": "2MiB", "disk_capacity_bytes": "4MiB"}, 1)
    shared = sized(shared_disk(), 4)
    for routing in ("sticky", "spread", "shared"):
        assert hits(own, routing, 2 * MIB) == pytest.approx(hits(shared, routing, 8 * MIB), abs=2)
    restored_tokens, from_disk, skipped = hits(shared, "shared", 8 * MIB)
    assert shared["configured"]["disk_tokens"] == from_disk > 0
    assert bool(skipped) == (min(write_kib, read_kib) < 1024)
    in_memory = size(f"--pool {int(16 * MIB * 0.99)}", chats(pod=moves), {"backend": "shared"})
    assert restored_tokens + skipped == restored(in_memory)
    assert hits(own, "distributed", 2 * MIB)[1] == 0


def test_with_disks_it_advises_backend_shared_and_the_size_of_its_disk(size):
    serve, shared = {"data-parallel-size": 4}, "Without a router, use backend shared on one host"
    advice = size(options=DISK | {"disk_capacity_bytes": "2GiB"}, serve=serve)["advice"]
    assert f"{shared} (with a disk of 8 GiB)" in advice
    worn = size(options=DISK, serve=serve)["advice"]
    each_kib = int(re.search(r"lower the limit on writes to (\d+) KiB/s", worn)[1])
    assert (
        f'{shared} (with a disk of 4 GiB; set "disk_write_bytes_per_s": "{4 * each_kib}KiB")'
        in worn
    )


def test_a_shared_pool_before_a_disk_needs_room_for_a_request_of_each_engine(size):
    options = shared_disk(capacity_bytes="2MiB", disk_capacity_bytes="1GiB")
    result = size("--replicas 4", options=options)
    assert result["recommended_pool_bytes"] == 6 * MIB
    assert "cannot hold the longest request once for each engine" in result["warnings"][0]


@pytest.mark.xslow
def test_an_engine_that_only_joins_a_server_is_sized_by_that_server(size, tmp_path):
    with tempfile.TemporaryDirectory() as folder:
        joins = {"backend": "shared", "address": f"unix://{folder}/pool.sock"}
        assert size("--replicas 4 --disk auto", options=joins)["configured"] is None
        own = shared_disk(disk_path=str(tmp_path))
        sizes = {"capacity_bytes": 8 * MIB, "disk_capacity_bytes": 16 * MIB}
        PoolSettings(disk_path=str(tmp_path), **sizes).write(parse_address(joins["address"]))
        joined, started = (size("--replicas 4", options=one) for one in (joins, own))
    # Only the way to lift the write budget differs.
    flag, option = "give umbp serve shared --disk-write-bytes-per-s 1GiB", "disk_write_bytes_per_s"
    assert flag in joined["advice"]
    joined["advice"] = joined["advice"].replace(flag, f'set "{option}": "1GiB"')
    assert joined == started


def test_it_warns_that_a_shared_pool_ends_at_its_host(size):
    result = size("--pool 8MiB", chats(pod=stays), {"backend": "shared"}, {"data-parallel-size": 2})
    assert "one pool for all 8 engines, but backend shared has one for" in result["warnings"][-1]


def test_engines_that_need_no_pool_with_a_router_still_compare_routings(size):
    result = size("--replicas 24", options=LRU)
    assert result["recommended_pool_bytes"] is None
    assert found(result, "shared")[-2] > 5 * found(result, "spread")[-2]


@pytest.mark.xslow
def test_recurrent_state_takes_room_on_each_disk(size):
    flags = "--replicas 2 --pool 2MiB --disk 12MiB --prefix-match-unit 64 --bytes-per-state"
    small, large = size(f"{flags} 1KiB"), size(f"{flags} 1MiB")
    assert 0 < restored(large) < restored(small)
    assert found(large, "spread")[-1] < found(large, "distributed")[-1]


@pytest.mark.xslow
def test_the_text_has_a_table_for_pools_disks_and_routings(size):
    result = size("--replicas 2", options=DISK)
    lines = size("--replicas 2", options=DISK, as_json=False).out.splitlines()
    assert (
        "2 engines, by --replicas; sticky routing keeps each conversation on its engine" in lines[2]
    )
    heads = [line.split()[:2] for line in lines if line.startswith(("pool ", "disk "))]
    assert heads == [["pool", "on"], ["disk", "on"], ["pool", "sticky"]]
    total = result["pools"][0]["gpu_tokens"] + result["pools"][0]["computed_tokens"]
    shares = [f"{found(result, name)[-1] / total:.1%}" for name in result["routings"]]
    assert ["unlimited", *shares] in [line.split() for line in lines]
