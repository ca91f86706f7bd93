# SPDX-License-Identifier: Apache-2.0
"""The address of a master, and a check whether the master answers there.

If the master hangs, the constructor and destructor of MORI's client may never return. They hold the
GIL, so no other thread can end the wait. So callers first use ``MasterAddress.presence``. It sends
the greeting of HTTP/2, the protocol under gRPC, and only a running master answers it. A TCP
connection alone proves nothing, because the kernel accepts it even if the master hangs.
"""

import enum
import ipaddress
import socket
from typing import Final

import attrs

from umbp.errors import ConfigError

PORT_MAX: Final = 65535

_GREETING: Final = b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n" + b"\0\0\0\x04\0\0\0\0\0"
"""Connection preface and an empty SETTINGS frame. Source: RFC 9113, 3.4 and 6.5."""

_FRAME_HEADER_BYTES: Final = 9


class Presence(enum.Enum):
    """Whether a server answers at an address."""

    ANSWERS = "answers"
    """The server is running."""
    SILENT = "does not answer"
    """No answer came in time. The server is suspended, or the network drops packets."""
    GONE = "is gone"
    """The connection was refused or ended."""


@attrs.frozen
class MasterAddress:
    """Host name or IP address, and TCP port."""

    host: str
    port: int

    def __str__(self) -> str:
        host = f"[{self.host}]" if ":" in self.host else self.host
        return f"{host}:{self.port}"

    @property
    def is_loopback(self) -> bool:
        """Whether the host is ``localhost`` or a loopback IP address, such as 127.0.0.1."""
        try:
            return ipaddress.ip_address(self.host).is_loopback
        except ValueError:
            return self.host == "localhost"

    def presence(self, timeout_s: float) -> Presence:
        """Returns whether the master answers. This may take twice ``timeout_s``."""
        try:
            with socket.create_connection((self.host, self.port), timeout_s) as connection:
                connection.sendall(_GREETING)
                is_answer = len(connection.recv(_FRAME_HEADER_BYTES)) > 0
        except TimeoutError:
            return Presence.SILENT
        except OSError:
            return Presence.GONE
        return Presence.ANSWERS if is_answer else Presence.GONE

    def address_towards(self) -> str:
        """Returns this host's IP address for connections to the master."""
        try:
            found = socket.getaddrinfo(self.host, self.port, type=socket.SOCK_DGRAM)
            family, kind, protocol, _, target = found[0]
            with socket.socket(family, kind, protocol) as unsent:
                # Chooses a route and sends nothing.
                unsent.connect(target)
                return str(unsent.getsockname()[0])
        except OSError as error:
            raise ConfigError(
                f"option master_address is {str(self)!r}, but this host has no route to it "
                f"({error.strerror}); correct it, or set option node_address"
            ) from error


def bind_error(host: str, port: int) -> OSError | None:
    """Tries to bind a TCP port. Returns the error, or None if the port is free."""
    try:
        found = socket.getaddrinfo(
            host or None, port, type=socket.SOCK_STREAM, flags=socket.AI_PASSIVE
        )
        family, kind, protocol, _, address = found[0]
        with socket.socket(family, kind, protocol) as probe:
            # gRPC sets this, too. Otherwise, old connections in TIME_WAIT would block the port.
            probe.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
            probe.bind(address)
    except OSError as error:
        return error
    return None


def parse_master_address(text: str, what: str = "option master_address") -> MasterAddress:
    """Parses an address such as ``host:15557`` or ``[::1]:15557``, or raises ``ConfigError``."""
    host, colon, port = text.rpartition(":")
    bare = host.removeprefix("[").removesuffix("]")
    is_bracketed = host.startswith("[") and host.endswith("]")
    is_number = port.isascii() and port.isdecimal() and 1 <= int(port) <= PORT_MAX
    is_one_host = bool(bare) and not set(bare) & set("@/[] \t\n") and (":" in bare) == is_bracketed
    if not (colon and is_number and is_one_host):
        raise ConfigError(
            f"{what} is unusable, expected HOST:PORT with a port from 1 to {PORT_MAX}, such as "
            "10.0.0.1:15557"
        )
    return MasterAddress(bare, int(port))
