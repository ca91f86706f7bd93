# SPDX-License-Identifier: Apache-2.0
"""Measures what a refresh costs with MORI's backends, next to a load of the same objects."""

import argparse
import contextlib
import socket
import statistics
import tempfile
import time
from pathlib import Path
from typing import Any, Final

from benchmarks.cache.jobs import transfer
from benchmarks.common.server import standalone_server
from umbp.backends.base import (
    Prefix,
    TransferPart,
    WorkerPool,
    WorkerSite,
)
from umbp.backends.mori.master.address import MasterAddress
from umbp.backends.mori.master.process import MasterSettings, start_master
from umbp.backends.registry import find_backend
from umbp.keys import KeySpace
from umbp.testing.kv_memory import GroupShape, KVShape, make_kv_memory

BLOCKS: Final = 512
GROUP: Final = GroupShape(head_count=1, plane_bytes=(2 << 20,))
POOL_BYTES: Final = 4 * BLOCKS * GROUP.object_bytes
ROUNDS: Final = 31


def open_options(backend: str, stack: contextlib.ExitStack) -> dict[str, Any]:
    """Starts the server that a backend needs, and returns the backend's options."""
    if backend == "standalone":
        return stack.enter_context(standalone_server(POOL_BYTES))
    options: dict[str, Any] = {"capacity_bytes": POOL_BYTES, "prefault": False}
    if backend == "distributed":
        anywhere = ("127.0.0.1", 0)
        with socket.create_server(anywhere) as first, socket.create_server(anywhere) as second:
            address, port = MasterAddress(*first.getsockname()), second.getsockname()[1]
        log = Path(stack.enter_context(tempfile.TemporaryDirectory()), "log")
        stack.callback(start_master(MasterSettings(address=address, metrics_port=port), log).stop)
        options |= {"master_address": str(address), "trust_network": True}
    return options


def refresh(pool: WorkerPool, prefix: Prefix) -> tuple[float, float, float]:
    """Returns the CPU time of the caller and of the whole worker, and the time until the end."""
    begun = time.thread_time(), time.process_time(), time.monotonic()
    future = pool.refresh(prefix)
    caller_s = time.thread_time() - begun[0]
    assert future is not None
    assert all(future.result())
    return caller_s, time.process_time() - begun[1], time.monotonic() - begun[2]


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    # One at a time, because MORI reads the length of its lease once in a process.
    parser.add_argument("backend", choices=("embedded", "standalone", "distributed"))
    name = parser.parse_args().backend
    hashes = [number.to_bytes(32, "big") for number in range(BLOCKS)]
    keys = KeySpace(bytes(16)).keys(hashes, epoch=0, group_index=0, rank=0)
    part = TransferPart(0, keys, [number % 16 for number in range(BLOCKS)])
    with contextlib.ExitStack() as stack:
        backend = find_backend(name)
        options = backend.options_type(**open_options(name, stack))
        pool = backend.open_worker(options, WorkerSite(0, 1, "cpu", None, "benchmark", 60_000))
        stack.callback(pool.close, 5)
        pool.register(make_kv_memory(KVShape.LBH, [GROUP], block_count=16).memory)
        transfer(pool, pool.store, part)
        load_s = min(transfer(pool, pool.load, part) for _ in range(2))
        rounds = [refresh(pool, Prefix(keys)) for _ in range(ROUNDS)]
    caller_s, worker_s, elapsed_s = map(statistics.median, zip(*rounds, strict=True))
    print(
        f"{name}, {BLOCKS} blocks: CPU time of the caller {caller_s * 1e3:.3f} ms, of the worker "
        f"{worker_s * 1e3:.1f} ms; ends after {elapsed_s * 1e3:.1f} ms, a load after "
        f"{load_s * 1e3:.0f} ms"
    )


if __name__ == "__main__":
    main()
