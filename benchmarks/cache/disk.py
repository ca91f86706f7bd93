# SPDX-License-Identifier: Apache-2.0
"""Compares how fast umbp and plain direct I/O write and read the same bytes on a disk.

python benchmarks/disk.py /nvme
python benchmarks/disk.py /nvme --object-kib 128 --check
"""

import argparse
import mmap
import os
import statistics
import sys
import tempfile
import time
from pathlib import Path

from umbp.backends.cache.base import Chain
from umbp.backends.cache.manager import LocalManager
from umbp.backends.pool.disk import DiskTier
from umbp.backends.pool.object_files import PAGE_BYTES, ObjectFiles

SHARE_MIN = 0.8
"""Lowest allowed speed, as a share of the plain copy's speed."""


def plain(folder: Path, memory: memoryview, object_bytes: int) -> tuple[float, float]:
    """Writes a plain file, then reads it. Returns both times in seconds."""
    offsets = range(0, len(memory), object_bytes)
    file = os.open(folder / "plain", os.O_RDWR | os.O_CREAT | os.O_DIRECT, 0o600)
    times = [time.perf_counter()]
    for offset in offsets:
        os.pwrite(file, memory[offset : offset + object_bytes], offset)
    times.append(time.perf_counter())
    for offset in offsets:
        os.preadv(file, [memory[offset : offset + object_bytes]], offset)
    times.append(time.perf_counter())
    os.close(file)
    return times[1] - times[0], times[2] - times[1]


def tier(folder: Path, memory: memoryview, object_bytes: int) -> tuple[float, float]:
    """Writes objects with umbp's disk tier, then reads them. Returns both times in seconds."""
    index = LocalManager(len(memory), alignment_bytes=PAGE_BYTES)
    index.register([object_bytes])
    disk = DiskTier(ObjectFiles(folder, 8 * len(memory)), index, memory, float("inf"))
    keys = [b"%060d" % number for number in range(len(memory) // object_bytes)]
    index.complete_store(index.prepare_store([Chain(keys, object_bytes)]).ticket)
    times = [time.perf_counter()]
    disk.note_use(keys, object_bytes)
    while not disk.contains(keys[-1:])[0]:
        time.sleep(0.001)
    times.append(time.perf_counter())
    index.close(0)
    index.register([object_bytes])
    disk.bring(keys, object_bytes, time.monotonic() + 600)
    times.append(time.perf_counter())
    disk.close(10)
    return times[1] - times[0], times[2] - times[1]


def main() -> int:
    """Prints the medians of all rounds except the first, which is a warm-up."""
    parser = argparse.ArgumentParser(description=__doc__.partition("\n")[0])
    parser.add_argument("folder", type=Path, nargs="?", default=Path(), help="folder on the disk")
    parser.add_argument("--object-kib", type=int, default=2048)
    parser.add_argument("--total-mib", type=int, default=256)
    parser.add_argument("--rounds", type=int, default=9)
    parser.add_argument("--check", action="store_true", help="fail if umbp is too slow")
    given = parser.parse_args()
    memory = memoryview(mmap.mmap(-1, given.total_mib << 20))
    for offset in range(0, len(memory), 1 << 20):
        memory[offset : offset + (1 << 20)] = os.urandom(1 << 20)
    rounds = []
    for number in range(given.rounds + 1):
        # The order alternates, because a disk may be faster or slower right after other work.
        seconds = {}
        for copy in (plain, tier)[:: 1 if number % 2 else -1]:
            with tempfile.TemporaryDirectory(dir=given.folder) as folder:
                seconds[copy] = copy(Path(folder), memory, given.object_kib << 10)
        rounds.append((*seconds[plain], *seconds[tier]))
    medians = [statistics.median(column) for column in zip(*rounds[1:], strict=True)]
    shares = []
    for name, ours, other in (("write", medians[2], medians[0]), ("read", medians[3], medians[1])):
        shares.append(other / ours)
        speed = given.total_mib / ours
        print(f"{name}: {speed:.0f} MiB/s, {shares[-1]:.2f} of a plain direct copy")
    return 1 if given.check and min(shares) < SHARE_MIN else 0


if __name__ == "__main__":
    sys.exit(main())
