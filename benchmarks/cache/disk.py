# SPDX-License-Identifier: Apache-2.0
"""Compares how fast umbp and plain direct I/O write and read the same bytes on a disk.

python benchmarks/disk.py /nvme
python benchmarks/disk.py /nvme --object-kib 128 --check
"""

import argparse
import functools
import mmap
import os
import random
import statistics
import sys
import tempfile
import time
from pathlib import Path

from umbp.backends.cache.base import Chain
from umbp.backends.cache.disk.folder import open_folder
from umbp.backends.cache.disk.ranks import DiskShare
from umbp.backends.cache.disk.store import SegmentStore
from umbp.backends.cache.disk.tier import DiskTier
from umbp.backends.cache.manager import LocalManager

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


def age(share: DiskShare, pages: memoryview) -> None:
    """Fills a disk three times with 16 prompts at a time, which grow by a few blocks in turn."""
    folder = share.folder.rank_folder(0, 0)
    folder.mkdir()
    store, chance = SegmentStore(folder, share.capacity_bytes), random.Random(1)
    ends: dict[int, bytes | None] = {}
    for _ in range(3 * share.capacity_bytes // (4 * len(pages))):
        keys = [chance.randbytes(60) for _ in range(chance.randint(1, 7))]
        prompt = chance.randrange(16)
        store.write(keys, [pages] * len(keys), len(pages), ends.get(prompt))
        ends[prompt] = keys[-1] if chance.randrange(16) else None


def tier(
    folder: Path, memory: memoryview, object_bytes: int, *, is_aged: bool = False
) -> tuple[float, float]:
    """Writes objects with umbp's disk tier, then reads them. Returns both times in seconds."""
    share = DiskShare(
        folder=open_folder(folder), capacity_bytes=(2 if is_aged else 8) * len(memory)
    )
    if is_aged:
        age(share, memory[:object_bytes])
    host = LocalManager(len(memory))
    host.register([object_bytes])
    disk = DiskTier(share, host, memory)
    chain = Chain([b"%060d" % one for one in range(len(memory) // object_bytes)], object_bytes)
    host.complete_store(host.prepare_store([chain]).ticket)
    times = [time.perf_counter()]
    disk.write_behind([chain])
    while not disk.contains(chain.keys[-1:])[0]:
        if disk.counts()["objects_not_written"] or time.perf_counter() > times[0] + 600:
            sys.exit(f"{folder} did not take all objects; lower --total-mib")
        time.sleep(0.001)
    times.append(time.perf_counter())
    host.close(0)
    host.register([object_bytes])
    disk.promote(chain, time.monotonic() + 600)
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
    parser.add_argument("--aged", action="store_true", help="begin with a full, fragmented disk")
    given = parser.parse_args()
    with_tier = functools.partial(tier, is_aged=given.aged)
    memory = memoryview(mmap.mmap(-1, given.total_mib << 20))
    for offset in range(0, len(memory), 1 << 20):
        memory[offset : offset + (1 << 20)] = os.urandom(1 << 20)
    rounds = []
    for number in range(given.rounds + 1):
        # The order alternates, because a disk may be faster or slower right after other work.
        seconds = {}
        for copy in (plain, with_tier)[:: 1 if number % 2 else -1]:
            with tempfile.TemporaryDirectory(dir=given.folder) as folder:
                seconds[copy] = copy(Path(folder), memory, given.object_kib << 10)
        rounds.append((*seconds[plain], *seconds[with_tier]))
    medians = [statistics.median(column) for column in zip(*rounds[1:], strict=True)]
    shares = []
    for name, ours, other in (("write", medians[2], medians[0]), ("read", medians[3], medians[1])):
        shares.append(other / ours)
        speed = given.total_mib / ours
        print(f"{name}: {speed:.0f} MiB/s, {shares[-1]:.2f} of a plain direct copy")
    return 1 if given.check and min(shares) < SHARE_MIN else 0


if __name__ == "__main__":
    sys.exit(main())
