# SPDX-License-Identifier: Apache-2.0
"""A server can use a fast disk: it has calls for each engine, and takes no page faults."""

import mmap
import os
import time
from pathlib import Path

import pytest
from disk_rig import BLOCK, prompt
from shared_rig import end
from waiting import PATIENCE_S, until

from umbp.backends.cache.memory_file import can_populate, create_memory_file
from umbp.backends.sharing.mapping import PoolMapping

needs_populate = pytest.mark.skipif(not can_populate(), reason="needs Linux 5.14")

HELD_WRITES = """
import os, time
def held(file, pages, *others, write=os.pwritev):
    if len(pages[0]) == {block}:
        with open("{folder}/begun", "a") as log:
            log.write("x")
        while not os.path.exists("{folder}/go"):
            time.sleep(0.01)
    return write(file, pages, *others)
os.pwritev = held
"""


@pytest.mark.slow
@pytest.mark.parametrize("rank_count", [1, 2])
def test_a_pool_has_a_write_for_each_engine_that_has_used_it_at_once(host, rank_count):
    (host.folder / "sitecustomize.py").write_text(
        HELD_WRITES.format(block=BLOCK, folder=host.folder)
    )
    (begun := host.folder / "begun").touch()
    host.serve(4096 * BLOCK, release=host.folder, **host.disk(1 << 14))

    def start_engine():
        site = {"rank_count": rank_count}
        return [host.rank(host.options(None), rank=at, **site) for at in range(rank_count)]

    for rank in start_engine():
        rank.close()
    engines = [start_engine() for _ in range(3)]
    for number in range(6):
        engines[0][0].store(prompt(number, 2))
    until(lambda: len(begun.read_text()) >= 3)
    time.sleep(0.2)  # Gives a write that should not begin its chance.
    found = len(begun.read_text())
    (host.folder / "go").touch()
    assert found == 3


@needs_populate
@pytest.mark.slow
def test_a_server_takes_no_fault_for_each_page_that_it_first_reads_into(host):
    def fault_count():
        return int(Path(f"/proc/{server.pid}/stat").read_text().rpartition(")")[2].split()[7])

    size, keys = 8 * BLOCK, prompt(0, 256)
    server = host.serve(512 * size, **host.disk(1 << 14))
    host.rank(host.options(None), sizes=(size,)).write(keys)
    end(server)
    server = host.serve(512 * size, **host.disk(1 << 14))
    rank, before = host.rank(host.options(None), sizes=(size,)), fault_count()
    assert rank.restore(keys) == 256
    assert fault_count() - before < 256 * size / mmap.PAGESIZE / 4


@needs_populate
def test_a_server_allocates_no_page_that_the_ranks_will_place():
    file, size_bytes = create_memory_file("test"), 4 << 20
    os.ftruncate(file, size_bytes)
    mapping = PoolMapping(file, range(size_bytes), ranks_allocate=True)
    mapping.wait(PATIENCE_S)
    time.sleep(0.3)
    assert os.fstat(file).st_blocks == 0
    os.posix_fallocate(file, 0, size_bytes)
    until(lambda: not mapping._thread.is_alive())
    # A page that ``fallocate`` has made counts as a hole until a process maps it.
    assert os.lseek(file, 0, os.SEEK_HOLE) == size_bytes
    os.close(file)
