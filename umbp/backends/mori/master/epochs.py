# SPDX-License-Identifier: Apache-2.0
"""Records resets at the master, so that no engine that starts later gets KV from before.

Engines start in the first of the epochs 0, 1, 2, ... that no reset has ended. The records are
markers, which the master drops together with their node. Each node marks the epoch whose objects it
has, and a reset marks that epoch as ended on all these nodes. So the record lasts as long as the
objects. The nodes also renew their markers at a master that has lost them.
"""

import contextlib
import functools
import threading
from typing import Final

from umbp.backends.mori.rpc import RpcChannel
from umbp.backends.own_epoch import OwnEpoch, random_epoch
from umbp.errors import BackendUnavailable
from umbp.keys import NAMESPACE_BYTES
from umbp.utils.timeouts import bounded_call

_SHARED_EPOCHS: Final = 4096
"""The number of epochs in which engines may start. All larger ones are one engine's own."""

_RESET_S: Final = 5.0


class MasterEpoch(OwnEpoch):
    """The epoch of an engine that shares its KV through the master at ``address``."""

    def __init__(self, address: str, namespace: bytes) -> None:
        super().__init__()
        self._address = address
        self._namespace = namespace

    def _first_epoch(self) -> int:
        with contextlib.closing(RpcChannel(self._address)) as master:
            return self._open_epoch(master)

    def _record_reset(self) -> None:
        bounded_call(self._end_open_epoch, _RESET_S, f"the master at {self._address} is not done")

    def _end_open_epoch(self) -> None:
        with contextlib.closing(RpcChannel(self._address)) as master:
            epoch = self._open_epoch(master)
            for node_id in master.marked_nodes(_has(self._namespace, epoch)):
                master.add_markers(node_id, [_ended(self._namespace, epoch)])

    def _open_epoch(self, master: RpcChannel) -> int:
        for epoch in range(_SHARED_EPOCHS):
            if not master.has_marker(_ended(self._namespace, epoch)):
                return epoch
        return random_epoch()


class EpochMarkers:
    """Keeps the markers of one node at the master. Thread-safe."""

    def __init__(self, master: RpcChannel, node_id: str) -> None:
        self._master = master
        self._node_id = node_id
        self._lock = threading.Lock()
        self._epochs: frozenset[tuple[bytes, int]] = frozenset()
        self._marked: frozenset[tuple[bytes, int]] = frozenset()
        self._ended: set[str] = set()

    def note(self, key: bytes, *, waits: bool) -> None:
        """Notes that the node gets an object. With ``waits``, a new epoch is marked at once."""
        epoch = int.from_bytes(key[NAMESPACE_BYTES : NAMESPACE_BYTES + 8], "big")
        if epoch < _SHARED_EPOCHS and (found := (key[:NAMESPACE_BYTES], epoch)) not in self._marked:
            self._epochs |= {found}
            if waits:
                self.check()

    def check(self) -> None:
        """Adds the markers that the master lacks. Call it often. May block."""
        master, own = self._master, f"{self._node_id}/epochs"
        with self._lock, contextlib.suppress(BackendUnavailable):  # ``MasterLink`` logs that.
            epochs = self._epochs
            ended = set(filter(master.has_marker, {_ended(*one) for one in epochs} - self._ended))
            self._ended |= ended
            if epochs and (ended or epochs != self._marked or not master.has_marker(own)):
                self._marked = frozenset()
                # With the earlier epochs, so that new engines join this one.
                earlier = (_ended(name, one) for name, epoch in epochs for one in range(epoch))
                names = [own, *(_has(*one) for one in epochs), *earlier, *self._ended]
                master.add_markers(self._node_id, names)
                self._marked = epochs


def _marker(what: str, namespace: bytes, epoch: int) -> str:
    return f"umbp/{namespace.hex()}/{what}/{epoch}"


_has: Final = functools.partial(_marker, "has")
_ended: Final = functools.partial(_marker, "ended")
