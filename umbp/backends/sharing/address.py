# SPDX-License-Identifier: Apache-2.0
"""Where a server listens, and the files beside its socket.

NAME         the socket at which ranks join
NAME.R       the socket of the pool that rank R manages
NAME.json    the server's ``PoolSettings``
NAME.epoch   the epoch file that its engines follow; see ``epochs``, also for NAME.epoch.mount
NAME.log     the log of a server that an engine has started
NAME.manifest.json  the manifest of the engines at a default address
"""

import hashlib
import os
import tempfile
from pathlib import Path
from typing import Final

import attrs

from umbp.backends.host.servers import SCHEME, UnixAddress
from umbp.backends.lookup.sockets import PATH_BYTES_MAX, listener, private_directory_of
from umbp.errors import ConfigError

_POOL_SUFFIX_BYTES: Final = len(".999")
_NAME_DIGITS: Final = 12


@attrs.frozen
class Address(UnixAddress):
    """The address of a server of backend ``shared``."""

    @property
    def is_default(self) -> bool:
        """Whether the socket has a name as ``default_address`` gives it."""
        return self.path.match(f"shared-{'[0-9a-f]' * _NAME_DIGITS}.sock")

    def beside(self, suffix: str | int) -> Path:
        return self.path.with_name(f"{self.path.name}.{suffix}")


def parse_address(text: str, name: str = "option address") -> Address:
    """Reads an address, or raises a ``ConfigError`` that calls it ``name``."""
    path = text.removeprefix(SCHEME)
    if not text.startswith(f"{SCHEME}/") or text.endswith("/"):
        raise ConfigError(
            f"{name} is unusable, expected unix:///absolute/path/of/a/socket: the server serves "
            "its own host, over a Unix socket"
        )
    return _checked(Path(os.path.abspath(path)), f"{name} is {text!r}", "choose a shorter one")


def default_folder() -> Path:
    """Returns the directory of the servers that engines start without an address."""
    return private_directory_of(tempfile.gettempdir())


def default_address(namespace: bytes, below: str) -> Address:
    """Returns an address that only engines with this namespace and this disk or store have."""
    name = hashlib.sha256(namespace + os.fsencode(below)).hexdigest()[:_NAME_DIGITS]
    path = default_folder() / f"shared-{name}.sock"
    return _checked(path, f"the server's socket is {path}", "set a shorter TMPDIR")


def default_epoch_path(below: str) -> Path:
    """Returns the epoch file that all servers at default addresses share for a disk or a store."""
    name = hashlib.sha256(os.fsencode(below)).hexdigest()[:_NAME_DIGITS]
    return default_folder() / (f"shared.{name}.epoch" if below else "shared.epoch")


def default_servers() -> list[Address]:
    """Returns the addresses of the running servers that have a default address, one per model."""
    paths = default_folder().glob("shared-*.sock")
    return [Address(one) for one in paths if listener(one) is not None]


def _checked(path: Path, what: str, advice: str) -> Address:
    if (excess := len(os.fsencode(path)) + _POOL_SUFFIX_BYTES - PATH_BYTES_MAX) > 0:
        raise ConfigError(
            f"{what}, {excess} bytes longer than a Unix socket's path may be; {advice}"
        )
    return Address(path)
