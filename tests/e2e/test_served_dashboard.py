# SPDX-License-Identifier: Apache-2.0
"""The dashboard's first screen for a real server, which a real Prometheus scrapes."""

import contextlib
import os
import signal

import pytest
from prometheus_rig import FIRST_SCREEN, HEALTHY, Prometheus, eventually, needs_prometheus
from served import running, umbp
from served_checks import DISK, new_prompt
from served_cpu import on_a_cpu
from served_models import checkpoint
from tiny_models import LLAMA

from umbp.backends.lookup.sockets import listener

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
        assert prometheus.panel("Capacity misses") == LARGE_ENOUGH
        assert 0 < prometheus.panel("Pool in use")["pool"] < 0.01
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
        assert prometheus.panel("Capacity misses") == LARGE_ENOUGH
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
        finally:
            os.kill(pool_server, signal.SIGKILL)
