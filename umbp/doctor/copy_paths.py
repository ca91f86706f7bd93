# SPDX-License-Identifier: Apache-2.0
"""Sends random blocks through every copy path, and prints a finding for each path.

echo '{"backend": "memory"}' | python -m umbp.doctor.copy_paths cuda:0
"""

import contextlib
import json
import logging
import os
import sys
import time
from collections.abc import Callable, Iterator, Mapping
from functools import partial
from typing import Any, Final

import attrs
import torch

from umbp.backends.base import (
    Backend,
    Footprint,
    HostSite,
    TransferJob,
    TransferOutcome,
    WorkerPool,
    WorkerSite,
)
from umbp.backends.copying.gather import Rows
from umbp.backends.copying.torch_rows import TorchRows
from umbp.backends.layered import Cut, PinObjects
from umbp.backends.servers import HasServer
from umbp.connector.start.config import read_options
from umbp.doctor.probe import RESULT_MARKER
from umbp.doctor.random_kv import BLOCK_BYTES, RandomKV, WrongBytes
from umbp.errors import BackendError
from umbp.machine.finding import Finding, Level, fail, ok, warn
from umbp.utils.text import one_line

_BLOCKS: Final = {"cuda": 256, "cpu": 16}
_ROUNDS: Final = 2
"""The rate is that of the last round. The first compiles kernels and touches memory."""
_JOB_TIMEOUT_S: Final = 30.0
_SITE: Final = HostSite(rank_count=1)

_Rates = Iterator[tuple[str, float]]
"""Names of paths that gave the right bytes, with their rates in bytes a second."""


def examine(raw: Mapping[str, Any], device: torch.device) -> Iterator[Finding]:
    """Checks the configured backend, and the paths to which umbp or the user may fall back."""
    # The disk and the store belong to the engine, and have checks of their own.
    lower = "disk_", "store_url", "store_capacity_bytes"
    own = {name: value for name, value in raw.items() if not name.startswith(lower)}
    connector, backend, options = read_options(own)
    kv = RandomKV(device, _block_count(backend.footprint(options, _SITE), device))
    if device.type == "cuda":
        yield _judge(torch.cuda.get_device_name(device), _plain_copy(kv), compares=False)
        yield _judge("Triton", _with_triton(kv), "umbp uses torch instead, which is slower")
    else:
        yield warn("PyTorch sees no GPU, so the check uses host memory")
    yield _judge("torch", _with_kernel(kv, TorchRows))
    yield _judge(connector.backend, _with_backend(kv, backend, options))
    if backend.pool_in_worker and hasattr(options, "device_staging") and device.type == "cuda":
        other = attrs.evolve(options, device_staging=not backend.stages_kv(options))
        name = f"{connector.backend} with device_staging {json.dumps(other.device_staging)}"
        yield _judge(name, _with_backend(kv, backend, other), "keep option device_staging as it is")


def _judge(name: str, rates: _Rates, way_out: str = "", *, compares: bool = True) -> Finding:
    """Runs paths. An error is only a warning if there is a ``way_out``, but wrong bytes fail."""
    try:
        shown = ", ".join(f"{path} {rate / 1e9:.1f} GB/s" for path, rate in dict(rates).items())
    except WrongBytes as error:
        return fail(f"{name}: {error}", "do not use umbp on this machine, and report this line")
    except Exception as error:  # Drivers and compilers may raise anything.
        what = f"{name}: {one_line(error)[:300] or type(error).__name__}"
        return Finding(Level.WARN if way_out else Level.FAIL, what, way_out)
    return ok(f"{name}: {shown}{'; all bytes are equal' if compares else ''}")


def _timed(kv: RandomKV, copy: Callable[[], object]) -> float:
    begun_s = time.perf_counter()
    copy()
    kv.synchronize()
    return time.perf_counter() - begun_s


def _plain_copy(kv: RandomKV) -> _Rates:
    in_host = torch.empty(kv.size_bytes, dtype=torch.uint8, pin_memory=True)
    on_device = in_host.to(kv.device)
    yield "a plain copy to the host", kv.size_bytes / _timed(kv, partial(in_host.copy_, on_device))
    yield "back", kv.size_bytes / _timed(kv, partial(on_device.copy_, in_host))


def _with_triton(kv: RandomKV) -> _Rates:
    from umbp.backends.copying.triton_rows import TritonRows

    yield from _with_kernel(kv, TritonRows)


def _with_kernel(kv: RandomKV, open_rows: Callable[..., Rows]) -> _Rates:
    for _ in range(_ROUNDS):
        kv.fill()
        gathers, scatters = [], []
        for layout, source, target in zip(kv.memory.layouts, kv.sources, kv.targets, strict=True):
            rows, part = open_rows(kv.memory, layout), slice(0, len(source.keys))
            gathered = torch.zeros(
                part.stop * layout.object_bytes, dtype=torch.uint8, device=kv.device
            )
            gathers.append(partial(rows.gather, rows.locate(source.block_ids), part, gathered))
            scatters.append(partial(rows.scatter, rows.locate(target.block_ids), part, gathered))
        yield "gather", kv.size_bytes / sum(_timed(kv, gather) for gather in gathers)
        kv.wipe()
        yield "scatter", kv.size_bytes / sum(_timed(kv, scatter) for scatter in scatters)
        kv.compare()


def _with_backend(kv: RandomKV, backend: type[Backend], options: Any) -> _Rates:
    index, timeout_ms = kv.device.index, int(1000 * _JOB_TIMEOUT_S)
    site = WorkerSite(0, 1, kv.device.type, index, f"doctor-{os.getpid()}", timeout_ms, index)
    with contextlib.ExitStack() as stack:
        pool = backend.open_worker(_with_small_pool(backend, options, kv, stack), site)
        stack.callback(pool.close, _JOB_TIMEOUT_S)
        pool.register(kv.memory)
        pin = pool.open_pins()
        for _ in range(_ROUNDS):
            kv.fill()
            job = TransferJob(1, kv.sources, time.monotonic() + _JOB_TIMEOUT_S)
            yield "store", kv.size_bytes / _run(pool, pool.store, job, kv)
            kv.wipe()
            job = TransferJob(2, kv.targets, time.monotonic() + _JOB_TIMEOUT_S)
            yield "load", kv.size_bytes / _run(pool, pool.load, job, kv)
            kv.compare()
            # The large group comes alone, because some pools announce only such loads.
            kv.wipe()
            _run(pool, pool.load, attrs.evolve(job, parts=job.parts[1:]), kv)
            _run(pool, pool.load, attrs.evolve(job, parts=job.parts[:1], may_arrive=True), kv)
            kv.compare()
            if pin is not None:
                yield "overlapped load", kv.size_bytes / _load_layers(pin, kv)


def _run(
    pool: WorkerPool, start: Callable[[TransferJob], None], job: TransferJob, kv: RandomKV
) -> float:
    """Runs a job, and returns its seconds. Compares the bytes as soon as a load is announced."""
    begun_s = time.perf_counter()
    start(job)
    while time.perf_counter() < begun_s + _JOB_TIMEOUT_S:
        pool.wait(0.0002)
        for result in pool.poll():
            if result.outcome is TransferOutcome.DONE:
                return time.perf_counter() - begun_s
            if result.arrival is None:
                raise BackendError(f"a transfer has failed: {result.reason}")
            result.arrival.wait()
            kv.compare()
    raise BackendError(f"a transfer did not end within {_JOB_TIMEOUT_S:.0f} s")


def _load_layers(pin: PinObjects, kv: RandomKV) -> float:
    """Loads one layer in each stage, compares it when its stage ends, and returns the seconds."""
    kv.wipe()
    objects = pin([(part.group_index, part.keys) for part in kv.targets])
    if objects is None:
        raise BackendError("the stored blocks cannot be pinned")
    stages = [
        [Cut(index, 0, len(kv.targets[index].keys), ((int(begin), int(begin + size)),))]
        for index, layout in enumerate(kv.memory.layouts)
        for begin, size in zip(layout.range_offsets, layout.range_bytes, strict=True)
    ]
    try:
        blocks = [part.block_ids for part in kv.targets]
        load = objects.load(blocks, stages, is_urgent=True, is_fenced=True)
        for layer in range(len(stages)):
            load.wait_for(layer)
            kv.compare(slice(layer, layer + 1))
    finally:
        kv.synchronize()
        objects.release(was_loaded=True)
    kv.compare()
    return load.seconds()


def _block_count(pools: Footprint, device: torch.device) -> int:
    """Returns how many blocks to copy. They take at most a quarter of a running server's pool."""
    count = _BLOCKS[device.type]
    if pools.size_bytes and not pools.is_new:
        count = min(count, pools.size_bytes // 4 // (2 * _ROUNDS * BLOCK_BYTES))
    return max(1, count)


def _with_small_pool(
    backend: type[Backend], options: Any, kv: RandomKV, stack: contextlib.ExitStack
) -> Any:
    """Returns options that take little memory, and that leave no server behind."""
    size_bytes = 2 * _ROUNDS * kv.size_bytes
    if issubclass(backend, HasServer):
        return backend.try_server(options, size_bytes, stack)
    resize = backend.footprint(options, _SITE).resize
    return resize(size_bytes) if resize else options


def _print(finding: Finding) -> None:
    line = json.dumps([finding.level.value, finding.what, finding.advice])
    print(f"\n{RESULT_MARKER}{line}", flush=True)  # noqa: T201 - its result


class _Warnings(logging.Handler):
    """Reports a backend that falls back to a slower path."""

    def emit(self, record: logging.LogRecord) -> None:
        _print(warn(one_line(record.getMessage())))


def _main(device: torch.device) -> None:
    logging.getLogger("umbp.backends").addHandler(_Warnings(logging.WARNING))
    if device.type == "cuda":
        torch.cuda.set_device(device)
    try:
        for finding in examine(json.load(sys.stdin), device):
            _print(finding)
    except torch.OutOfMemoryError:
        _print(fail("the check needs 2 GiB of free GPU memory", "run it before the engine starts"))


if __name__ == "__main__":
    _main(torch.device(sys.argv[1]))
