# SPDX-License-Identifier: Apache-2.0
"""The connectors to compare, each with a pool of a given number of blocks.

vLLM's connectors evict in the scheduler, so their workers are simulated. umbp evicts in the worker,
so it runs its real worker and pool, and with backend ``shared`` its real server.
"""

import contextlib
import math
import tempfile
import time
from collections.abc import Callable, Iterator
from functools import partial
from typing import Any, Final, Protocol
from unittest import mock

from benchmarks.control_plane.engine import BLOCK_TOKENS, Connector, Engine, Shape
from benchmarks.control_plane.ours import UmbpInProcess
from benchmarks.control_plane.peers import CHUNK_BYTES, Offloading, Played, SimpleCpu
from benchmarks.hits import plain_pool
from lab.cache_groups import Layer
from umbp.backends.cache.disk import tier
from umbp.backends.cache.disk.writer import Writer
from umbp.connector.scheduler import resets

LAYERS: Final = 4
"""With fewer, small pools would be below the least capacity that umbp accepts."""

_BLOCK_BYTES: Final = LAYERS * Layer(BLOCK_TOKENS).page_bytes
_PATIENCE_S: Final = 60.0


class Counted(Connector, Protocol):
    """A connector that counts what it copies, in blocks of KV memory.

    ``failed`` has the requests whose load has failed in the last call of ``execute``.
    """

    stored: float
    loaded: float
    failed: frozenset[str]


class Umbp(UmbpInProcess):
    """umbp with a pool of so many blocks. It is ``Counted``."""

    def __init__(self, blocks: int, block_bytes: int | None = None, **options: Any) -> None:
        self._block_bytes = block_bytes or _BLOCK_BYTES
        super().__init__(total_capacity_bytes=blocks * self._block_bytes, **options)
        self.stored = self.loaded = 0.0
        self.failed: frozenset[str] = frozenset()

    def open(self, engine: Engine) -> None:
        super().open(engine)
        for worker in self.workers:
            worker.get_transfer_results = partial(self._results, worker.get_transfer_results)

    def _results(self, ask: Callable[[set[str]], Any], finished: set[str]) -> Any:
        results = ask(finished)
        self.failed |= results.failed_recving
        return results

    def execute(self, metadata: Any) -> tuple[list[Any], set[str]]:
        self.failed = frozenset()
        messages, received = super().execute(metadata)
        loads = {plan.job_id for plan in metadata.loads}
        for answer in (one for message in messages for one in message.results):
            if answer.job_id in loads:
                self.loaded += answer.bytes_moved / self._block_bytes
            else:
                self.stored += answer.bytes_moved / self._block_bytes
        return messages, received


class _Plain(Umbp):
    module = plain_pool.__name__
    type_name = plain_pool.PlainConnector.__name__
    worker_type = plain_pool.PlainConnector

    def __init__(self, blocks: int, block_bytes: int | None = None) -> None:
        super().__init__(round(blocks * plain_pool.USED_SHARE), block_bytes)


class _Shared(Umbp):
    def __init__(self, blocks: int, block_bytes: int, address: str) -> None:
        # The engines have no weights from which umbp could tell that they are the same.
        options = {"backend": "shared", "address": address, "key_namespace": "hits"}
        super().__init__(blocks, block_bytes, **options)

    def options(self, shape: Shape) -> dict[str, Any]:
        options = super().options(shape)
        options["capacity_bytes"] = options.pop("total_capacity_bytes")
        return options


class _Disk(Umbp):
    """The disk has the size of the other connectors' pools, and host memory half of it.

    Its thread writes in real time, so each step waits for it. Simulated steps would outrun it.
    """

    def __init__(self, blocks: int, block_bytes: int, path: str) -> None:
        disk = {"disk_path": path, "disk_capacity_bytes": blocks * block_bytes}
        super().__init__(
            blocks // 2, block_bytes, **disk, disk_restore="always", key_namespace="hits"
        )
        self._writers: list[Writer] = []

    def open(self, engine: Engine) -> None:
        def make_writer(*arguments: Any, **named: Any) -> Writer:
            self._writers.append(Writer(*arguments, **named))
            return self._writers[-1]

        with mock.patch.object(tier, "Writer", make_writer):
            super().open(engine)

    def execute(self, metadata: Any) -> tuple[list[Any], set[str]]:
        (writer,), give_up_s = self._writers, time.monotonic() + _PATIENCE_S
        while writer.backlog.has_work or writer.begun_s < math.inf:
            if time.monotonic() > give_up_s:
                raise TimeoutError(f"the disk has not caught up in {_PATIENCE_S:g} s")
            time.sleep(0.001)
        return super().execute(metadata)


class _Offloading(Offloading):
    failed: frozenset[str] = frozenset()

    def __init__(self, blocks: int, block_bytes: int = _BLOCK_BYTES, **options: Any) -> None:
        super().__init__()
        self._options = options
        self._pool_bytes = blocks * -(-block_bytes // CHUNK_BYTES) * CHUNK_BYTES
        self.stored = self.loaded = 0.0

    def options(self, shape: Shape) -> dict[str, Any]:
        return {"cpu_bytes_to_use": self._pool_bytes, **self._options}

    def execute(self, metadata: Any) -> tuple[list[Any], set[str]]:
        self.stored += sum(len(job.src_spec.block_ids) for job in metadata.store_jobs.values())
        self.loaded += sum(len(job.dst_spec.block_ids) for job in metadata.load_jobs.values())
        return super().execute(metadata)


class _Simple(SimpleCpu):
    failed: frozenset[str] = frozenset()

    def __init__(self, blocks: int, block_bytes: int = _BLOCK_BYTES, *, is_lazy: bool) -> None:
        super().__init__()
        # Its pool has a null block.
        self._options = {"cpu_bytes_to_use": (blocks + 1) * block_bytes, "lazy_offload": is_lazy}
        self.stored = self.loaded = 0.0

    def options(self, shape: Shape) -> dict[str, Any]:
        return dict(self._options)

    def execute(self, metadata: Any) -> tuple[list[Any], set[str]]:
        self.stored += len(metadata.store_gpu_blocks)
        self.loaded += len(metadata.load_gpu_blocks)
        return super().execute(metadata)


class _Alone(Played):
    """vLLM without a connector, and so without a pool."""

    name, module, type_name = "none", "", ""
    stored = loaded = 0.0
    failed: frozenset[str] = frozenset()

    def execute(self, metadata: Any) -> tuple[list[Any], set[str]]:
        return [], set()


CONNECTORS: Final[dict[str, Callable[..., Counted]]] = {
    "umbp": Umbp,
    "umbp-lru": partial(Umbp, eviction_policy="lru"),
    "umbp-lazy": partial(Umbp, lazy_offload=True),
    "umbp-batch": partial(Umbp, lost_prefix_wait_percent=300),
    "umbp-plain": _Plain,
    # With the watermarks that a pool of real size has.
    "umbp-embedded": partial(Umbp, backend="embedded", high_watermark=0.99, low_watermark=0.98),
    "offloading": _Offloading,
    "offloading-answers": partial(_Offloading, offload_prompt_only=False),
    "offloading-arc": partial(_Offloading, offload_prompt_only=False, eviction_policy="arc"),
    "simple": partial(_Simple, is_lazy=False),
    "simple-lazy": partial(_Simple, is_lazy=True),
    "none": lambda *_: _Alone(),
}
"""The connectors whose engines each have a pool of their own. Each takes its number of blocks."""


def epoch_at_once() -> contextlib.AbstractContextManager[object]:
    """Makes a new request's wait for the epoch file take no simulated time, like a transfer."""
    return mock.patch.object(resets, "_WAIT_S", _PATIENCE_S)


@contextlib.contextmanager
def open_connectors(
    name: str, blocks: int, engine_count: int, block_bytes: int = _BLOCK_BYTES
) -> Iterator[list[Counted]]:
    """Gives a connector for each engine. Together, they have ``blocks`` for each engine."""
    if name in CONNECTORS:
        yield [CONNECTORS[name](blocks, block_bytes) for _ in range(engine_count)]
        return
    with (
        # Each run has a server or a disk of its own, so that it finds no KV of the run before.
        tempfile.TemporaryDirectory(prefix="umbp-hits-") as folder,
        epoch_at_once(),
    ):
        if name == "umbp-disk":
            yield [_Disk(blocks, block_bytes, f"{folder}/{n}") for n in range(engine_count)]
        else:
            address, total = f"unix://{folder}/pool.sock", blocks * engine_count
            yield [_Shared(total, block_bytes, address) for _ in range(engine_count)]
