# SPDX-License-Identifier: Apache-2.0
"""A server takes all memory of its pool, in transparent huge pages where Linux offers them."""

import errno
import os
import subprocess
import sys
from pathlib import Path

import pytest

from umbp.backends.cache.memory_file import create_memory_file
from umbp.backends.host import pool_file

SIZE = (32 << 20) + 100
IN_TMPFS = """
import mmap, os, re, sys
from umbp.backends.cache import memory_file
from umbp.backends.host import pool_file

folder, size, knows_populate = sys.argv[1], int(sys.argv[2]), sys.argv[3] == "True"
if not knows_populate:
    memory_file._POPULATE_WRITE = 9999
if sys.argv[4] == "never":
    pool_file.Prefault.run = None
pool_file._STEP_BYTES = 12 << 20
file = os.open(folder, os.O_RDWR | os.O_TMPFILE)
try:
    list(pool_file.allocate(file, size))
except OSError as error:
    sys.exit(error.errno)
taken = os.fstat(file).st_blocks * 512
mapping = mmap.mmap(file, 0)
mapping.madvise(mmap.MADV_HUGEPAGE)
mapping[::4096]
print(taken, re.search(r"ShmemPmdMapped: *(\\d+)", open("/proc/self/smaps_rollup").read())[1])
"""


def in_tmpfs(folder, huge, *, room="64m", knows_populate=True):
    """The option ``huge`` of a tmpfs does what ``shmem_enabled`` does for a memory file."""
    script = f'mount -t tmpfs -o huge={huge},size={room} none "$0" && exec "$@"'
    start = ["unshare", "-Urm", "sh", "-c", script, folder]
    if subprocess.run([*start, "true"], check=False).returncode:
        pytest.skip("no tmpfs with huge pages can be mounted")
    command = [sys.executable, "-c", IN_TMPFS, folder, str(SIZE), str(knows_populate), huge]
    return subprocess.run([*start, *command], stdout=subprocess.PIPE, text=True, check=False)


def test_a_memory_file_gets_all_its_pages(monkeypatch):
    monkeypatch.setattr(pool_file, "_STEP_BYTES", 16 << 20)
    with open(create_memory_file("test"), "r+b") as file:
        assert list(pool_file.allocate(file.fileno(), SIZE)) == [0, 16 << 20, 32 << 20]
        assert os.fstat(file.fileno()).st_blocks * 512 >= SIZE
        assert "memfd:test" not in Path("/proc/self/maps").read_text()


@pytest.mark.privileged
@pytest.mark.parametrize("knows_populate", [True, False])
@pytest.mark.parametrize("huge", ["advise", "never"])
def test_the_pool_gets_huge_pages_if_linux_offers_them(tmp_path, huge, knows_populate):
    said = in_tmpfs(tmp_path, huge, knows_populate=knows_populate).stdout
    taken_bytes, huge_kib = map(int, said.split())
    assert taken_bytes >= SIZE
    assert (huge_kib << 10 >= SIZE // 2) == (huge == "advise")


@pytest.mark.privileged
def test_a_lack_of_memory_is_an_error_and_no_signal(tmp_path):
    assert in_tmpfs(tmp_path, "advise", room="16m").returncode == errno.ENOSPC
