# SPDX-License-Identifier: Apache-2.0
"""Replicas may start, stop and restart within a log."""

import json
import random

import pytest
from request_logs import json_lines
from selection import xslow_but

from umbp.cli.main import main

FLEETS = {
    "fixed": (4, lambda at: range(4)),
    "one at a time": (1, lambda at: [at // 1300]),
    "rolling": (4, lambda at: [pod + 4 * (at > 1500 + 100 * pod) for pod in range(4)]),
    "blue and green": (4, lambda at: range(4 * (at > 1900), 4 + 4 * (at > 1500))),
    "same names": (4, lambda at: [pod for pod in range(4) if (at - 1200) // 300 != pod]),
    "burst": (3, lambda at: range(6 if 1500 < at < 2200 else 3)),
    "scale down": (4, lambda at: range(4 if at < 2700 else 2)),
}
"""How many replicas usually run, and those that run at a time."""


def traffic(running, *, has_router=True, chats=160):
    """Returns the rows, and the tokens that engines with unlimited pools would find."""
    choose, rows, found = random.Random(2), [], 0
    for chat in range(chats):
        at, tokens, pod, left = choose.randrange(3600), 0, None, {}
        for _ in range(5):
            tokens += choose.randrange(100, 300)
            if not has_router or pod not in running(at):
                pod = choose.choice(running(at))
            kept, since = left.get(pod, (0, at))
            found += kept // 64 * 64 * all(pod in running(time) for time in range(since, at))
            left[pod] = tokens + 49, at
            row = {"timestamp": at, "session_id": chat, "input_length": tokens}
            rows.append(row | {"output_length": 50, "pod": f"vllm-{pod}"})
            at += choose.randrange(30, 200)
    return sorted(rows, key=lambda row: row["timestamp"]), found


@pytest.fixture
def size(tmp_path, capsys):
    def size(rows, *flags):
        (tmp_path / "log").write_text(json_lines(rows))
        fixed = ["--bytes-per-token", "1KiB", "--gpu-tokens", "0", "--pool", "1GiB", "--json"]
        fixed += ["--config", '{"eviction_policy": "lru"}']  # It needs no replay for each size.
        assert main(["size", str(tmp_path / "log"), *fixed, *flags]) == 0
        return json.loads(capsys.readouterr().out)

    return size


@pytest.mark.slow
@pytest.mark.parametrize("fleet", xslow_but(FLEETS, "rolling"))
def test_a_router_is_not_blamed_for_replicas_that_stop(size, fleet):
    usual, running = FLEETS[fleet]
    rows, found = traffic(running)
    result = size(rows)
    assert (result["replicas"], result["doubtful"]) == (usual, False)
    assert result["pools"][-1]["restored_tokens"] == found
    assert ("Keep your routing" in result["advice"]) is (usual > 1)
    assert ("start, stop or restart" in str(result["warnings"])) is (fleet != "fixed")


@pytest.mark.xslow
@pytest.mark.parametrize("fleet", ["rolling", "same names"])
def test_a_load_balancer_is_still_noticed_and_a_restart_loses_the_pool(size, fleet):
    rows, found = traffic(FLEETS[fleet][1], has_router=False)
    result = size(rows)
    assert (result["replicas"], result["pools"][-1]["restored_tokens"]) == (4, found)
    assert "Use a router" in result["advice"]


@pytest.mark.xslow
def test_idle_replicas_have_not_stopped(size):
    rows, found = traffic(lambda _: range(12), chats=60)
    result = size(rows)
    assert (result["replicas"], result["routing"]) == (12, "sticky")
    assert result["pools"][-1]["restored_tokens"] == found


@pytest.mark.xslow
def test_a_file_without_times_may_list_one_replica_after_the_other(size):
    rows = sorted(traffic(FLEETS["fixed"][1])[0], key=lambda row: row["pod"])
    result = size([{name: row[name] for name in list(row)[1:]} for row in rows])
    assert result["replicas"] == 4


@pytest.mark.xslow
def test_each_server_of_a_rollout_has_its_data_parallel_engines(size, tmp_path):
    (tmp_path / "serve.yaml").write_text(
        "data-parallel-size: 2\nkv-transfer-config: {kv_connector: UMBPConnector}"
    )
    rows, found = traffic(FLEETS["rolling"][1])
    result = size(rows, "--config", str(tmp_path / "serve.yaml"))
    assert (result["replicas"], result["pools"][-1]["restored_tokens"]) == (8, found)
    assert "Keep your routing" in result["advice"]
