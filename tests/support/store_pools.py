# SPDX-License-Identifier: Apache-2.0
"""Pools of backend ``memory`` that share a store in a folder. Every load compares its bytes."""

import contextlib
import itertools
import threading
from unittest import mock

import attrs
from disk_rig import BLOCK, NAMESPACE, DiskRig
from waiting import PATIENCE_S, until
from worker_sites import SITE

from umbp.backends.base import Prefix, PrefixUse
from umbp.backends.cache.store import epoch_poller, epochs, health, keeper, packs, reader, tier
from umbp.backends.cache.store.folder import Folder
from umbp.backends.cache.store.url import StoreUrl
from umbp.backends.memory import MemoryBackend, MemoryOptions
from umbp.errors import ConfigError
from umbp.keys import KeySpace
from umbp.testing.kv_memory import GroupShape, KVShape, make_kv_memory


class Fleet(contextlib.ExitStack):
    """Opens hosts that share the store in ``path``, and closes them. They poll quickly."""

    def __init__(self, path, late_s=epochs.LATE_S):
        super().__init__()
        self.path, self.url = path, f"file://{path}"
        self.objects = Folder(path)
        for module in (epochs, epoch_poller, tier):
            self.enter_context(mock.patch.object(module, "POLL_S", 0.02))
        for module in (epochs, epoch_poller, tier, keeper, reader, health):
            self.enter_context(mock.patch.object(module, "LATE_S", late_s))

    def host(self, blocks=1024, **details):
        return self.enter_context(StoreHost(self.url, blocks, **details))

    def packs(self):
        return sorted(path for path in self.objects.paths(packs.FOLDER) if packs.Pack.parse(path))

    def files(self):
        return [self.objects.path / "v1" / path for path in self.packs()]

    def used_bytes(self):
        return sum(packs.Pack.parse(path).size_bytes for path in self.packs())


class Gate:
    """A host's way to the store. A test may make its calls hang or fail, or filter listings."""

    def __init__(self, objects):
        self.is_open = threading.Event()
        self.is_open.set()
        self.errors, self.calls = {}, []
        self.shows = lambda path: True
        self.plain = objects

    def __getattr__(self, name):
        found = getattr(self.plain, name)
        if not callable(found):
            return found

        def call(*arguments, **named):
            self.calls.append((threading.current_thread().name, name))
            self.is_open.wait()
            if name in self.errors or "all" in self.errors:
                raise self.errors.get(name) or self.errors["all"]
            result = found(*arguments, **named)
            return filter(self.shows, result) if name == "paths" else result

        return call

    @contextlib.contextmanager
    def hanging(self):
        self.is_open.clear()
        try:
            yield
        finally:
            self.is_open.set()


class StoreHost(DiskRig):
    """One rank's pool, and its scheduler's epoch. Capacities are in units of ``BLOCK``."""

    def __init__(
        self, url, blocks, *, host=512, sizes=(BLOCK,), namespace=NAMESPACE, gate=None, **site
    ):
        self.options = MemoryOptions(
            capacity_bytes=host * BLOCK, store_url=url, store_capacity_bytes=blocks * BLOCK
        )
        self.gate = gate or Gate(StoreUrl.parse(url).open())
        self._namespace, self._sizes, self._job_ids = namespace, sizes, itertools.count()
        groups = [GroupShape(1, (size,)) for size in sizes]
        self._kv = make_kv_memory(KVShape.LBH, groups, block_count=256)
        with mock.patch.object(StoreUrl, "open", return_value=self.gate):
            self.pool = MemoryBackend.open_worker(self.options, attrs.evolve(SITE, **site))
            try:
                self.pool.register(attrs.evolve(self._kv.memory, namespace=namespace))
            except ConfigError:
                self.pool.close(PATIENCE_S)  # Its threads would list the folder in later tests.
                raise
            self.epoch = MemoryBackend.record_resets(self.options, namespace)
            self.epoch.current()

    def __exit__(self, *_):
        self.close()

    def close(self):
        self.gate.is_open.set()
        self.epoch.close()
        super().__exit__()

    def prompt(self, number, blocks=16, *, group=0, rank=0):
        """Returns the keys of a prompt in the present epoch."""
        hashes = [b"%016d%016d" % (number, block) for block in range(blocks)]
        epoch = self.epoch.current()
        return KeySpace(self._namespace).keys(hashes, epoch=epoch, group_index=group, rank=rank)

    def end(self, keys, prefill=None):
        """Tells the pool that a prompt's request has ended."""
        self.pool.refresh(Prefix(keys, PrefixUse.IDLE, "r", 1.0)).result()
        if prefill is not None:
            self.pool.refresh(Prefix((), prefill=prefill)).result()

    def write(self, keys):
        """Stores a prompt, ends its request, and waits until nothing is left to write."""
        self.store(keys)
        self.end(keys)
        until(lambda: not self.tier._writer.has_work)

    def await_hit(self, keys):
        until(lambda: self.hit(keys) == len(keys))
