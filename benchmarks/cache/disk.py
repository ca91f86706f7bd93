# SPDX-License-Identifier: Apache-2.0
"""Compares how fast umbp and plain direct I/O write and read the same bytes on a disk.

python benchmarks/disk.py /nvme
python benchmarks/disk.py /nvme --object-kib 128 --check
"""

import argparse
import mmap
import os
import random
import statistics
import sys
import tempfile
import time
from pathlib import Path
from unittest import mock

from umbp.backends.cache.base import Chain
from umbp.backends.cache.disk.bounce import objects_per_call
from umbp.backends.cache.disk.folder import open_folder
from umbp.backends.cache.disk.ranks import DiskShare
from umbp.backends.cache.disk.store import SegmentStore
from umbp.backends.cache.disk.tier import DiskTier
from umbp.backends.cache.manager import LocalManager

SHARE_MIN = 0.8
"""Lowest allowed speed, as a share of the plain copy's speed."""

FILLS_A_WEEK = 7 * 28
"""The example in docs/sizing.md overwrites its drive 28 times a day."""

TURNS, TURN_BLOCKS = 8, 16
"""The mean length of a conversation, and of each of its turns."""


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


def age(share: DiskShare, memory: memoryview, object_bytes: int) -> None:
    """Leaves a disk as a week of conversations would. Only the last step moves any bytes."""
    folder = share.folder.rank_folder(0, 0)
    folder.mkdir()
    store, chance = SegmentStore(folder, share.capacity_bytes), random.Random(1)
    slot_count, step = share.capacity_bytes // object_bytes, objects_per_call(object_bytes)
    # The conversations that go on at the same time fill about an eighth of the disk.
    ends: list[bytes | None] = [None] * max(2, slot_count // (8 * TURNS * TURN_BLOCKS))
    with mock.patch.object(store.io, "write", lambda *_: None):  # noqa: PT008 - a Mock keeps calls
        for _ in range(FILLS_A_WEEK * slot_count // TURN_BLOCKS):
            at = chance.randrange(len(ends))
            keys = [chance.randbytes(60) for _ in range(chance.randrange(1, 2 * TURN_BLOCKS))]
            for first in range(0, len(keys), step):
                some = keys[first : first + step]
                store.write(some, [memory[:0]] * len(some), object_bytes, ends[at])
                ends[at] = some[-1]
            if not chance.randrange(TURNS):
                ends[at] = None
    # A file system writes faster over old bytes than into a hole.
    for segment in store.index.segments.values():
        store.io.write(segment.data_path, [memory[: segment.slot_count * object_bytes]], 0)


def share_in(folder: Path, memory: memoryview) -> DiskShare:
    return DiskShare(folder=open_folder(folder), capacity_bytes=8 * len(memory))


def tier(share: DiskShare, memory: memoryview, object_bytes: int) -> tuple[float, float]:
    """Writes objects with umbp's disk tier, then reads them. Returns both times in seconds."""
    host = LocalManager(len(memory))
    host.register([object_bytes])
    disk = DiskTier(share, host, memory)
    chain = Chain([os.urandom(60) for _ in range(len(memory) // object_bytes)], object_bytes)
    host.complete_store(host.prepare_store([chain]).ticket)
    times = [time.perf_counter()]
    disk.write_behind([chain])
    while not disk.contains(chain.keys[-1:])[0]:
        if disk.counts()["objects_not_written"] or time.perf_counter() > times[0] + 600:
            sys.exit(f"{share.folder.path} did not take all objects; lower --total-mib")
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
    parser.add_argument("--aged", action="store_true", help="begin with a disk that is a week old")
    given = parser.parse_args()
    object_bytes = given.object_kib << 10
    memory = memoryview(mmap.mmap(-1, given.total_mib << 20))
    for offset in range(0, len(memory), 1 << 20):
        memory[offset : offset + (1 << 20)] = os.urandom(1 << 20)
    rounds = []
    with tempfile.TemporaryDirectory(dir=given.folder) as lasting:
        if aged := share_in(Path(lasting), memory) if given.aged else None:
            age(aged, memory, object_bytes)
        copies = {
            "plain": lambda folder: plain(folder, memory, object_bytes),
            "tier": lambda folder: tier(aged or share_in(folder, memory), memory, object_bytes),
        }
        for number in range(given.rounds + 1):
            # The order alternates, because a disk may be faster or slower right after other work.
            seconds = {}
            for name in list(copies)[:: 1 if number % 2 else -1]:
                with tempfile.TemporaryDirectory(dir=given.folder) as folder:
                    seconds[name] = copies[name](Path(folder))
            rounds.append((*seconds["plain"], *seconds["tier"]))
    medians = [statistics.median(column) for column in zip(*rounds[1:], strict=True)]
    shares = []
    for name, ours, other in (("write", medians[2], medians[0]), ("read", medians[3], medians[1])):
        shares.append(other / ours)
        speed = given.total_mib / ours
        print(f"{name}: {speed:.0f} MiB/s, {shares[-1]:.2f} of a plain direct copy")
    return 1 if given.check and min(shares) < SHARE_MIN else 0


if __name__ == "__main__":
    sys.exit(main())
