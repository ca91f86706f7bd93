# SPDX-License-Identifier: Apache-2.0
"""Keeps MORI's pools out of core dumps, which would take hours to write, and reveal prompts.

MORI allocates a pool itself, and does not say where.
"""

import contextlib
import mmap
from collections.abc import Iterator, Sequence
from pathlib import Path
from typing import Final

from umbp.backends.host.prefault import advise

_BUFFER_BYTES_MIN: Final = 16 << 20
"""From which size new memory counts as a buffer for KV. The stack of a thread is smaller."""


def undumped_program(command: Sequence[str]) -> list[str]:
    """Returns a command that becomes another, whose core dump has registers but no memory."""
    return ["/bin/sh", "-c", 'printf 0 >/proc/self/coredump_filter; exec "$@"', "sh", *command]


@contextlib.contextmanager
def new_memory_undumped(pool_bytes: int) -> Iterator[None]:
    """Keeps a pool of this size, and large buffers, out of core dumps if they are mapped meanwhile.

    That includes what other threads map meanwhile, which only makes a dump smaller.
    """
    before = _writable_ranges()
    yield
    # MORI may round the size down to whole pages.
    least_bytes = min(pool_bytes // 2 or _BUFFER_BYTES_MIN, _BUFFER_BYTES_MIN)
    for begin, end in _writable_ranges():
        # Linux joins adjacent mappings, so a part of this one may be old.
        old = [(first, last) for first, last in before if first < end and begin < last]
        edges = [begin, *(edge for one in old for edge in one), end]
        for first, last in zip(edges[::2], edges[1::2], strict=True):
            if last - first >= least_bytes:
                advise(first, last - first, mmap.MADV_DONTDUMP)


def _writable_ranges() -> list[tuple[int, int]]:
    """Returns the first address and the end of each writable mapping, in ascending order."""
    rows = (line.split(maxsplit=2) for line in Path("/proc/self/maps").read_bytes().splitlines())
    ranges = (row[0].split(b"-") for row in rows if b"w" in row[1])
    return [(int(begin, 16), int(end, 16)) for begin, end in ranges]
