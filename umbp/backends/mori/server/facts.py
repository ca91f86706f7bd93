# SPDX-License-Identifier: Apache-2.0
"""Finds out what workers must know about a MORI server but cannot ask it, such as its pool size.

If umbp starts the server, a file beside the socket has these facts. For any other server, umbp
reads some of them from the server's environment, which only the same container can see.
"""

import contextlib
import os
from collections.abc import Mapping
from pathlib import Path
from typing import Final

import attrs
import msgspec

from umbp.backends.mori.library import hip_bus_ids
from umbp.backends.mori.server.address import ServerAddress
from umbp.utils.private_files import replace_file

SUFFIX: Final = ".json"
PROGRAM: Final = "umbp_standalone_server"
CAPACITY_VARIABLE: Final = "UMBP_DRAM_CAPACITY"
HUGE_PAGES_VARIABLE: Final = "UMBP_DRAM_USE_HUGEPAGES"
LOW_WATERMARK_VARIABLE: Final = "UMBP_DRAM_LOW_WM"

DEFAULT_CAPACITY_BYTES: Final = 4 << 30
"""MORI's default size of a server's pool. umbp also assumes it for a pool of unknown size."""


@attrs.frozen
class ServerFacts:
    """What is known of a server's pool, GPUs and release. The defaults mean "unknown".

    Attributes:
        capacity_bytes: The size of the pool. 0 if unknown.
        gpus: PCI addresses of the server's GPUs, in the order of their numbers. None if unknown.
        mori_version: Engines of umbp 0.14 have no checksums, and guard their puts by this.
        socket_ns: When the server created its socket. None until it has.
    """

    capacity_bytes: int = 0
    read_lease_ms: int | None = None
    gpus: tuple[str, ...] | None = None
    use_hugepages: bool = False
    mori_version: str = ""
    socket_ns: int | None = None

    def has_gpu(self, index: int) -> bool:
        """Returns whether the server is known to have this process's GPU under the same number.

        MORI sends only the number, and the server selects that number among its own GPUs.
        """
        own = hip_bus_ids()[index : index + 1]
        return any(own) and own == (self.gpus or ())[index : index + 1]

    def write(self, address: ServerAddress) -> None:
        """Saves these facts beside the socket. Call it before the server listens.

        It ignores errors, because workers can do without the file.
        """
        with contextlib.suppress(OSError):
            replace_file(address.beside(SUFFIX), msgspec.json.encode(self).decode())

    @classmethod
    def bind(cls, address: ServerAddress) -> None:
        """Adds the socket's time to the file of facts, which then counts only for this server.

        A crash leaves the file behind, and the next server must not inherit its facts.
        """
        attrs.evolve(cls._from_file(address), socket_ns=_socket_ns(address)).write(address)

    @classmethod
    def read(cls, address: ServerAddress) -> "ServerFacts":
        """Returns the facts of the server at this address, from its file or its environment.

        The environment wins if it gives the pool another size than the file does.
        """
        written, variables = cls._from_file(address), server_variables(address) or {}
        size = _capacity_bytes(variables)
        if CAPACITY_VARIABLE not in variables or size == written.capacity_bytes:
            return written
        return cls(size, use_hugepages=asks_for_huge_pages(variables))

    @classmethod
    def _from_file(cls, address: ServerAddress) -> "ServerFacts":
        try:
            found = msgspec.json.decode(address.beside(SUFFIX).read_bytes(), type=cls)
        except (OSError, msgspec.DecodeError):
            return cls()
        return found if found.socket_ns in (None, _socket_ns(address)) else cls()


def server_variables(address: ServerAddress) -> dict[str, str] | None:
    """Returns the environment of the server at an address, or None if its process is not visible.

    If that process is MORI's program, the result always has ``CAPACITY_VARIABLE``.
    """
    if not (process_id := address.listener()):
        return None
    process = Path("/proc", str(process_id))
    try:
        name, content = (process / "comm").read_bytes(), (process / "environ").read_bytes()
    except OSError:
        return None
    entries = [entry.partition("=") for entry in os.fsdecode(content).split("\0")]
    variables = {variable: value for variable, _, value in entries}
    if os.fsdecode(name).strip() == PROGRAM[:15]:  # Linux keeps 15 bytes of a program's name.
        variables.setdefault(CAPACITY_VARIABLE, str(DEFAULT_CAPACITY_BYTES))
    return variables


def asks_for_huge_pages(variables: Mapping[str, str]) -> bool:
    """Returns whether a server with this environment tries to get huge pages."""
    return variables.get(HUGE_PAGES_VARIABLE, "").lower() in ("1", "true", "yes", "on")


def _capacity_bytes(variables: Mapping[str, str]) -> int:
    """Returns the pool size in a server's variables. 0 unless it has one pool, in host memory."""
    medium = variables.get("UMBP_DISTRIBUTED_MEDIUM") or "DRAM"
    if variables.get("UMBP_BACKEND_POLICY") or medium.upper() != "DRAM":
        return 0
    text = variables.get(CAPACITY_VARIABLE, "")
    return int(text) if text.isascii() and text.isdecimal() else 0


def _socket_ns(address: ServerAddress) -> int | None:
    try:
        return address.path.stat().st_mtime_ns
    except OSError:
        return None
