# SPDX-License-Identifier: Apache-2.0
"""The address of a standalone server: a Unix socket in a private directory.

Calling a hung server would block forever. So this module only checks the socket. That shows whether
a server is listening, and whether it has restarted. A server creates its socket
file when it starts. A new file means a new server, with an empty pool and no registered memory.
"""

import os
import stat
import tempfile
from pathlib import Path
from typing import Final

import attrs

from umbp.backends.host.servers import SCHEME as SCHEME
from umbp.backends.host.servers import UnixAddress
from umbp.backends.lookup.sockets import PATH_BYTES_MAX, private_directory_of
from umbp.errors import BackendUnavailable, ConfigError
from umbp.utils.shell import shell_word

SUFFIX: Final = ".grpc.sock"
"""Usual end of the socket's name. The name of MORI's second socket has ``.fd.sock`` in its place,
or after a name that ends otherwise."""

_SPELLINGS: Final = 4

FileIdentity = tuple[int, int, int]
"""Device, inode and time of change. File systems reuse inodes, so the inode alone is not enough."""


@attrs.frozen
class ServerAddress(UnixAddress):
    """The address of a server. ``path`` is the absolute path of its socket."""

    def spelled(self, number: int) -> str:
        """Returns the address in one of several spellings, such as ``/a/b`` and ``/a/./b``.

        After failures, gRPC waits up to two minutes before it connects to the same address again.
        If the address is spelled differently, gRPC connects at once.
        """
        directory = str(self.path.parent).rstrip("/")
        return f"{SCHEME}{directory}{'/.' * (number % _SPELLINGS)}/{self.path.name}"

    def beside(self, suffix: str) -> Path:
        """Returns the socket's path with this suffix at its end, and without ``.grpc.sock``."""
        return self.path.with_name(self.path.name.removesuffix(SUFFIX) + suffix)

    @property
    def socket_files(self) -> tuple[Path, Path]:
        """The two socket files that a server creates."""
        return self.path, self.beside(".fd.sock")

    def identity(self) -> FileIdentity | None:
        """Returns an id that changes when the server restarts, or None if there is no socket."""
        try:
            found = os.stat(self.path)
        except OSError:
            return None
        return (found.st_dev, found.st_ino, found.st_ctime_ns)

    def require_private(self) -> None:
        """Raises ``ConfigError`` if another user could start a server at this address.

        Raises ``BackendUnavailable`` if the socket's directory does not exist.
        """
        directory = self.path.parent
        try:
            found = directory.stat()
        except OSError as error:
            raise BackendUnavailable(
                f"no server at {self}: {directory}: {error.strerror}; {how_to_start(self)}"
            ) from error
        if found.st_uid != os.geteuid() or stat.S_IMODE(found.st_mode) & 0o077:
            self.make_private()


def parse_address(text: str) -> ServerAddress:
    """Reads option ``address``, or raises ``ConfigError``. Empty text means the default address."""
    if not text:
        return ServerAddress(private_directory_of(tempfile.gettempdir()) / f"server{SUFFIX}")
    path = Path(text.removeprefix(SCHEME))
    if not (text.startswith(SCHEME) and path.is_absolute() and os.path.abspath(path).strip("/")):
        raise ConfigError(
            "option address is unusable, expected unix:///absolute/path: a standalone "
            "server serves its own host, over a Unix socket"
        )
    address = ServerAddress(Path(os.path.abspath(path)))
    length = max(len(os.fsencode(file)) for file in address.socket_files) + 2 * (_SPELLINGS - 1)
    if length > PATH_BYTES_MAX:
        raise ConfigError(
            f"option address is {text!r}, {length - PATH_BYTES_MAX} bytes longer than a Unix "
            "socket's path may be; choose a shorter one"
        )
    return address


def how_to_start(address: ServerAddress) -> str:
    """Returns the part of an error message that says how to start a server."""
    return (
        f"start one with `umbp serve standalone --address {shell_word(address)} --capacity-bytes "
        "...`, or set option auto_start"
    )
