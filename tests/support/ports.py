# SPDX-License-Identifier: Apache-2.0
"""Finds a port that stays free while a server starts, and the ports that a process has open."""

import contextlib
import ipaddress
import os
import random
import socket
import struct
from pathlib import Path

_random = random.SystemRandom()  # Tests seed the module's own generator alike in each process.

EVERYWHERE = "all interfaces"
_OPEN_STATES = {"tcp": "0A", "tcp6": "0A", "udp": "07", "udp6": "07"}


def free_port() -> int:
    # Below the ports that Linux gives to other sockets, or one may take it meanwhile.
    while True:
        port = _random.randrange(20_000, 32_000)
        with socket.socket() as free, contextlib.suppress(OSError):
            free.bind(("", port))
            return port


def open_ports(process_id: int) -> set[tuple[str, int]]:
    """Returns each host and port at which a process listens, in its own network namespace."""
    process, files, found = Path(f"/proc/{process_id}"), set(), set()
    for link in (process / "fd").iterdir():
        with contextlib.suppress(FileNotFoundError):
            files.add(os.readlink(link))
    for name, open_state in _OPEN_STATES.items():
        table = process / "net" / name
        for row in map(str.split, table.read_text().splitlines()[1:] if table.exists() else ()):
            if row[3] == open_state and f"socket:[{row[9]}]" in files:
                host, port = row[1].split(":")
                found.add((_host(bytes.fromhex(host)), int(port, 16)))
    return found


def _host(words: bytes) -> str:
    """Linux prints each 32 bits of an address in the machine's byte order."""
    count = len(words) // 4
    host = ipaddress.ip_address(struct.pack(f"={count}I", *struct.unpack(f">{count}I", words)))
    host = getattr(host, "ipv4_mapped", None) or host
    return EVERYWHERE if host.is_unspecified else str(host)
