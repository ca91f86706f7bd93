# SPDX-License-Identifier: Apache-2.0
"""Runs LMCache in the clock, with one server for all engines.

Its connector's scheduler side is real, and so are its server's lookups, allocator and eviction.
Its workers are simulated, its messages take no time, and its timers follow the clock.
"""

import argparse
import contextlib
import functools
import os
from collections.abc import Callable, Iterator, Sequence
from types import SimpleNamespace
from typing import Any, Final
from unittest import mock

import torch

from benchmarks.common.lmcache_shim import NO_REPORTS, old_vllm_names
from benchmarks.control_plane.engine import Engine, Shape
from benchmarks.control_plane.peers import Played
from benchmarks.hits.clock.cases import LMCACHE_TUNED
from benchmarks.hits.connectors import Counted

os.environ.update(NO_REPORTS, LMCACHE_DISABLE_BANNER="1")
os.environ.setdefault("LMCACHE_LOG_LEVEL", "CRITICAL")

with old_vllm_names():
    from lmcache.integration.vllm import lmcache_mp_connector, vllm_multi_process_adapter
    from lmcache.v1.distributed import api, config, storage_manager
    from lmcache.v1.distributed.l1_manager import base
    from lmcache.v1.distributed.storage_controllers import eviction_controller
    from lmcache.v1.multiprocess.engine_context import MPCacheServerContext
    from lmcache.v1.multiprocess.futures import MessagingFuture
    from lmcache.v1.multiprocess.modules.lookup import LookupModule

_OBJECT_BYTES: Final = 4096
"""What a block takes in LMCache's pool, whatever its real size."""
_LAYOUT: Final = api.MemoryLayoutDesc([torch.Size([_OBJECT_BYTES])], [torch.uint8])
_TOKEN_BYTES: Final = 4
_PATIENCE_S: Final = 60.0

_TUNED_OPTIONS: Final = {"lmcache.mp.eager_prefetch": True, "lmcache.mp.save_decode_cache": True}
_TUNED_FLAGS: Final = ("--eviction-trigger-watermark=0.98", "--eviction-ratio=0.02")


class _Lock:
    """A counted lock of an object, which expires in simulated time."""

    def __init__(self, clock: Callable[[], float], ttl_s: float) -> None:
        self._clock, self._ttl_s = clock, ttl_s
        self._count, self._end_s = 0, 0.0

    def is_locked(self) -> bool:
        return self._count > 0 and self._clock() < self._end_s

    def lock(self) -> None:
        self._count = self._count + 1 if self.is_locked() else 1
        self._end_s = self._clock() + self._ttl_s

    def unlock(self) -> None:
        self._count = max(0, self._count - 1)


class _Server:
    """LMCache's server in this process. It also stands for the client that sends it messages."""

    def __init__(self, blocks: int, flags: Sequence[str], clock: Callable[[], float]) -> None:
        parser = argparse.ArgumentParser()
        config.add_storage_manager_args(parser)
        size = f"--l1-size-gb={blocks * _OBJECT_BYTES / 2**30}"
        given = parser.parse_args([size, "--no-l1-use-lazy", "--eviction-policy=LRU", *flags])
        self.context = MPCacheServerContext(config.parse_args_to_config(given))
        self._lookups = LookupModule(self.context)
        self._clock, self._evicted_s = clock, 0

    def __getattr__(self, message: str) -> Callable[..., Any]:
        return functools.partial(self._handle, message)

    def _handle(self, message: str, *arguments: Any) -> Any:
        self.evict()
        if message == "query_prefetch_status":
            result = self._lookups.wait_prefetch_status(*arguments, _PATIENCE_S)
        elif message == "negotiate_chunk_size":
            result = self.context.negotiate_chunk_size(*arguments)
        else:
            result = None if message == "close" else getattr(self._lookups, message)(*arguments)
        future = MessagingFuture()
        future.set_result(result)
        return future

    def evict(self) -> None:
        """Runs the loop of LMCache's eviction thread once for each simulated second."""
        (controller,) = self.context.storage_manager._eviction_controllers
        now_s = int(self._clock())
        stops = iter([False] * (now_s - self._evicted_s) + [True])
        controller._stop_flag, self._evicted_s = SimpleNamespace(is_set=stops.__next__), now_s
        controller.eviction_loop()


class ClockConnector(lmcache_mp_connector.LMCacheMPConnector):  # type: ignore[misc]
    """LMCache's scheduler side for the clock's requests, which have hashes but no tokens."""

    def _get_or_create_request_tracker(self, request: Any) -> Any:
        def tokens() -> bytes:
            block_bytes = self._hit_alignment_tokens * _TOKEN_BYTES
            blocks = (one.ljust(block_bytes) for one in request.block_hashes)
            return b"".join(blocks).ljust(request.num_tokens * _TOKEN_BYTES)

        tracker = super()._get_or_create_request_tracker(request)
        tracker.packed_token_ids = tokens
        return tracker

    def _report_block_allocation_deltas(self, _: Any) -> None:
        """Leaves out a message that only feeds metrics."""

    def request_finished(self, *arguments: Any) -> tuple[bool, Any]:
        """Frees the request's blocks at once, because a simulated store has already read them."""
        return False, super().request_finished(*arguments)[1]


class _Worker(Played):
    """Reserves and releases the objects of each transfer in the server. It is ``Counted``."""

    name, module, type_name = "LMCache", __name__, ClockConnector.__name__

    def __init__(self, server: _Server, options: dict[str, bool]) -> None:
        super().__init__()
        self._server, self._options = server, options
        self.stored = self.loaded = 0.0
        self.failed: frozenset[str] = frozenset()

    def options(self, shape: Shape) -> dict[str, Any]:
        return dict(self._options)

    def open(self, engine: Engine) -> None:
        self._adapter = engine.connector.scheduler_adapter
        self._adapter._heartbeats = {}  # Otherwise, its first lookup would start a thread.
        layouts = self._server.context.layout_desc_registry
        layouts.register(self._adapter.model_name, 1, _LAYOUT, group_layout_descs={0: _LAYOUT})

    def execute(self, metadata: Any) -> tuple[list[Any], set[str]]:
        self._server.evict()
        storage = self._server.context.storage_manager
        stores, received, self.failed = {}, set(), frozenset()
        for transfer in metadata.requests:
            keys, request_id = self._keys(transfer), transfer.request_id
            if transfer.direction == "STORE":
                new = storage.reserve_write(keys, _LAYOUT)
                storage.finish_write(list(new), storage_manager.l1_owners_of(new))
                self.stored += len(new)
                stores[request_id] = 1
                continue
            if storage.unsafe_read(keys)[0] == keys:
                self.loaded += len(keys)
            else:
                self.failed |= {request_id}
            storage.finish_read_prefetched(keys)
            received.add(request_id)
        return [lmcache_mp_connector.LMCacheMPWorkerMetadata(stores)] if stores else [], received

    def _keys(self, transfer: Any) -> Any:
        span = transfer.op
        key = self._adapter._create_key(span.token_bytes, span.start, span.end, transfer.request_id)
        object.__setattr__(key, "worker_id", 0)
        return self._server.context.resolve_obj_keys(key, [0])[0]


@contextlib.contextmanager
def open_lmcache(
    name: str, blocks: int, engine_count: int, clock: Callable[[], float]
) -> Iterator[list[Counted]]:
    """Gives a connector for each engine. Their server has ``blocks`` for each engine."""
    options, flags = (_TUNED_OPTIONS, _TUNED_FLAGS) if name == LMCACHE_TUNED else ({}, ())
    no_thread: dict[str, Any] = {"start": mock.DEFAULT, "stop": mock.DEFAULT}
    no_sleep = SimpleNamespace(sleep=lambda _: None, monotonic=clock)
    with (
        old_vllm_names(),
        mock.patch.object(base, "TTLLock", functools.partial(_Lock, clock)),
        mock.patch.object(eviction_controller, "time", no_sleep),
        mock.patch.multiple(eviction_controller.L1EvictionController, **no_thread),
        mock.patch.multiple(eviction_controller.L2EvictionController, **no_thread),
    ):
        server = _Server(blocks * engine_count, flags, clock)
        clients = vllm_multi_process_adapter.RequestClientFactory
        with (
            contextlib.closing(server.context),
            mock.patch.object(clients, "create", return_value=server),
        ):
            yield [_Worker(server, options) for _ in range(engine_count)]
