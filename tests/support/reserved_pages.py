# SPDX-License-Identifier: Apache-2.0
"""Reserves a few real huge pages for a test, and gives them back."""

import contextlib
import fcntl
from pathlib import Path

import pytest
from selection import require_marker

FOLDER = Path("/sys/kernel/mm/hugepages/hugepages-2048kB")
PAGE = 2 << 20


def count(kind):
    return int((FOLDER / f"{kind}_hugepages").read_text())


def free_pages():
    return count("free") - count("resv")


@contextlib.contextmanager
def reserved_pages(page_count):
    """Within the block, exactly so many pages are free. Skips the test if that cannot be."""
    require_marker("privileged")
    with contextlib.ExitStack() as stack:
        try:
            # Tests in other processes wait.
            fcntl.flock(stack.enter_context((FOLDER / "nr_hugepages").open()), fcntl.LOCK_EX)
            if count("nr") != count("surplus") or count("nr_overcommit"):
                pytest.skip("this machine keeps huge pages for other programs")
            total = stack.enter_context((FOLDER / "nr_hugepages").open("wb", buffering=0))
            # Pages that are still in use then go back to Linux when they are freed.
            stack.callback(total.write, b"0")
            total.write(b"%d" % (count("nr") + page_count))
        except OSError as error:
            pytest.skip(f"cannot reserve huge pages: {error.strerror}")
        if free_pages() != page_count:
            pytest.skip(f"Linux has only {free_pages()} of {page_count} huge pages")
        yield


def huge_mappings(process_id="self"):
    """Returns the size of each mapping of a process that has huge pages."""
    sizes, size = [], 0
    for line in Path(f"/proc/{process_id}/smaps").read_text().splitlines():
        if line.startswith("Size:"):
            size = int(line.split()[1]) << 10
        elif line.split() == ["KernelPageSize:", "2048", "kB"]:
            sizes.append(size)
    return sizes
