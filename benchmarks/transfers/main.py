# SPDX-License-Identifier: Apache-2.0
"""Measures how fast pools move KV, compared with a plain copy of the same bytes in the same run.

python benchmarks/transfers.py [--check] [--backends memory,embedded] [--mib 256] [--json FILE]
python benchmarks/transfers.py --checksums  # standalone, with and without its checksums

It uses a GPU if there is one. The plain copy then runs between pinned host memory and the GPU, as
fast as the link allows. Without a GPU, PyTorch copies between two buffers in host memory. Every
scenario stores objects, loads them into other blocks, and compares the bytes.
"""

import argparse
import statistics
import sys
import time
from collections.abc import Iterator, Sequence
from contextlib import ExitStack, contextmanager
from pathlib import Path
from typing import Any
from unittest import mock

import attrs
import numpy as np
import torch
from rich.console import Console
from rich.table import Table

from benchmarks.common.measure import origin
from benchmarks.common.results import note, save
from benchmarks.common.server import local_master, standalone_server
from umbp.backends import standalone
from umbp.backends.base import (
    KVMemory,
    MemoryRegion,
    ObjectLayout,
    TransferJob,
    TransferOutcome,
    TransferPart,
    WorkerSite,
)
from umbp.backends.mori.bounced import BouncedTransfers
from umbp.backends.mori.library import host_memory
from umbp.backends.registry import find_backend
from umbp.errors import UmbpError

SHARE_MIN = 0.9
"""The share of the plain copy's rate that the memory backend must reach on a GPU."""

PATIENCE_S = 120.0
POLL_INTERVAL_S = 0.0002
ROUNDS = 7


@attrs.frozen
class Scenario:
    """KV memory of one shape.

    Attributes:
        name: Its name in the output.
        ranges: Number of memory ranges in one object.
        range_bytes: Length of each range.
        by_layer: Whether each range has its own allocation. Otherwise, all ranges share one.
        judged: Whether ``--check`` requires a minimum speed.
    """

    name: str
    ranges: int
    range_bytes: int
    by_layer: bool
    judged: bool = False

    @property
    def object_bytes(self) -> int:
        """Size of one object."""
        return self.ranges * self.range_bytes


SCENARIOS = (
    Scenario("32 layers, 64 KiB each", 32, 64 << 10, by_layer=True, judged=True),
    Scenario("32 layers, 16 KiB each", 32, 16 << 10, by_layer=True),
    Scenario("64 ranges, 32 KiB, one allocation", 64, 32 << 10, by_layer=False),
    Scenario("one range of 2 MiB", 1, 2 << 20, by_layer=False),
)


class Rig:
    """KV memory of a scenario, and a pool that is large enough for all of it.

    Args:
        scenario: The shape.
        backend_name: The backend.
        job_bytes: Approximate size of one job.
        device: Where KV memory is.
    """

    def __init__(
        self, scenario: Scenario, backend_name: str, job_bytes: int, device: torch.device
    ) -> None:
        self.scenario = scenario
        self.count = max(1, job_bytes // scenario.object_bytes)
        self.block_count = 2 * self.count
        self._device = device
        size = self.block_count * scenario.range_bytes
        if scenario.by_layer:
            self._tensors = [_noise(size, device) for _ in range(scenario.ranges)]
            bases = [tensor.data_ptr() for tensor in self._tensors]
        else:
            self._tensors = [_noise(size * scenario.ranges, device)]
            bases = [self._tensors[0].data_ptr() + index * size for index in range(scenario.ranges)]
        lengths = [scenario.range_bytes] * scenario.ranges
        self._layout = ObjectLayout(0, self.block_count, bases, lengths, lengths)
        self._server = ExitStack()
        self._pool = self._open(backend_name)
        order = np.random.default_rng(0).permutation(self.block_count)
        self._sources, self._targets = np.split(order, 2)
        self._next_key = 0

    def _open(self, backend_name: str) -> Any:
        backend = find_backend(backend_name)
        # The pool has room for three rounds. Later rounds evict objects of earlier rounds.
        capacity = int(3.2 * self.count * self.scenario.object_bytes) + (64 << 20)
        sized: dict[str, Any] = {"capacity_bytes": capacity}
        if backend_name == "standalone":
            sized = self._server.enter_context(standalone_server(capacity))
        elif backend_name == "distributed":
            # Its master evicts too slowly, so this pool holds all rounds.
            sized = {"capacity_bytes": 3 * capacity, **self._server.enter_context(local_master())}
        options = backend.options_type(**sized)
        index = self._device.index
        site = WorkerSite(
            rank=0,
            rank_count=1,
            device_type=self._device.type,
            device_index=index,
            instance=f"transfers-{time.monotonic_ns()}",
            transfer_timeout_ms=int(PATIENCE_S * 1000),
            physical_device_index=index,
        )
        pool = backend.open_worker(options, site)
        regions = tuple(
            MemoryRegion(tensor, tensor.data_ptr(), tensor.numel(), self._device.type, index)
            for tensor in self._tensors
        )
        pool.register(KVMemory(regions, (self._layout,)))
        return pool

    def round(self) -> tuple[float, float]:
        """Stores all objects under new keys, loads them into other blocks, and compares the bytes.

        Returns:
            Bytes per second of the store and of the load.
        """
        keys = [b"%032d" % (self._next_key + index) for index in range(self.count)]
        self._next_key += self.count
        size = self.count * self.scenario.object_bytes
        stored_s = self._run("store", keys, self._sources)
        loaded_s = self._run("load", keys, self._targets)
        self._compare()
        return size / stored_s, size / loaded_s

    def _run(self, kind: str, keys: Sequence[bytes], blocks: Any) -> float:
        job = TransferJob(0, (TransferPart(0, keys, blocks),), time.monotonic() + PATIENCE_S)
        begun_s = time.perf_counter()
        getattr(self._pool, kind)(job)
        while not (results := self._pool.poll()):
            # Polling without a pause would take the interpreter lock from the thread that copies.
            # The end of a store does not end this wait.
            self._pool.wait(POLL_INTERVAL_S)
        taken_s = time.perf_counter() - begun_s
        (result,) = results
        if result.outcome is not TransferOutcome.DONE:
            raise UmbpError(f"{kind} of {self.scenario.name}: {result.reason}")
        return taken_s

    def _compare(self) -> None:
        """Compares the stored blocks with the loaded ones, then overwrites the loaded ones."""
        sources = torch.from_numpy(self._sources).to(self._device)
        targets = torch.from_numpy(self._targets).to(self._device)
        for tensor in self._tensors:
            for rows in tensor.view(-1, self.block_count, self.scenario.range_bytes):
                if not torch.equal(rows[sources], rows[targets]):
                    raise UmbpError(f"{self.scenario.name}: loaded bytes differ from stored ones")
                rows[targets] = rows[targets] ^ 1

    def close(self) -> None:
        """Frees all memory."""
        self._pool.close(PATIENCE_S)
        self._server.close()


def _noise(size: int, device: torch.device) -> torch.Tensor:
    return torch.empty(size, dtype=torch.int8, device=device).random_()


class PlainCopy:
    """Copies a buffer from the device to host memory, and back."""

    def __init__(self, size: int, device: torch.device) -> None:
        self._device = device
        self._on_device = _noise(size, device)
        self._in_host = torch.empty(size, dtype=torch.int8, pin_memory=device.type == "cuda")
        self.round()

    def round(self) -> tuple[float, float]:
        """Returns the bytes per second from the device, and to it."""
        return self._rate(self._in_host, self._on_device), self._rate(
            self._on_device, self._in_host
        )

    def _rate(self, target: torch.Tensor, source: torch.Tensor) -> float:
        begun_s = time.perf_counter()
        target.copy_(source, non_blocking=True)
        if self._device.type == "cuda":
            torch.cuda.synchronize(self._device)
        return source.numel() / (time.perf_counter() - begun_s)


@contextmanager
def opened(scenario: Scenario, backend_name: str, size: int, device: torch.device) -> Iterator[Rig]:
    """Yields an open rig, and closes it afterwards."""
    rig = Rig(scenario, backend_name, size, device)
    try:
        yield rig
    finally:
        rig.close()


def measure(
    scenario: Scenario, backend_name: str, size: int, device: torch.device
) -> dict[str, Any]:
    """Runs rounds of a scenario. After each round, times a plain copy of the same size."""
    with opened(scenario, backend_name, size, device) as rig:
        plain = PlainCopy(rig.count * scenario.object_bytes, device)
        rig.round()
        samples = [(rig.round(), plain.round()) for _ in range(ROUNDS)]
    directions = {}
    for index, direction in enumerate(("store", "load")):
        rates = [ours[index] for ours, _ in samples]
        of_plain = [copy[index] for _, copy in samples]
        shares = [rate / copy for rate, copy in zip(rates, of_plain, strict=True)]
        directions[direction] = {
            "bytes_per_second": rates,
            "plain_bytes_per_second": of_plain,
            "share": statistics.median(shares),
            "share_least": min(shares),
            "share_most": max(shares),
        }
    return {
        "scenario": scenario.name,
        "backend": backend_name,
        "objects": rig.count,
        "object_bytes": scenario.object_bytes,
        "judged": scenario.judged and backend_name == "memory" and device.type == "cuda",
        "directions": directions,
    }


def measure_checksums(scenario: Scenario, size: int, device: torch.device) -> dict[str, Any]:
    """Alternates between two pools of ``standalone``, of which one has no checksums."""

    def unchecked(memory: KVMemory, *_: Any, thread_count: int, **__: Any) -> BouncedTransfers:
        return BouncedTransfers(memory, thread_count, host_memory)

    with ExitStack() as ending:
        rigs = [ending.enter_context(opened(scenario, "standalone", size, device))]
        with mock.patch.object(standalone, "open_checked_transfers", unchecked):
            rigs.append(ending.enter_context(opened(scenario, "standalone", size, device)))
        # The first rounds touch the pools. The axes are round, pool and direction.
        rates = np.array([[rig.round() for rig in rigs] for _ in range(4 + 3 * ROUNDS)])[4:]
    directions = {
        direction: {
            "bytes_per_second": rates[:, 0, index].tolist(),
            "unchecked_bytes_per_second": rates[:, 1, index].tolist(),
        }
        for index, direction in enumerate(("store", "load"))
    }
    return {"scenario": scenario.name, "backend": "standalone", "directions": directions}


def print_checksums(results: Sequence[dict[str, Any]]) -> None:
    """Prints the median rates with and without checksums, and the quartiles of their ratio."""
    columns = "scenario", "direction", "GB/s with", "GB/s without", "ratio", "middle half"
    table = Table(*columns, title="Backend standalone, with and without checksums")
    for result in results:
        for direction, of in result["directions"].items():
            rates = np.array([of["bytes_per_second"], of["unchecked_bytes_per_second"]])
            low, middle, high = np.quantile(rates[0] / rates[1], [0.25, 0.5, 0.75])
            shown = (f"{rate / 1e9:.1f}" for rate in np.median(rates, axis=1))
            table.add_row(
                result["scenario"], direction, *shown, f"{middle:.2f}", f"{low:.2f}..{high:.2f}"
            )
    Console(width=120).print(table)


def print_report(results: Sequence[dict[str, Any]]) -> None:
    """Prints a row for each scenario, backend and direction."""
    table = Table(title="Bytes moved between KV memory and a pool")
    for name in ("backend", "scenario", "direction", "GB/s", "plain copy", "share", "spread"):
        table.add_column(name, justify="left" if name in ("backend", "scenario") else "right")
    for result in results:
        for direction, of in result["directions"].items():
            table.add_row(
                result["backend"],
                result["scenario"],
                direction,
                f"{statistics.median(of['bytes_per_second']) / 1e9:.1f}",
                f"{statistics.median(of['plain_bytes_per_second']) / 1e9:.1f}",
                f"{of['share']:.2f}",
                f"{of['share_least']:.2f}..{of['share_most']:.2f}",
            )
    Console(width=120).print(table)


def main() -> int:
    """Runs the benchmark, prints the results, and returns the exit status."""
    parser = argparse.ArgumentParser(description=__doc__.split("\n")[0])
    parser.add_argument("--check", action="store_true", help="fail when a share is too low")
    parser.add_argument("--backends", default="memory,embedded,standalone", help="names")
    parser.add_argument(
        "--mib", type=int, help="bytes of one job (default: 1024 on a GPU, else 64)"
    )
    parser.add_argument("--checksums", action="store_true", help="measure only what they cost")
    parser.add_argument("--json", type=Path, help="file for the results")
    arguments = parser.parse_args()
    has_gpu = torch.cuda.is_available()
    device = torch.device("cuda", torch.cuda.current_device()) if has_gpu else torch.device("cpu")
    size = (arguments.mib or (1024 if has_gpu else 64)) << 20
    results: list[dict[str, Any]] = []
    record = {
        "benchmark": "transfers",
        "origin": origin(["torch", "numpy"], sys.argv[1:]),
        "device": torch.cuda.get_device_name(device) if has_gpu else "cpu",
        "results": results,
    }
    if arguments.checksums:
        results += (measure_checksums(scenario, size, device) for scenario in SCENARIOS[:2])
        save(arguments.json, record)
        print_checksums(results)
        return 0
    for backend_name in arguments.backends.split(","):
        try:
            for scenario in SCENARIOS:
                results.append(measure(scenario, backend_name, size, device))
                save(arguments.json, record)
                note(f"measured {backend_name}, {results[-1]['scenario']}")
        except UmbpError as error:
            print(f"{backend_name} was left out: {error}")
            if arguments.check and backend_name == "memory":
                return 1
    print_report(results)
    shares = {
        f"{result['scenario']}, {direction}": of["share"]
        for result in results
        if result["judged"]
        for direction, of in result["directions"].items()
    }
    low = {name: share for name, share in shares.items() if share < SHARE_MIN}
    for name, share in low.items():
        print(f"too slow: {name}: {share:.2f} of the plain copy, less than {SHARE_MIN}")
    return 1 if low and arguments.check else 0


if __name__ == "__main__":
    sys.exit(main())
