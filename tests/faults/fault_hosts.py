# SPDX-License-Identifier: Apache-2.0
"""Faults of two hosts and of the network between them.

The first host's engine, the keeper, has the larger pool. The second one, the reader, has room for a
few copies, but for no whole prompt. So it needs the network for each restore, and for most stores.
"""

import contextlib
import time
from collections.abc import Iterator, Sequence
from pathlib import Path
from typing import Final

from bad_wire import bad_wire
from cluster import Cluster
from engine_process import EngineProcess
from fault_load import BLOCK_BYTES, POOL_BYTES
from fault_servers import LOOKUP_TIMEOUT_MS, TIMEOUT_MS
from network import RDMA_PORT

_READER_BYTES: Final = 5 * BLOCK_BYTES
QUARANTINE_MS: Final = 5000
"""How long umbp ignores KV that failed to load. A short time makes hits return sooner."""
_BURST_BYTES: Final = 20_000


class Hosts:
    """Two hosts with one engine each. MORI's master runs on the hub of their network.

    Args:
        folder: For logs and models.
        prompts: Prompts that the keeper answers first, to store their KV.
    """

    mode = "hosts"

    def __init__(self, folder: Path, prompts: Sequence[list[int]]) -> None:
        self._folder = folder
        self._prompts = prompts

    def start(self) -> None:
        """Creates the hosts and starts the master."""
        self._folder.mkdir()
        self.cluster = Cluster(self._folder, 2)
        self.network = self.cluster.network
        self.keeper, self.reader = self.cluster.hosts

    def start_engines(self) -> list[EngineProcess]:
        """Starts both engines."""
        self._keeping = self._start_keeper()
        return [self._start(1, _READER_BYTES), self._keeping]

    def end(self) -> None:
        """Stops the engines and the master, and removes the hosts."""
        self.cluster.close()

    def kill_keeper(self) -> None:
        """Cuts the keeper's host off, then kills its engine. Other hosts get no sign of that."""
        self.keeper.run("ip", "link", "set", "eth0", "down")
        self._keeping.kill()

    def restart_keeper(self) -> None:
        """Reconnects the keeper's host, and starts a new engine there to compute the KV again."""
        self.keeper.run("ip", "link", "set", "eth0", "up")
        # Until the master notices that the old node is dead, no engine stores its objects again.
        self.cluster.wait_until_missed(self._keeping)
        self._keeping = self._start_keeper()

    def _start_keeper(self) -> EngineProcess:
        engine = self._start(0, POOL_BYTES)
        for tokens in self._prompts:
            engine.answer(tokens)
        return engine

    def _start(self, index: int, capacity_bytes: int) -> EngineProcess:
        return self.cluster.start(
            self.cluster.hosts[index],
            total_capacity_bytes=capacity_bytes,
            lookup_timeout_ms=LOOKUP_TIMEOUT_MS,
            timeout_ms=TIMEOUT_MS,
            load_failure_quarantine_ms=QUARANTINE_MS,
        )


@contextlib.contextmanager
def parted(hosts: Hosts) -> Iterator[None]:
    """Cuts the connection between the engines. Both still reach the master."""
    with hosts.network.parted(hosts.keeper, hosts.reader):
        yield


@contextlib.contextmanager
def rdma_cut(hosts: Hosts) -> Iterator[None]:
    """Cuts only RDMA, so that a load begins and then breaks. ``parted`` does that by chance."""
    with bad_wire(hosts.network, hosts.keeper, loss=1.0, tcp_port=RDMA_PORT):
        yield


@contextlib.contextmanager
def parted_from_master(hosts: Hosts) -> Iterator[None]:
    """Cuts the connection between the reader and the master."""
    with hosts.network.parted(hosts.reader, hosts.network.hub):
        yield


@contextlib.contextmanager
def master_cut_off(hosts: Hosts) -> Iterator[None]:
    """Cuts the connections between the master and both hosts."""
    with hosts.network.parted(hosts.keeper, hosts.network.hub), parted_from_master(hosts):
        yield


@contextlib.contextmanager
def delayed(hosts: Hosts) -> Iterator[None]:
    """Delays all packets to and from the reader."""
    with bad_wire(hosts.network, hosts.reader, delay_s=0.05, jitter_s=0.02):
        yield


@contextlib.contextmanager
def lossy(hosts: Hosts) -> Iterator[None]:
    """Drops some of the packets to and from the reader."""
    with bad_wire(hosts.network, hosts.reader, loss=0.05):
        yield


@contextlib.contextmanager
def master_restarts(hosts: Hosts) -> Iterator[None]:
    """Kills the master and starts a new one, which does not know where any object is."""
    hosts.cluster.master.kill()
    with hosts.network.hub.entered():
        hosts.cluster.master.start()
    yield


@contextlib.contextmanager
def dies_while_sending(hosts: Hosts) -> Iterator[None]:
    """Kills the keeper during a transfer, and later starts a new one."""
    # A slow network makes transfers long enough to hit one.
    with bad_wire(hosts.network, hosts.keeper, delay_s=0.02):
        before = hosts.keeper.sent_bytes()
        while (now := hosts.keeper.sent_bytes()) - before < _BURST_BYTES:
            before = now
            time.sleep(0.01)
        hosts.kill_keeper()
    try:
        yield
    finally:
        hosts.restart_keeper()
