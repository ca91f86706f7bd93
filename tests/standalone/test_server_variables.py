# SPDX-License-Identifier: Apache-2.0
"""Inherited variables do not change the pool of a server that umbp starts."""

import json
import os
import signal
from pathlib import Path

import peer_calls
import peer_pool
from peer_process import PeerProcess
from peers import SHARING

from umbp.backends.mori import variables
from umbp.backends.mori.server.address import parse_address

SAFE = {
    "UMBP_DRAM_HUGEPAGE_SIZE": str(2 << 20),
    "UMBP_DRAM_NUMA_NODE": "0",
    "UMBP_DRAM_USE_HUGEPAGES": "1",
    "LOCAL_RANK": "1",
}


def harmful(folder):
    files = folder / "files"
    files.mkdir()
    ssd = {"type": "ssd", "capacity": "256MiB", "path": str(files)}
    tiers = [{"name": "cold", "backends": {"ssd": 1}}]
    policy = {"schema_version": 1, "entry_tier": "cold", "backends": {"ssd": ssd}, "tiers": tiers}
    (folder / "policy.json").write_text(json.dumps(policy))
    return {
        "UMBP_BACKEND_POLICY": str(folder / "policy.json"),
        "UMBP_DISTRIBUTED_DRAM_PAGE_SIZE": str(2 << 20),
        "UMBP_DISTRIBUTED_MEDIUM": "SSD",
        "UMBP_SSD_DIR": str(files),
        "UMBP_WORKLOAD_TRACE_PATH": str(files / "trace"),
    }


def open_and_log(options):
    peer_calls.keep_lookup(None)
    peer_pool.open_pool(options)
    return "\n".join(peer_calls.log_lines(variables.logger.name))


def test_a_server_keeps_all_objects_in_memory_and_the_log_names_the_variables(folder):
    address = parse_address(f"unix://{folder}/own/s.grpc.sock")
    options = {"address": str(address), "auto_start": True, "capacity_bytes": 16 << 20}
    inherited = harmful(folder)
    engine = PeerProcess(SHARING | SAFE | inherited)
    try:
        log = engine.run(open_and_log, options | {"startup_timeout_ms": 30_000})
        names = {f"n{number}": 0 for number in range(50)}
        engine.run(peer_calls.store, names)
        assert engine.run(peer_calls.held, names) == list(names)
        environment = Path(f"/proc/{address.listener()}/environ").read_text().split("\0")
    finally:
        engine.kill()
        if process_id := address.listener():
            os.kill(process_id, signal.SIGKILL)
    assert not list((folder / "files").iterdir())
    assert [name for name in SHARING | SAFE | inherited if name in log] == list(inherited)
    assert {f"{name}={value}" for name, value in SAFE.items()} <= set(environment)
