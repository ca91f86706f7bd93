# SPDX-License-Identifier: Apache-2.0
"""Puts a pool into a memory file of reserved huge pages.

Linux kills a process that touches such a page and cannot get it, with SIGBUS. A reservation does
not prevent that, because it ignores limits of containers. So all pages are allocated before anyone
uses the file, by calls that report a failure. Every mapping must be a multiple of a page, or Linux
refuses to unmap it.
"""

import contextlib
import ctypes
import logging
import mmap
import os
import time
from collections.abc import Iterator
from typing import Final

from umbp.backends.cache.memory_file import create_memory_file, populate
from umbp.errors import ConfigError
from umbp.machine.huge_pages import PAGE_BYTES, memory_limit, shortage, shortage_of_memory
from umbp.options import format_size
from umbp.utils.threads import DaemonExecutor

logger = logging.getLogger(__name__)

_FLAGS: Final = 4 | 21 << 26
"""MFD_HUGETLB and MFD_HUGE_2MB. The kernel's default size may be 1 GiB."""
_THREADS: Final = 8
_STEP_BYTES: Final = 128 << 20
_PROGRESS_S: Final = 5.0


def reserve(page_count: int) -> int:
    """Creates a memory file, reserves huge pages for it, and returns its descriptor.

    Raises ``ConfigError`` if this process cannot get the pages.
    """
    if problem := shortage_of_memory(page_count):
        raise ConfigError(problem)
    try:
        with contextlib.ExitStack() as on_error:
            file = create_memory_file("umbp", _FLAGS)
            on_error.callback(os.close, file)
            os.ftruncate(file, page_count * PAGE_BYTES)
            mmap.mmap(file, 0).close()  # The reservation stays with the file.
            on_error.pop_all()
    except (OSError, OverflowError) as error:
        raise ConfigError(shortage(page_count) or _refusal(page_count, error)) from error
    return file


def allocate(file: int) -> Iterator[int]:
    """Allocates a file's pages, by this thread's NUMA policy. Yields how many bytes it has so far.

    Raises ``ConfigError``.
    """
    total = os.fstat(file).st_size
    with mmap.mmap(file, 0) as mapping, DaemonExecutor(_THREADS, "umbp-prefault") as threads:
        address = ctypes.addressof(ctypes.c_uint8.from_buffer(mapping))

        def take(begin: int) -> None:
            size_bytes = min(_STEP_BYTES, total - begin)
            if not populate(address + begin, size_bytes):
                os.posix_fallocate(file, begin, size_bytes)  # One thread at a time gets in.

        for begin in range(0, total, _THREADS * _STEP_BYTES):
            yield begin
            end = min(begin + _THREADS * _STEP_BYTES, total)
            try:
                list(threads.map(take, range(begin, end, _STEP_BYTES)))
            except OSError as error:
                raise ConfigError(_refusal(total // PAGE_BYTES, error)) from error


def allocate_and_log(file: int) -> None:
    """Allocates all pages of a file, as ``allocate`` does, and logs the progress."""
    total, logged_s = format_size(os.fstat(file).st_size), time.monotonic()
    for done in allocate(file):
        if time.monotonic() - logged_s >= _PROGRESS_S:
            logged_s = time.monotonic()
            logger.info("huge pages: %s of %s are ready", format_size(done), total)


def _refusal(page_count: int, error: Exception) -> str:
    return (
        f"option use_hugepages asks for {page_count} huge pages of 2 MiB, but Linux refuses them "
        f"({error}); reserve more, also on this process's NUMA nodes, or raise the container's "
        "limit hugepages-2Mi"
    ) + " and its memory limit, which counts them on this host" * bool(memory_limit())
