# SPDX-License-Identifier: Apache-2.0
"""Removes objects that have failed their checksum, from this node and from all others.

MORI keeps a copy of what it reads from another node, before umbp can check it. umbp removes that
copy at once, usually before the master has heard of it. A worker cannot tell whether the source
was wrong, too, so it then removes every copy. A node refuses that during a read lease, so the
worker tries again, and neither loads nor refreshes the object meanwhile.
"""

import contextlib
import time
from collections.abc import Callable, Sequence
from itertools import compress
from typing import Final

import attrs

from umbp.backends.mori.checksums import WrongObjects
from umbp.backends.mori.master.locations import other_holders
from umbp.backends.mori.rpc import RpcChannel
from umbp.errors import BackendUnavailable

GIVE_UP_S: Final = 120.0
"""How long a worker tries to remove an object. The next load that fails begins again."""


@attrs.define
class _Removal:
    """The removal of one object. ``holders`` has the addresses of nodes that may still have it."""

    holders: set[str]
    knows_others: bool = False


class WrongCopies(WrongObjects):
    """Tracks the objects that have failed their checksum, and evicts them from all nodes.

    Attributes:
        own_address: The address of this node's peer service. Set it before the first load.
    """

    def __init__(self, node_id: str, clock: Callable[[], float] = time.monotonic) -> None:
        super().__init__(GIVE_UP_S, clock)
        self.own_address = ""
        self._node_id = node_id
        self._open: dict[str, _Removal] = {}

    def add(self, names: Sequence[str]) -> None:
        """Evicts this node's copies of objects with a wrong checksum, and lists them for removal.

        ``remove`` later evicts the copies that are left, on all nodes.
        """
        gone = _evict(self.own_address, names)
        with self._lock:
            super().add(names)
            self._forget_late()
            for name in names:
                self._open[name] = _Removal(set() if name in gone else {self.own_address})

    def remove(self, master: RpcChannel, exists: Callable[[Sequence[str]], list[bool]]) -> None:
        """Asks each node to evict its copies of the objects with a wrong checksum. May block.

        It forgets the objects that are gone or overdue. ``exists`` must not count as a use.
        """
        with self._lock:
            self._forget_late()
            removals = dict(self._open)
        if not removals:
            return
        left = dict(compress(removals.items(), exists(list(removals))))
        names_at: dict[str, list[str]] = {}
        for name, removal in left.items():
            if not removal.knows_others:
                # Only once, because the master counts this as a use.
                others = other_holders(master, self._node_id, name)
                removal.holders.update(node.address for node in others)
                removal.knows_others = True
            for address in removal.holders:
                names_at.setdefault(address, []).append(name)
        for address, names in names_at.items():
            for name in _evict(address, names):
                left[name].holders.discard(address)
        with self._lock:
            for name, removal in removals.items():
                if self._open.get(name) is removal and not (name in left and removal.holders):
                    del self._open[name]
                    self.forget([name])

    def _forget_late(self) -> None:
        self._open = {name: one for name, one in self._open.items() if name in self}


def _evict(address: str, names: Sequence[str]) -> set[str]:
    """Asks a node to evict objects. Returns those that it has evicted, or none if it is silent."""
    with contextlib.suppress(BackendUnavailable), contextlib.closing(RpcChannel(address)) as node:
        return node.evict(names)
    return set()
