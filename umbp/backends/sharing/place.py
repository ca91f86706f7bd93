# SPDX-License-Identifier: Apache-2.0
"""Where an engine finds its server, once it knows its namespace."""

from typing import Any, NamedTuple, Protocol, runtime_checkable

from umbp.backends.sharing.address import Address
from umbp.backends.sharing.settings import PoolSettings


class Place(NamedTuple):
    """An engine's server. ``own`` is None unless the engine would start it at a default address."""

    address: Address
    own: PoolSettings | None
    is_new: bool


@runtime_checkable
class PlacesPools(Protocol):
    """A ``Backend`` that has a server for each namespace."""

    @classmethod
    def place_of(cls, options: Any, namespace: bytes) -> Place:
        """Returns the server of an engine with this namespace."""
