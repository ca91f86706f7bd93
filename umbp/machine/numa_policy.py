# SPDX-License-Identifier: Apache-2.0
"""Asks Linux to take pages from one NUMA node.

That is only a preference. If the node is full, Linux takes pages from other nodes. And the default
seccomp profile of Docker and containerd refuses these calls without the capability SYS_NICE.
"""

import ctypes
import errno
import mmap
import os
from typing import Final

from umbp.utils.threads import DaemonExecutor

_MPOL_PREFERRED: Final = 1
_WORD_BITS: Final = 8 * ctypes.sizeof(ctypes.c_ulong)


def prefer(node: int | None, span: tuple[int, int] | None = None) -> tuple[str, str] | None:
    """Asks Linux to take new pages from a NUMA node. Returns (reason, cure) if that fails.

    The policy applies to ``span``, which is (address, bytes), or else to this thread. If ``node``
    is None, Linux prefers the node of the CPU that first touches a page.
    """
    try:
        numa = ctypes.CDLL("libnuma.so.1", use_errno=True)
    except OSError:
        return "libnuma cannot be loaded", "install libnuma1"
    word_index, bit_index = divmod(node or 0, _WORD_BITS)
    mask = (ctypes.c_ulong * (word_index + 1))()
    mask[word_index] = (node is not None) << bit_index
    # The kernel reads one bit less than this count (mbind(2), BUGS).
    bit_count = ctypes.c_ulong(len(mask) * _WORD_BITS + 1)
    if span is None:
        status = numa.set_mempolicy(_MPOL_PREFERRED, mask, bit_count)
    else:
        address, size = ctypes.c_void_p(span[0]), ctypes.c_ulong(span[1])
        status = numa.mbind(address, size, _MPOL_PREFERRED, mask, bit_count, 0)
    if status == 0:
        return None
    if (number := ctypes.get_errno()) == errno.EINVAL:
        return "this process may take no memory from that node", "name another one"
    return (
        f"the system refuses NUMA policies ({os.strerror(number)})",
        "give the container the capability SYS_NICE",
    )


def refusal() -> tuple[str, str] | None:
    """Returns (reason, cure) if this process may not set NUMA policies, else None.

    It tries them on a temporary page and a temporary thread, so no policy stays changed.
    """
    with mmap.mmap(-1, mmap.PAGESIZE) as page, DaemonExecutor(1, "umbp-numa") as thread:
        span = ctypes.addressof(ctypes.c_uint8.from_buffer(page)), len(page)
        return prefer(None, span) or thread.submit(prefer, None).result()


def ignored_option(node: int, reason: str, cure: str) -> tuple[str, str]:
    """Returns (problem, advice) for an option ``numa_node`` that Linux does not follow."""
    return (
        f"option numa_node is {node}, but has no effect, because {reason}",
        f"{cure}, or remove the option",
    )
