# SPDX-License-Identifier: Apache-2.0
"""Hosts for tests: network namespaces of this machine, joined by a bridge.

Each host has an address of its own, and reaches the others and the hub. Processes enter a host. The
namespaces end with the last process that holds them, so nothing is left behind.
"""

import contextlib
import ctypes
import os
import shutil
import subprocess
from collections.abc import Iterator
from pathlib import Path
from typing import Any, Final

import attrs
import pytest
from selection import require_marker

RDMA_PORT: Final = 18600
"""Where the first process of a host listens for the stand-in for RDMA."""
_CLONE_NEWNET: Final = 0x40000000
"""Source: sched.h; setns(2)."""
_HUB_MAC: Final = "02:00:00:00:00:fe"
_OWN: Final = "/proc/thread-self/ns/net"
_libc: Final = ctypes.CDLL(None, use_errno=True)


def why_no_hosts(*, with_rdma: bool = True) -> str | None:
    """Returns the reason why this machine cannot run tests between hosts; None if it can."""
    if os.geteuid() != 0:
        return "only root may make network namespaces"
    if shutil.which("ip") is None:
        return "the program ip is not installed (iproute2)"
    if with_rdma and not all(library.exists() for library in rdma_libraries()):
        return "the stand-in for RDMA is not built (native/verbs_tcp): `make setup` says why"
    return None


def require_hosts(*, with_rdma: bool = True) -> None:
    """Skips a test if this machine cannot create hosts, or fails it if they are required."""
    require_marker("privileged")
    problem = why_no_hosts(with_rdma=with_rdma)
    if problem is not None and os.environ.get("UMBP_REQUIRE_HOSTS") == "1":
        pytest.fail(f"UMBP_REQUIRE_HOSTS is 1, but {problem}", pytrace=False)
    if problem is not None:
        pytest.skip(problem)


def rdma_libraries() -> list[Path]:
    """Returns the libraries of the stand-in for RDMA."""
    folder = Path(os.environ.get("UMBP_VERBS_TCP", "/nowhere"))
    return [folder / "libibverbs.so", folder / "librocm_smi64.so.1"]


def rdma_environment() -> dict[str, str]:
    """Returns the environment variables with which MORI finds the stand-in for RDMA."""
    return {"LD_PRELOAD": ":".join(map(str, rdma_libraries()))}


@attrs.frozen
class Host:
    """A network namespace.

    Attributes:
        address: Its IPv4 address.
        namespace: Where this machine's processes find the namespace.
        interface: Name of its network interface.
    """

    address: str
    namespace: str
    interface: str = "eth0"

    def enter(self) -> None:
        """Moves this thread to the host for good. Threads that it starts later follow."""
        _enter(self.namespace)

    @contextlib.contextmanager
    def entered(self) -> Iterator[None]:
        """Moves this thread to the host for the ``with`` block. Its child processes stay there."""
        own = os.open(_OWN, os.O_RDONLY)
        self.enter()
        try:
            yield
        finally:
            _enter(f"/proc/self/fd/{own}")
            os.close(own)

    def sent_bytes(self) -> int:
        """Returns how much the host has sent so far."""
        with self.entered():
            lines = Path("/proc/thread-self/net/dev").read_text().splitlines()
        (line,) = (line for line in lines if line.strip().startswith(f"{self.interface}:"))
        return int(line.partition(":")[2].split()[8])

    def run(self, *command: str) -> str:
        """Runs a program on the host, and returns its output."""
        with self.entered():
            return subprocess.run(command, check=True, capture_output=True, text=True).stdout


class Network:
    """Some hosts, and a hub that all of them reach.

    Args:
        host_count: Number of hosts beside the hub.
    """

    def __init__(self, host_count: int) -> None:
        self._descriptors: list[int] = []
        self.hub = self._make_host(254, "bridge")
        # Without an address, a bridge takes the lowest of its ports. The hosts would then lose the
        # hub if a port with a lower address came or went.
        self.hub.run("ip", "link", "add", "bridge", "address", _HUB_MAC, "type", "bridge")
        self._bring_up(self.hub)
        self.hosts = [self._make_host(1 + index) for index in range(host_count)]
        for host in self.hosts:
            port = self.port_of(host)
            peer = ["peer", "name", "eth0", "netns", host.namespace]
            self.hub.run("ip", "link", "add", port, "type", "veth", *peer)
            self.hub.run("ip", "link", "set", port, "master", "bridge", "up")
            self._bring_up(host)

    @staticmethod
    def port_of(host: Host) -> str:
        """Returns the hub's end of a host's link."""
        return f"to-{host.address.rpartition('.')[2]}"

    @contextlib.contextmanager
    def parted(self, first: Host, second: Host) -> Iterator[None]:
        """Drops all packets between two hosts inside the ``with`` block."""
        with self.unheard(first, second), self.unheard(second, first):
            yield

    @contextlib.contextmanager
    def unheard(self, sender: Host, receiver: Host) -> Iterator[None]:
        """Drops the packets of one direction inside the ``with`` block."""
        entry = [receiver.address, "dev", sender.interface]
        # Frames for an address that no host has.
        nowhere = ["lladdr", "02:00:00:00:00:00", "nud", "permanent"]
        sender.run("ip", "neighbour", "replace", *entry, *nowhere)
        try:
            yield
        finally:
            sender.run("ip", "neighbour", "delete", *entry)

    def close(self) -> None:
        """Releases the namespaces."""
        while self._descriptors:
            os.close(self._descriptors.pop())

    def __enter__(self) -> "Network":
        return self

    def __exit__(self, *_: Any) -> None:
        self.close()

    def _make_host(self, number: int, interface: str = "eth0") -> Host:
        own = os.open(_OWN, os.O_RDONLY)
        _check(_libc.unshare(_CLONE_NEWNET))
        self._descriptors.append(os.open(_OWN, os.O_RDONLY))
        _enter(f"/proc/self/fd/{own}")
        os.close(own)
        namespace = f"/proc/{os.getpid()}/fd/{self._descriptors[-1]}"
        return Host(f"10.77.0.{number}", namespace, interface)

    @staticmethod
    def _bring_up(host: Host) -> None:
        host.run("ip", "address", "add", f"{host.address}/24", "dev", host.interface)
        for interface in (host.interface, "lo"):
            host.run("ip", "link", "set", interface, "up")


def _enter(namespace: str) -> None:
    descriptor = os.open(namespace, os.O_RDONLY)
    try:
        _check(_libc.setns(descriptor, _CLONE_NEWNET))
    finally:
        os.close(descriptor)


def _check(status: int) -> None:
    if status != 0:
        number = ctypes.get_errno()
        raise OSError(number, os.strerror(number))
