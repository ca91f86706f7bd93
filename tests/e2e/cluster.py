# SPDX-License-Identifier: Apache-2.0
"""Engines on separate hosts, with MORI's master, and a stand-in for RDMA over TCP."""

import re
import time
from collections.abc import Mapping
from pathlib import Path
from typing import Any, Final

from engine import EngineSettings
from engine_process import EngineProcess, Engines
from masters import Master, free_port
from network import Host, Network, rdma_environment
from peer_process import PATIENCE_S

from umbp.backends.mori.master.address import MasterAddress

OBJECTS: Final = "mori_umbp_client_kv_live_count_total"
"""The master's count of objects. It includes copies, and objects of nodes that are gone."""


class Cluster:
    """Hosts with one master, and the engines on them.

    Args:
        folder: For logs and models.
        host_count: Number of hosts.
    """

    def __init__(self, folder: Path, host_count: int) -> None:
        self.network = Network(host_count)
        self.hosts = self.network.hosts
        self.engines = Engines(folder, rdma_environment())
        with self.network.hub.entered():
            address = MasterAddress(self.network.hub.address, free_port())
            settings = {"trust_network": True, "log_level": "warn", "missed_heartbeats": 2}
            self.master = Master(folder / "master.log", settings, address)
            self.master.start()

    def start(
        self, host: Host, engine: Mapping[str, Any] | None = None, **options: Any
    ) -> EngineProcess:
        """Starts an engine on a host.

        Args:
            host: The host.
            engine: Fields of ``EngineSettings``.
            options: Further options of umbp.
        """
        process = self.engines.process()
        process.run(_enter, host)
        options = {
            "master_address": str(self.master.address),
            "trust_network": True,
            "io_engine_host": host.address,
            **options,
        }
        environment = {"VLLM_HOST_IP": host.address}
        settings = EngineSettings(
            backend="distributed", options=options, environment=environment, **engine or {}
        )
        process.start(settings, self.engines.models)
        return process

    def wait_for(self, name: str, value: float) -> None:
        """Waits until a metric of the master has a value."""
        with self.network.hub.entered():
            self.master.wait_for(name, value)

    def free_bytes(self, engine: EngineProcess) -> float:
        """Returns the room in an engine's pool, as of its last heartbeat."""
        with self.network.hub.entered():
            name = "mori_umbp_client_capacity_available_bytes"
            return self.master.metric(name, f"-{engine.process_id}-rank0-")

    def wait_until_missed(self, killed: EngineProcess) -> None:
        """Waits until the master knows that an engine is dead and stops sending others there."""
        give_up_s = time.monotonic() + PATIENCE_S
        missed = re.compile(rf"Expired client: .*-{killed.process_id}-rank0-")
        while not missed.search(self.master.log_path.read_text()):
            assert time.monotonic() < give_up_s, "the master does not miss a dead engine"
            time.sleep(0.05)

    def close(self) -> None:
        """Stops the engines and the master, and removes the hosts."""
        self.engines.close()
        self.master.end()
        self.network.close()


def _enter(_: object, host: Host) -> None:
    host.enter()
