# SPDX-License-Identifier: Apache-2.0
"""What workers need to know about a server, but cannot ask it. A file beside the socket has it."""

import contextlib
from typing import Final

import attrs
import msgspec

from umbp.backends.mori.library import hip_bus_ids
from umbp.backends.mori.server.address import ServerAddress

SUFFIX: Final = ".json"


@attrs.frozen
class ServerFacts:
    """The defaults stand for a server that umbp has not started.

    Attributes:
        gpus: PCI addresses of the server's GPUs, in the order of their numbers. None if unknown.
    """

    capacity_bytes: int = 4 << 30
    read_lease_ms: int | None = None
    gpus: tuple[str, ...] | None = None
    use_hugepages: bool = False

    def has_gpu(self, index: int) -> bool:
        """Returns whether the server is known to have this process's GPU under the same number.

        MORI sends only the number, and the server selects that number among its own GPUs.
        """
        own = hip_bus_ids()[index : index + 1]
        return any(own) and own == (self.gpus or ())[index : index + 1]

    def write(self, address: ServerAddress) -> None:
        """Call this before the server listens. Workers can do without the file."""
        with contextlib.suppress(OSError):
            address.beside(SUFFIX).write_bytes(msgspec.json.encode(self))

    @classmethod
    def read(cls, address: ServerAddress) -> "ServerFacts":
        try:
            return msgspec.json.decode(address.beside(SUFFIX).read_bytes(), type=cls)
        except (OSError, msgspec.DecodeError):
            return cls()
