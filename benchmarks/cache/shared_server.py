# SPDX-License-Identifier: Apache-2.0
"""Measures how many turns of agents one server of backend ``shared`` carries in a second.

The ranks make the calls of a real engine, with tiny blocks, on a pool that is full. The figure is
the CPU time of the server's busiest process, scaled to a core of a known speed.
"""

import argparse
import contextlib
import itertools
import json
import random
import statistics
import subprocess
import sys
import tempfile
import threading
import time
from collections.abc import Callable, Iterator, Sequence
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import Any, Final

import attrs
import psutil

from benchmarks.cache.jobs import transfer
from benchmarks.common.measure import origin
from benchmarks.common.results import note, report_missed
from umbp.backends.base import (
    Prefix,
    PrefixUse,
    TransferJob,
    TransferPart,
    WorkerSite,
)
from umbp.backends.shared import SharedPoolBackend
from umbp.backends.sharing.options import SharedOptions
from umbp.keys import KeySpace
from umbp.testing.kv_memory import GroupShape, KVShape, make_kv_memory

GPU_TURNS_PER_S: Final = 27
"""Eight H200s, each of which restores 400,000 tokens a second, or computes 40,000."""

CORE_S: Final = 15e-6
"""The figures are for a core that takes this long for ``sum(range(1000))``."""

_NEW_BLOCKS: Final = 128
_BLOCK_BYTES: Final = 64
_DISK_BLOCKS_PER_S: Final = 455
"""As many as 1 GiB/s, the default, has of an 8B model."""

_LOOKUP_KEYS: Final = 4096
_NAMESPACE: Final = bytes(range(16))
_TIMEOUT_S: Final = 300


@attrs.frozen
class Load:
    engines: int
    ranks: int
    has_disk: bool
    blocks: int
    turns: int

    @property
    def longest_blocks(self) -> int:
        return self.blocks + _NEW_BLOCKS * self.turns

    @property
    def pool_blocks(self) -> int:
        """Of each rank: all conversations, and as many that have ended."""
        return 2 * self.engines * self.longest_blocks


class Rank:
    """One rank of one engine, with one conversation."""

    def __init__(self, address: str, load: Load, engine: int, rank: int) -> None:
        site = WorkerSite(
            rank=rank,
            rank_count=load.ranks,
            device_type="cpu",
            device_index=None,
            instance="benchmark",
            transfer_timeout_ms=1000 * _TIMEOUT_S,
        )
        self.pool = SharedPoolBackend.open_worker(SharedOptions(address=address), site)
        shape = [GroupShape(1, (_BLOCK_BYTES,))]
        self._kv = make_kv_memory(KVShape.LBH, shape, block_count=load.longest_blocks)
        self.pool.register(attrs.evolve(self._kv.memory, namespace=_NAMESPACE))
        self._load, draw = load, random.Random(engine)
        *self._ended, self._chat = (
            KeySpace(_NAMESPACE).keys_of_joined(
                draw.randbytes(32 * load.longest_blocks), 32, epoch=1, group_index=0, rank=rank
            )
            for _ in range(3)
        )

    def fill(self) -> None:
        for keys in self._ended:
            self._move(self.pool.store, keys)

    def begin(self) -> None:
        self._move(self.pool.store, self._chat[: self._load.blocks])

    def take_turns(self) -> None:
        pool, load = self.pool, self._load
        for known in range(load.blocks, load.longest_blocks, _NEW_BLOCKS):
            keys = self._chat[: known + _NEW_BLOCKS]
            for first in range(0, len(keys), _LOOKUP_KEYS):
                (pool.tiers_of if load.has_disk else pool.contains)(keys[first:][:_LOOKUP_KEYS])
            pool.refresh(Prefix(keys, PrefixUse.WAITING, "turn"))
            self._move(pool.load, keys[:known])
            self._move(pool.store, keys[known:], keys[known - 1])
            ended = pool.refresh(Prefix(keys, PrefixUse.IDLE, "turn", 1.0))
            assert ended is not None
            assert all(ended.result())

    def _move(
        self, start: Callable[[TransferJob], None], keys: list[bytes], parent: bytes | None = None
    ) -> None:
        transfer(self.pool, start, TransferPart(0, keys, range(len(keys)), parent))


@contextlib.contextmanager
def server(load: Load) -> Iterator[tuple[str, psutil.Process]]:
    with tempfile.TemporaryDirectory(prefix="umbp-benchmark-") as folder:
        address, each = f"unix://{folder}/pool.sock", _BLOCK_BYTES * load.ranks
        flags = [f"--address={address}", f"--capacity-bytes={load.pool_blocks * each}"]
        if load.has_disk:
            flags += [f"--disk-path={folder}/kv", "--disk-capacity-bytes=2GiB"]
            flags.append(f"--disk-write-bytes-per-s={_DISK_BLOCKS_PER_S * each}")
        command = [sys.executable, "-m", "umbp", "serve", "shared", *flags]
        with subprocess.Popen(
            command, stdout=subprocess.PIPE, stderr=subprocess.DEVNULL, text=True
        ) as process:
            try:
                assert any("Ctrl-C" in line for line in process.stdout or ()), "no server started"
                yield address, psutil.Process(process.pid)
            finally:
                process.kill()


@contextlib.contextmanager
def core_speed() -> Iterator[list[float]]:
    """Yields a list that gets times of ``sum(range(1000))`` all the while."""
    samples: list[float] = []
    is_over = threading.Event()

    def gauge() -> None:
        while not samples or not is_over.wait(0.1):
            begun_s = time.thread_time()
            for _ in range(100):
                sum(range(1000))
            samples.append((time.thread_time() - begun_s) / 100)

    with ThreadPoolExecutor(1) as thread:
        thread.submit(gauge)
        try:
            yield samples
        finally:
            is_over.set()


def measure(load: Load) -> dict[str, Any]:
    with server(load) as (address, parent), contextlib.ExitStack() as pools:
        places = itertools.product(range(load.engines), range(load.ranks))
        ranks = [Rank(address, load, *place) for place in places]
        for one in ranks:
            pools.callback(one.pool.close, 5.0)
        for step in (Rank.fill, Rank.begin):
            for one in ranks:
                step(one)
        processes = [parent, *parent.children()]
        with core_speed() as samples, ThreadPoolExecutor(len(ranks)) as threads:
            before = [sum(one.cpu_times()[:2]) for one in processes]
            list(threads.map(Rank.take_turns, ranks))
            time.sleep(load.has_disk)  # The disk's thread works behind.
            after = [sum(one.cpu_times()[:2]) for one in processes]
        evicted_count = sum(one.pool.stats().evicted_count or 0 for one in ranks)
    scale = statistics.mean(samples) / CORE_S * load.engines * load.turns
    turn_s = [(new - old) / scale for old, new in zip(before, after, strict=True)]
    return attrs.asdict(load) | {"turn_s": turn_s, "evicted_count": evicted_count}


def main(arguments: Sequence[str]) -> int:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--blocks", type=int, default=6250, help="16 tokens of the prompt each")
    parser.add_argument("--turns", type=int, default=8, help="of each conversation")
    parser.add_argument("--gpus", type=int, default=8, help="engines, or ranks of one engine")
    parser.add_argument("--check", action="store_true", help="fail if the GPUs would wait")
    parser.add_argument("--json", type=Path, help="write the results to this file")
    given = parser.parse_args(arguments)
    print("| engines | ranks | disk | turns a second | times what eight H200s ask for |")
    print("| --- | --- | --- | --- | --- |")
    results, missed = [], []
    for shape, has_disk in itertools.product(((given.gpus, 1), (1, given.gpus)), (False, True)):
        load = Load(shape[0], shape[1], has_disk, given.blocks, given.turns)
        note(f"measuring {load}")
        results.append(measure(load))
        rate = 1 / max(results[-1]["turn_s"])
        row = (*shape, "yes" if has_disk else "no", f"{rate:.0f}", f"{rate / GPU_TURNS_PER_S:.1f}")
        print(f"| {' | '.join(map(str, row))} |", flush=True)
        if rate < GPU_TURNS_PER_S:
            missed.append(f"{load}: {rate:.0f} turns a second, expected {GPU_TURNS_PER_S}")
    if given.json:
        record = {"origin": origin(["numpy", "msgspec"], arguments), "results": results}
        given.json.write_text(json.dumps(record) + "\n")
    return report_missed(missed, check=given.check)


if __name__ == "__main__":
    sys.exit(main(sys.argv[1:]))
