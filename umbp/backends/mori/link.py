# SPDX-License-Identifier: Apache-2.0
"""What the links to a standalone server and to a master have in common."""

from typing import Protocol

import attrs

from umbp.backends.mori.client import MoriClient


@attrs.frozen
class LinkedClient:
    """A client. ``generation`` grows each time that the link restores the connection."""

    client: MoriClient
    generation: int


class Link(Protocol):
    """Keeps a client of a server that may hang, die and come back. Thread-safe."""

    def client(self) -> LinkedClient:
        """Returns a usable client, or raises ``BackendError``. May block while the server hangs."""

    def check_server(self, used: LinkedClient) -> bool:
        """Checks the server after a failed call. Returns whether to retry that call."""

    def close(self) -> None:
        """Closes the client without waiting for a running call."""
