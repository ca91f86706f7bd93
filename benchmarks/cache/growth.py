# SPDX-License-Identifier: Apache-2.0
"""Measures the bookkeeping of a large, old pool with DeepSeek-V4's object sizes.

    python -m benchmarks.cache.growth [--objects 100000 5000000] [--baseline CHECKOUT]

Conversations fill the pool, and then replace its content three times. 70 % of the requests continue
a conversation. No bytes move. Each pool has a process of its own, and times are CPU time. A call
holds the pool's lock, so the longest call is the longest pause of the other transfers.
"""

import argparse
import array
import gc
import json
import multiprocessing
import random
import resource
import sys
import time
from collections.abc import Callable, Sequence
from pathlib import Path
from typing import Final

import attrs
import numpy as np

from benchmarks.cache.growth_pools import Part, Pool
from benchmarks.common.measure import origin

GROUPS: Final = ((69, 1), (55, 2), (55, 2), (37, 2), (60, 2), (48, 16))
"""For each cache group: the relative size of its objects, and their number for each block."""

UNIT_BYTES: Final = 7168
"""Makes five million objects take 1.8 TB."""

OBJECTS_PER_BLOCK: Final = sum(count for _, count in GROUPS)


@attrs.frozen
class Result:
    """``store_ms`` and ``used_share`` are means over the last turnover."""

    code: str
    objects: int
    turnovers: float
    store_ms: float
    longest_call_ms: float
    bytes_per_object: float
    used_share: float


class Traffic:
    """Sends requests to a pool. Keeps no keys, so that the process grows only with the pool."""

    def __init__(self, pool: Pool, block_count: int) -> None:
        self._pool = pool
        self._live_count = max(1, block_count // 60)
        self._chance = random.Random(1)
        self._lengths: list[int] = []
        self.stored_blocks = 0
        self.longest_s = 0.0

    def request(self) -> float:
        """Loads, stores a prompt and its answer, and refreshes. Returns the seconds of a store."""
        lengths, store_s = self._lengths, []
        if lengths and self._chance.random() < 0.7:
            talk = self._chance.randrange(max(0, len(lengths) - self._live_count), len(lengths))
            self._time(self._pool.load, _resumable(talk, lengths[talk]))
        else:
            talk = len(lengths)
            lengths.append(0)
        for count in (self._chance.randint(1, 32), 1, 1):
            first, lengths[talk] = lengths[talk], lengths[talk] + count
            parts = [_part(talk, group, first, first + count) for group in range(len(GROUPS))]
            store_s.append(self._time(self._pool.store, parts))
            self.stored_blocks += count
        self._time(self._pool.refresh, _resumable(talk, lengths[talk]))
        return sum(store_s) / len(store_s)

    def _time(self, call: Callable[[Sequence[Part]], None], parts: Sequence[Part]) -> float:
        begun_s = time.thread_time()
        call(parts)
        taken_s = time.thread_time() - begun_s
        self.longest_s = max(self.longest_s, taken_s)
        return taken_s


def _part(talk: int, group: int, first: int, end: int) -> Part:
    size, count = GROUPS[group]
    form = b"%028d%020d%%012d" % (group, talk)  # Real keys have 60 bytes, too.
    keys = [form % number for number in range(first * count, end * count)]
    return Part(keys, size * UNIT_BYTES, form % (first - 1) if first and not group else None)


def _resumable(talk: int, length: int) -> list[Part]:
    """Returns all attention blocks, and the last window of each other group."""
    return [_part(talk, group, length - 1 if group else 0, length) for group in range(len(GROUPS))]


def _resident_bytes() -> int:
    return int(Path("/proc/self/statm").read_text().split()[1]) * resource.getpagesize()


def measure(objects: int, turnovers: int, checkout: Path | None, limit_s: float) -> Result:
    """Ages one pool. Stops early once it is full and the process has used ``limit_s``."""
    code = "umbp"
    if checkout is not None:
        code = checkout.resolve().name
        sys.path.insert(0, str(checkout))
    block_count = objects // OBJECTS_PER_BLOCK
    capacity_bytes = block_count * UNIT_BYTES * sum(size * count for size, count in GROUPS)
    sizes = [size * UNIT_BYTES for size, _ in GROUPS]
    Pool(max(sizes), sizes)  # Imports the code.
    gc.collect()
    gc.freeze()  # As vLLM does after its start.
    empty_bytes = _resident_bytes()
    pool = Pool(capacity_bytes, sizes)
    traffic = Traffic(pool, block_count)
    for turnover in range(turnovers + 1):
        store_s, used_bytes, is_late = array.array("d"), array.array("d"), False
        while traffic.stored_blocks < (turnover + 1) * block_count and not is_late:
            store_s.append(traffic.request())
            used_bytes.append(pool.used_bytes())
            is_late = turnover > 0 and time.process_time() > limit_s
        result = Result(
            code,
            objects,
            turnovers=traffic.stored_blocks / block_count - 1,
            store_ms=1e3 * float(np.mean(store_s)),
            longest_call_ms=1e3 * traffic.longest_s,
            bytes_per_object=(_resident_bytes() - empty_bytes) / pool.object_count(),
            used_share=float(np.mean(used_bytes)) / capacity_bytes,
        )
        print(_row(result), file=sys.stderr, flush=True)
        if is_late:
            break
    return result


def _row(one: Result) -> str:
    return (
        f"| {one.code} | {one.objects:,} | {one.turnovers:.2f} | {one.store_ms:.2f} ms | "
        f"{one.longest_call_ms:,.1f} ms | {one.bytes_per_object:.0f} | {one.used_share:.1%} |"
    )


def main(arguments: Sequence[str]) -> None:
    """Prints a table. Progress goes to the standard error stream."""
    parser = argparse.ArgumentParser(description=__doc__.partition("\n")[0])
    parser.add_argument("--objects", type=int, nargs="+", default=[100_000, 5_000_000])
    parser.add_argument("--turnovers", type=int, default=3)
    parser.add_argument("--baseline", type=Path, help="a checkout of another version of umbp")
    parser.add_argument("--baseline-seconds", type=float, default=180, help="its CPU time at most")
    parser.add_argument("--json", type=Path, help="also writes the results to this file")
    given = parser.parse_args(arguments)
    if min(given.objects) < 1000 or given.turnovers < 1:
        parser.error("give at least 1000 objects and 1 turnover")
    runs = [(count, given.turnovers, None, float("inf")) for count in given.objects]
    if given.baseline:
        if not (given.baseline / "umbp").is_dir():
            parser.error(f"--baseline {given.baseline} has no folder umbp; name a checkout")
        runs.append((max(given.objects), given.turnovers, given.baseline, given.baseline_seconds))
    with multiprocessing.get_context("spawn").Pool(1, maxtasksperchild=1) as processes:
        results = [processes.apply(measure, run) for run in runs]
    print("| code | objects | turnovers | a store | longest call | bytes an object | pool in use |")
    print("| --- " * 7 + "|", *map(_row, results), sep="\n")
    if given.json:
        report = {
            "origin": origin(["numpy"], arguments),
            "results": [attrs.asdict(one) for one in results],
        }
        given.json.write_text(json.dumps(report, indent=1) + "\n")


if __name__ == "__main__":
    main(sys.argv[1:])
