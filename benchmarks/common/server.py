# SPDX-License-Identifier: Apache-2.0
"""Starts MORI's server or master for a benchmark of backend ``standalone`` or ``distributed``."""

import socket
import tempfile
import time
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

from umbp.backends.mori.library import DEFAULT_READ_LEASE_MS
from umbp.backends.mori.master.address import MasterAddress
from umbp.backends.mori.master.process import MasterSettings, start_master
from umbp.backends.mori.server.address import parse_address
from umbp.backends.mori.server.process import (
    ServerProcess,
    ServerSettings,
    claimed,
    wait_until_listening,
)

PATIENCE_S = 60.0


@contextmanager
def standalone_server(capacity_bytes: int) -> Iterator[dict[str, str]]:
    """Runs a server, and yields the backend options with which umbp connects to the server."""
    with tempfile.TemporaryDirectory(prefix="umbp-benchmark-") as folder:
        address = parse_address(f"unix://{folder}/server/umbp.grpc.sock")
        settings = ServerSettings(
            address=address, capacity_bytes=capacity_bytes, read_lease_ms=DEFAULT_READ_LEASE_MS
        )
        give_up_s = time.monotonic() + PATIENCE_S
        with claimed(address, give_up_s):
            server = ServerProcess(settings, Path(folder) / "server.log")
            try:
                wait_until_listening(address, give_up_s, server.require_running)
                yield {"address": str(address)}
            finally:
                server.stop()


@contextmanager
def local_master() -> Iterator[dict[str, str | bool]]:
    """Runs a master, and yields the backend options with which a node joins it."""
    with socket.create_server(("127.0.0.1", 0)) as own, socket.create_server(("", 0)) as metrics:
        address = MasterAddress(*own.getsockname())
        settings = MasterSettings(address=address, metrics_port=metrics.getsockname()[1])
    with tempfile.TemporaryDirectory(prefix="umbp-benchmark-") as folder:
        master = start_master(settings, Path(folder) / "master.log")
        try:
            yield {"master_address": str(address), "trust_network": True}
        finally:
            master.stop()
