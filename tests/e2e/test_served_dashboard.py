# SPDX-License-Identifier: Apache-2.0
"""The dashboard's first screen for a real server, which a real Prometheus scrapes."""

import contextlib
import os
import signal

import pytest
from prometheus_rig import FIRST_SCREEN, HEALTHY, Prometheus, eventually, needs_prometheus
from served import running, umbp
from served_checks import DISK, new_prompt, status
from served_cpu import on_a_cpu
from served_models import checkpoint
from tiny_models import LLAMA

from umbp.backends.lookup.sockets import listener
from umbp.connector.reporting.size_verdict import SizeVerdict

pytestmark = [pytest.mark.xslow, needs_prometheus, pytest.mark.timeout(1200)]

PROMPT_TOKENS = 650
STAY = "How long the pool keeps KV"
LARGE_ENOUGH = {"size": "Large enough", "of prefill tokens": 0}


@contextlib.contextmanager
def scraped(flags, folder):
    with running(on_a_cpu(checkpoint(LLAMA), flags), folder) as server:
        job = {"static_configs": [{"targets": [f"127.0.0.1:{server._port}"]}]}
        with Prometheus(folder, job) as prometheus:
            eventually(lambda: "OK" in prometheus.panel("State").values(), True)
            yield server, prometheus


def has_shares(prometheus, prompt_count, **tokens):
    shares = {name: count / (prompt_count * PROMPT_TOKENS) for name, count in tokens.items()}
    shares["computed"] = 1 - sum(shares.values())
    expected = pytest.approx(shares, abs=0.005)
    eventually(lambda: prometheus.panel("Prompt tokens by source"), expected)


def shown_pool_share(prometheus, found):
    """Returns the share of the pool in use, once the panel agrees with this status."""
    share = found["pool"]["used_bytes"] / found["pool"]["capacity_bytes"]
    eventually(lambda: prometheus.panel("Pool in use")["pool"], pytest.approx(share))
    return share


def agrees_with_status(server, prometheus):
    """Returns the verdict."""
    tokens = server.metric("vllm:prompt_tokens_total")
    eventually(lambda: server.metric("vllm:umbp_recent_prompt_tokens"), tokens)
    found = status(server)
    verdict = SizeVerdict[found["size"]["verdict"].upper()].words
    capacity = pytest.approx(found["size"]["prefill_shares"]["capacity"])
    shown = {"size": verdict, "of prefill tokens": capacity}
    eventually(lambda: prometheus.panel("Capacity misses"), shown)
    for traffic in (found["last_hour"], found["since_start"]):
        tokens = traffic["prompt_tokens"]
        count = sum(tokens.values()) / PROMPT_TOKENS
        has_shares(prometheus, count, GPU=tokens["gpu"], pool=tokens["pool"], disk=tokens["disk"])
    shown_pool_share(prometheus, found)
    assert {one["name"] for one in found["faults"]} == prometheus.alerts()
    return verdict


def test_the_default_options_leave_no_panel_empty(tmp_path):
    connector = {"kv_connector": "UMBPConnector", "kv_role": "kv_both"}
    with scraped({"kv-transfer-config": connector}, tmp_path) as (server, prometheus):
        tokens = new_prompt(PROMPT_TOKENS)
        server.answer(tokens)
        on_gpu = server.answer(tokens).cached
        server.forget()
        restored = server.answer(tokens).cached
        assert min(on_gpu, restored) > 600

        has_shares(prometheus, 3, GPU=on_gpu, pool=restored, disk=0)
        assert prometheus.empty_panels(FIRST_SCREEN) == []
        (hit_rate,) = prometheus.panel("Hit rate").values()
        assert hit_rate == pytest.approx(restored / (3 * PROMPT_TOKENS - on_gpu), abs=0.005)
        assert prometheus.panel(STAY) == {"on average": "Hardly any evictions"}
        eventually(lambda: prometheus.panel("Capacity misses"), LARGE_ENOUGH)
        assert 0 < shown_pool_share(prometheus, status(server)) < 0.1
        assert prometheus.panel("State") == HEALTHY | {"disk": "No disk"}
        assert not any(prometheus.panel("Failures").values())
        assert not prometheus.alerts()


def test_two_engines_with_a_shared_pool_and_a_disk(tmp_path, tmp_path_factory):
    socket = tmp_path_factory.mktemp("pool") / "s"
    pool = {"backend": "shared", "capacity_bytes": "8MiB", "address": f"unix://{socket}"}
    connector = umbp(disk_restore="always", **pool, **DISK)
    del connector["kv_connector_extra_config"]["total_capacity_bytes"]
    flags = {"kv-transfer-config": connector, "data-parallel-size": 2, "api-server-count": 1}
    with scraped(flags, tmp_path) as (server, prometheus):
        prompts = [new_prompt(PROMPT_TOKENS) for _ in range(14)]
        server.replica = 0
        for tokens in prompts:
            server.answer(tokens)
        server.forget()
        server.replica = 1
        from_pool, from_disk, on_gpu = (server.answer(prompts[at]).cached for at in (-1, 0, 0))
        assert min(from_pool, from_disk, on_gpu) > 600

        has_shares(prometheus, 17, GPU=on_gpu, pool=from_pool, disk=from_disk)
        eventually(lambda: prometheus.empty_panels(FIRST_SCREEN), [])
        assert prometheus.panel(STAY) == {"on average": "Hardly any evictions"}
        assert agrees_with_status(server, prometheus) == "Large enough"
        in_use = prometheus.panel("Pool in use")
        assert 0 < in_use["disk"] < 0.7 < in_use["pool"] <= 1
        assert prometheus.panel("State") == HEALTHY
        assert not prometheus.alerts()

        pool_server = listener(socket)
        assert pool_server
        os.kill(pool_server, signal.SIGSTOP)
        try:
            server.answer(new_prompt())
            eventually(lambda: prometheus.panel("State")["lookups"] != "OK", True)
            assert any(prometheus.panel("Failures").values())
            faults = {one["name"] for one in status(server)["faults"]}
            assert faults & {"UmbpServerSilent", "UmbpLookupsExpire"}
        finally:
            os.kill(pool_server, signal.SIGKILL)


def test_two_engines_with_too_small_a_pool_say_so_everywhere(tmp_path, tmp_path_factory, capfd):
    socket = tmp_path_factory.mktemp("pool") / "s"
    connector = umbp(backend="shared", capacity_bytes="8MiB", address=f"unix://{socket}")
    del connector["kv_connector_extra_config"]["total_capacity_bytes"]
    flags = {"kv-transfer-config": connector, "data-parallel-size": 2, "api-server-count": 1}
    with scraped(flags, tmp_path) as (server, prometheus):
        prompts = [new_prompt(PROMPT_TOKENS) for _ in range(24)]
        for turn in (0, 1):
            for number, tokens in enumerate(prompts):
                server.replica = (number + turn) % 2
                server.answer(tokens, 1)
        assert agrees_with_status(server, prometheus) == "Too small"
        assert len(status(server)["size"]["engines"]["too_small"]) == 2
        log = []

        def engines_that_say(words):
            log.extend(capfd.readouterr().out.splitlines())
            return len({line.split()[0] for line in log if words in line})

        eventually(lambda: engines_that_say("size of the pool: too small"), 2)
        eventually(lambda: engines_that_say("full; size: too small"), 2)
