# SPDX-License-Identifier: Apache-2.0
"""Checks that a backend's pool does what the optional methods of its class say."""

import tempfile
from collections.abc import Callable, Sequence
from pathlib import Path
from typing import Any, Final

from umbp.backends.base import FROM_DISK, Backend, Prefix, PrefixUse, WorkerPool, implements
from umbp.keys import NAMESPACE_BYTES
from umbp.testing.conformance_rig import BIG, PATIENCE_S, PoolCase, Rig, must_not_raise, require
from umbp.testing.conformance_upkeep import real_keys, refresh

OptionsIn = Callable[[PoolCase, Path], Any]
"""Returns the backend's options for a case. Its files, if any, belong into the given folder."""

_OWN, _EARLIER, _OTHER = (bytes([number]) * NAMESPACE_BYTES for number in (1, 2, 3))


class _Engine(Rig):
    """A rig that opens its pool through the backend's class."""

    def __init__(
        self,
        backend: type[Backend],
        options_in: OptionsIn,
        folder: str,
        patience_s: float,
        earlier: Sequence[bytes] = (),
    ) -> None:
        def make(case: PoolCase) -> WorkerPool:
            self.options = options_in(case, Path(folder))
            pool = backend.open_worker(self.options, case.site)
            if earlier:
                with must_not_raise("adopt_namespaces"):
                    pool.adopt_namespaces(_OWN, earlier)
            return pool

        super().__init__(make, patience_s)
        source = backend.open_epoch(self.options)
        self._epoch = source.current() if source else 0

    def keys(self, namespace: bytes, count: int) -> list[bytes]:
        return real_keys(count, epoch=self._epoch, namespace=namespace)


def check_exclusive(
    backend: type[Backend], options_in: OptionsIn, patience_s: float = PATIENCE_S
) -> None:
    """A pool with ``exclusive_bytes`` has this size, and evicts ``PrefixUse.SPARE`` first."""
    with (
        tempfile.TemporaryDirectory() as folder,
        _Engine(backend, options_in, folder, patience_s) as rig,
    ):
        said, size = backend.exclusive_bytes(rig.options, 1), rig.pool.stats().capacity_bytes
        require(said <= 1.05 * size, f"exclusive_bytes is {said}, and the pool has {size} bytes")
        # A disk keeps what host memory evicts.
        if not said or backend.has_disk(rig.options):
            return
        oldest, *keys = rig.keys(_OWN, 4 * size // rig.object_bytes(BIG))
        first, later = keys[:8], keys[8:]
        for key in (oldest, *first):
            rig.store_done({key: 0})
        refresh(rig, Prefix(first, PrefixUse.SPARE, "request"))
        for key in later:
            if all(rig.exist(first)):
                rig.store_done({key: 0})
        require(rig.exists(oldest), "an object in use was evicted before a spare one")


def check_labels(
    backend: type[Backend], options_in: OptionsIn, patience_s: float = PATIENCE_S
) -> None:
    """A disk lists each namespace with its last label. umbp serves KV according to the labels."""
    with tempfile.TemporaryDirectory() as folder:
        with _Engine(backend, options_in, folder, patience_s) as rig:
            if backend.list_kv_on_disk(rig.options, 0) is None:
                return
            for weights in ("first", "last"):
                backend.label_kv_on_disk(rig.options, _OWN, {"weights": weights}, "model")
            for namespace in (_OWN, _OTHER):
                rig.store_done({rig.keys(namespace, 1)[0]: 0})
        listed = backend.list_kv_on_disk(rig.options, 0) or ()
        labels = {one.namespace: one.manifest for one in listed if one.size_bytes}
        expected = {_OWN: {"weights": "last"}, _OTHER: None}
        require(labels == expected, f"the disk lists {labels}, expected {expected}")


def check_adoption(
    backend: type[Backend], options_in: OptionsIn, patience_s: float = PATIENCE_S
) -> None:
    """A pool serves adopted namespaces beside its own, and no others. New objects are its own."""
    with tempfile.TemporaryDirectory() as folder:
        with _Engine(backend, options_in, folder, patience_s) as rig:
            has_labels = backend.list_kv_on_disk(rig.options, 0) is not None
            if not (has_labels and implements(rig.pool, "adopt_namespaces")):
                return
            content = {block: rig.kv.fill(BIG, block, block) for block in range(2)}
            for block, namespace in enumerate((_EARLIER, _OWN, _OTHER)):
                rig.store_done({rig.keys(namespace, 3)[block]: block})
        adopted, own, other, new = rig.keys(_OWN, 4)
        with _Engine(backend, options_in, folder, patience_s, [_EARLIER]) as rig:
            require(all(rig.exist([adopted, own])), "an adopted or an own object is not found")
            require(not rig.exists(other), "an object of another namespace is found")
            rig.require_loads({adopted: 0, own: 1}, content)
            rig.store_done({new: 0})
        with _Engine(backend, options_in, folder, patience_s) as rig:
            require(rig.exists(new), "a new object is found only with the adopted namespace")


def check_tiers(
    backend: type[Backend], options_in: OptionsIn, patience_s: float = PATIENCE_S
) -> None:
    """With ``has_disk``, ``tiers_of`` finds what ``contains`` finds, also after a restart."""
    with tempfile.TemporaryDirectory() as folder:
        for start in range(2):
            with _Engine(backend, options_in, folder, patience_s) as rig:
                if not backend.has_disk(rig.options):
                    return
                keys = rig.keys(_OWN, 3)
                rig.store_done({keys[start]: 0})
                with must_not_raise("tiers_of"):
                    tiers = rig.pool.tiers_of(keys)
                present = rig.exist(keys)
                require(
                    isinstance(tiers, bytes)
                    and list(map(bool, tiers)) == present
                    and max(tiers) <= FROM_DISK,
                    f"tiers_of says {tiers!r}, and contains says {present}",
                )


CLASS_CHECKS: Final = (check_exclusive, check_labels, check_adoption, check_tiers)
"""All checks of a backend's class. Each takes the class and an ``OptionsIn``."""
