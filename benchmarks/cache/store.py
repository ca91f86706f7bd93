# SPDX-License-Identifier: Apache-2.0
"""Measures a store's reads and writes beside vLLM's ``fs`` tier, its index and a replica's start.

python benchmarks/store.py /mnt/shared
python benchmarks/store.py s3://bucket/prefix --listed-tb
"""

import argparse
import contextlib
import mmap
import os
import statistics
import sys
import tempfile
import time
from collections import defaultdict
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Final, NamedTuple

from benchmarks.cache import store_index
from umbp.backends.cache.base import Chain
from umbp.backends.cache.manager import LocalManager
from umbp.backends.cache.store import epochs, packs
from umbp.backends.cache.store.objects import Objects
from umbp.backends.cache.store.tier import StoreShare, StoreTier
from umbp.backends.cache.store.url import StoreUrl, is_store_url
from umbp.errors import ConfigError
from umbp.keys import KeySpace

READ_CPU_S_MAX: Final = 0.5
"""The most CPU seconds that a GB may take from a folder."""

_PATIENCE_S: Final = 600.0
_NAMESPACE: Final = os.urandom(16)
_WAYS: Final = ("write", "read, cached", "read, cold")


class Cost(NamedTuple):
    seconds: float
    cpu_s: float


def _timed(work: Callable[[], object]) -> Cost:
    begun_s, cpu_s = time.perf_counter(), time.process_time()
    work()
    return Cost(time.perf_counter() - begun_s, time.process_time() - cpu_s)


def _drop_cache(folder: Path | None) -> None:
    for path in folder.rglob("*") if folder else ():
        with contextlib.suppress(OSError), path.open("rb") as file:
            os.fsync(file.fileno())
            os.posix_fadvise(file.fileno(), 0, 0, os.POSIX_FADV_DONTNEED)


class Ours:
    """A pool with a store, whose threads and buffers last through the rounds as in an engine."""

    def __init__(self, url: StoreUrl, memory: memoryview, block_bytes: int) -> None:
        self._objects: Objects = url.open()
        self._folder = None if url.bucket else Path(url.path)
        self._host, self._block_bytes = LocalManager(len(memory)), block_bytes
        self._host.register([block_bytes])
        if not epochs.read_token(self._objects, epochs.ALL):
            epochs.Reset(self._objects, epochs.ALL)
        epochs.Reset(self._objects, _NAMESPACE.hex())
        self._epoch = epochs.Tokens.read(self._objects, _NAMESPACE).epoch
        self._count = len(memory) // block_bytes
        self._tier = StoreTier(StoreShare(str(url), self._objects, 1 << 50), self._host, memory)
        self._tier.serve(_NAMESPACE)

    def round(self) -> list[Cost]:
        host, hashes = self._host, [os.urandom(32) for _ in range(self._count)]
        keys = KeySpace(_NAMESPACE).keys(hashes, epoch=self._epoch, group_index=0, rank=0)
        host.complete_store(host.prepare_store([chain := Chain(keys, self._block_bytes)]).ticket)
        costs = [_timed(lambda: self._write(chain))]
        self._await(lambda: all(self._tier.contains(keys)))
        for uncached in (None, self._folder):
            host.drop_epoch(self._epoch)
            _drop_cache(uncached)
            costs.append(_timed(lambda: self._tier.promote(chain, time.monotonic() + _PATIENCE_S)))
            if not all(host.lookup(keys)):
                sys.exit("the pool lacks blocks that it has read")
        host.drop_epoch(self._epoch)
        self._objects.delete(self._own_paths())
        return costs

    def close(self) -> None:
        self._tier.close(1.0)
        self._objects.delete([*self._own_paths(), f"{epochs.FOLDER}/{_NAMESPACE.hex()}"])

    def _own_paths(self) -> list[str]:
        found = (packs.Pack.parse(path) for path in self._objects.paths(packs.FOLDER))
        return [one.path for one in found if one and one.scope.startswith(_NAMESPACE[:4].hex())]

    def _write(self, chain: Chain) -> None:
        def written() -> int:
            return self._tier.counts()["bytes_written_to_disk"]

        wanted = written() + len(chain.keys) * chain.object_bytes
        self._tier.write_behind([chain])
        self._tier.refresh(chain.keys[-1:], 1.0)
        self._await(lambda: written() >= wanted)

    def _await(self, is_done: Callable[[], bool]) -> None:
        give_up_s = time.monotonic() + _PATIENCE_S
        while not is_done():
            if self._tier.counts()["objects_not_written"] or time.monotonic() > give_up_s:
                sys.exit("the store did not take all blocks")
            time.sleep(0.005)


def vllm_round(folder: Path, memory: memoryview, block_bytes: int) -> list[Cost]:
    """Runs one job of each kind through the tier's I/O functions, with a file for each block.

    The cold read is direct, as the tier's is where it can. The others use the page cache.
    """
    from vllm.v1.kv_offload.tiering.fs import io

    offsets = list(range(0, len(memory), block_bytes))
    with tempfile.TemporaryDirectory(dir=folder) as own:
        names = (os.urandom(32).hex() for _ in offsets)
        paths = [f"{own}/{one[:3]}/{one[3:5]}_g0/{one}.bin" for one in names]
        job = paths, memory, offsets, block_bytes
        costs = [_timed(lambda: io.batch_store_block(*job, use_o_direct=False))]
        costs.append(_timed(lambda: io.batch_load_block(*job, use_o_direct=False)))
        _drop_cache(Path(own))
        is_direct = io.probe_o_direct(own)
        return [*costs, _timed(lambda: io.batch_load_block(*job, use_o_direct=is_direct))]


def compare(url: StoreUrl, memory: memoryview, block_bytes: int, rounds: int) -> float:
    """Prints the medians of all rounds but the first. Returns umbp's CPU time for a cached GB."""
    costs: dict[str, list[list[Cost]]] = defaultdict(list)
    with contextlib.closing(Ours(url, memory, block_bytes)) as ours:
        for _ in range(rounds + 1):
            costs["umbp"].append(ours.round())
            if not url.bucket:
                costs["vLLM"].append(vllm_round(Path(url.path), memory, block_bytes))
    gb, cpu_s = len(memory) / 1e9, {}
    for at, way in enumerate(_WAYS):
        cells = []
        for name, found in costs.items():
            seconds = statistics.median(one[at].seconds for one in found[1:])
            cpu_s[name, way] = statistics.median(one[at].cpu_s for one in found[1:]) / gb
            cells.append(f"{name} {gb / seconds:5.2f} GB/s, {cpu_s[name, way]:.2f} CPU s/GB")
        print(f"{block_bytes >> 10:6} KiB  {way:13} {'   '.join(cells)}", flush=True)
    return cpu_s["umbp", _WAYS[1]]


@contextlib.contextmanager
def _place(given: str) -> Iterator[StoreUrl]:
    url = StoreUrl.parse(given if is_store_url(given) else os.path.abspath(given), "STORE")
    if url.bucket:
        yield url
        return
    with tempfile.TemporaryDirectory(dir=url.path) as folder:
        yield StoreUrl(folder)


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__.partition("\n")[0])
    add = parser.add_argument
    add("store", nargs="?", default=".", help="a folder on the volume, or the URL of a bucket")
    add("--block-kib", nargs="*", type=int, default=(64, 2048))
    add("--total-mib", type=int, default=512)
    add("--rounds", type=int, default=5)
    add("--listed-tb", nargs="*", type=float, default=(1, 10), help="in sparse files of a folder")
    add("--check", action="store_true", help="fail if a folder's reads take too much CPU time")
    given = parser.parse_args()
    memory = memoryview(mmap.mmap(-1, given.total_mib << 20, flags=mmap.MAP_PRIVATE))
    for offset in range(0, len(memory), 1 << 20):
        memory[offset : offset + (1 << 20)] = os.urandom(1 << 20)
    worst = 0.0
    try:
        for kib in given.block_kib:
            with _place(given.store) as url:
                cpu_s = compare(url, memory, kib << 10, given.rounds)
                worst = max(worst, 0.0 if url.bucket else cpu_s)
        for size_tb in given.listed_tb:
            with _place(given.store) as url:
                print(store_index.measure(url, size_tb), flush=True)
    except (ConfigError, OSError) as error:
        parser.exit(2, f"{error}\n")
    return int(given.check and worst > READ_CPU_S_MAX)


if __name__ == "__main__":
    sys.exit(main())
