# SPDX-License-Identifier: Apache-2.0
"""Runs umbp's ``embedded`` and vLLM's ``UMBPStoreConnector`` in the clock, on MORI's real pool.

Both have their real workers, and MORI decides every eviction. Only the pool's pages are shrunken.
"""

import concurrent.futures
import contextlib
import ctypes
import functools
import importlib
import tempfile
from collections.abc import Callable, Iterator, Sequence
from types import SimpleNamespace
from typing import Any, Final
from unittest import mock

from vllm.distributed.kv_transfer.kv_connector.v1.base import KVConnectorRole

from benchmarks.control_plane.engine import Engine, Shape
from benchmarks.control_plane.peers import InTree, Played
from benchmarks.hits.clock.cases import EMBEDDED, STORE_LAZY
from benchmarks.hits.connectors import CONNECTORS, Counted
from umbp.backends.embedded import EmbeddedBackend, EmbeddedPool
from umbp.backends.mori import pool
from umbp.backends.mori.library import load_mori

_PAGE_BYTES: Final = 4096
"""What a page takes in the shrunken pool. MORI rounds a pool up to the system's pages."""
_SCRATCH_BYTES: Final = 256 * _PAGE_BYTES
_LEASE_MS: Final = 1
"""MORI's read lease runs in real time, and a run is some hundred times as fast."""
_PATIENCE_S: Final = 60.0

_Maker = Callable[[int, int], Counted]
"""Takes the blocks of a pool, and the bytes of a block."""


class _ShrunkenClient:
    """MORI's client with a pool of equally many, but smaller pages. It moves no KV."""

    def __init__(self, client_type: Any, block_bytes: int, config: Any) -> None:
        self._page_bytes = config.page_size or block_bytes
        config.dram.capacity_bytes = config.dram.capacity_bytes // self._page_bytes * _PAGE_BYTES
        config.page_size, config.dram.prefault = _PAGE_BYTES, False
        self._client = client_type(config)
        self.batch_exists, self.flush = self._client.batch_exists, self._client.flush
        self._scratch = ctypes.create_string_buffer(_SCRATCH_BYTES)
        self._address = ctypes.addressof(self._scratch)
        self._client.register_memory(self._address, _SCRATCH_BYTES)
        # These are lists and not sums, because several transfer threads add to them.
        self.put_bytes: list[int] = []
        self.got_bytes: list[int] = []

    def register_memory(self, *_: Any) -> bool:
        return True

    deregister_memory = register_memory

    def batch_put_ranges_from_ptr(self, names: Sequence[str], sizes: Sequence[int], *_: Any) -> Any:
        small = [-(-one // self._page_bytes) * _PAGE_BYTES for one in sizes]
        existed, count = self.batch_exists(names), len(names)
        done = self._client.batch_put_ranges_from_ptr(
            names, small, [[self._address]] * count, [[one] for one in small], [[0]] * count
        )
        rows = zip(sizes, existed, done, strict=True)
        self.put_bytes.append(sum(size for size, is_old, is_done in rows if is_done and not is_old))
        return done

    def batch_get_ranges_into_ptr(self, names: Sequence[str], _: Any, sizes: Any, __: Any) -> Any:
        count = len(names)
        done = self._client.batch_get_ranges_into_ptr(
            names, [[self._address]] * count, [[1]] * count, [[0]] * count
        )
        rows = zip(sizes, done, strict=True)
        self.got_bytes.append(sum(sum(ranges) for ranges, is_done in rows if is_done))
        return done


class _Store(Played):
    """vLLM's ``UMBPStoreConnector`` with its real worker. It is ``Counted``."""

    name, module, type_name = InTree.name, InTree.module, InTree.type_name

    def __init__(self, blocks: int, block_bytes: int, **options: Any) -> None:
        super().__init__()
        self._block_bytes = block_bytes
        self._sockets = tempfile.TemporaryDirectory(prefix="umbp-hits-")
        self._options = {
            "capacity_bytes": blocks * block_bytes,
            "key_namespace": "hits",
            "lookup_dir": self._sockets.name,
            **options,
        }
        self.stored = self.loaded = 0.0
        self.failed: frozenset[str] = frozenset()

    def options(self, shape: Shape) -> dict[str, Any]:
        return dict(self._options)

    def open(self, engine: Engine) -> None:
        connector_type = getattr(importlib.import_module(self.module), self.type_name)
        self._worker = connector_type(
            engine.rank_config(0), KVConnectorRole.WORKER, engine.kv_cache_config
        )
        self._worker.register_kv_caches(engine.kv_caches())
        # The clock passes on failed requests, but no failed blocks.
        self._worker.connector_worker._report_failed_requests = True

    def execute(self, metadata: Any) -> tuple[list[Any], set[str]]:
        worker, transfers = self._worker, self._worker.connector_worker
        worker.handle_preemptions(metadata)
        worker.bind_connector_metadata(metadata)
        worker.start_load_kv(None)
        transfers._drain_load_jobs(wait=True)
        worker.clear_connector_metadata()
        transfers._drain_store_jobs(wait=True)
        client = transfers.runtime.client
        self.stored += sum(client.put_bytes) / self._block_bytes
        self.loaded += sum(client.got_bytes) / self._block_bytes
        client.put_bytes, client.got_bytes = [], []
        results, stores = worker.get_transfer_results(set()), worker.build_connector_worker_meta()
        self.failed = frozenset(results.failed_recving)
        return [stores] if stores.store_events else [], results.finished_recving

    def close(self) -> None:
        self._worker.shutdown()
        self._sockets.cleanup()


@contextlib.contextmanager
def _embedded() -> Iterator[_Maker]:
    submit = EmbeddedPool.refresh

    def refresh_at_once(*arguments: Any) -> Any:
        """A real step is long enough for its refreshes, but a simulated one would outrun them."""
        future = submit(*arguments)
        with contextlib.suppress(concurrent.futures.CancelledError):
            future.result(_PATIENCE_S)
        return future

    with (
        mock.patch.object(EmbeddedPool, "refresh", refresh_at_once),
        mock.patch.object(pool, "prove_transfers"),
        # This changes no result of a lookup, and saves the time for sockets.
        mock.patch.object(EmbeddedBackend, "contains_is_local", True),
    ):
        yield CONNECTORS[EMBEDDED]


@contextlib.contextmanager
def _store(name: str, clock: Callable[[], float]) -> Iterator[_Maker]:
    package = InTree.module.rpartition(".")[0]
    with (
        # Its lazy stores pause after a failure.
        mock.patch(f"{package}.scheduler.time", SimpleNamespace(monotonic=clock)),
        # On Python 3.10, which MORI needs, its lookup thread would end at a socket's first timeout.
        mock.patch(f"{package}.runtime.embedded.TimeoutError", TimeoutError),
    ):
        yield functools.partial(_Store, lazy_offload=name == STORE_LAZY)


@contextlib.contextmanager
def open_on_mori(
    name: str, blocks: int, engine_count: int, block_bytes: int, clock: Callable[[], float]
) -> Iterator[list[Counted]]:
    """Gives a connector for each engine, each with a pool of ``blocks``."""
    client_type = load_mori(default_read_lease_ms=_LEASE_MS).client_type
    # umbp looks for the calls that it needs in the client's type, so the mock has its names.
    make_client = functools.partial(_ShrunkenClient, client_type, block_bytes)
    shrunken = mock.Mock(spec=client_type, side_effect=make_client)
    with (
        mock.patch("mori.umbp.UMBPClient", shrunken),
        mock.patch("mori.cpp.UMBPClient", shrunken),
        _embedded() if name == EMBEDDED else _store(name, clock) as make,
    ):
        yield [make(blocks, block_bytes) for _ in range(engine_count)]
