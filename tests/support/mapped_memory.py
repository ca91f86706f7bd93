# SPDX-License-Identifier: Apache-2.0
"""Finds the memory that a process holds, and what clients share with a server."""

import re
from pathlib import Path

HOST_BUFFER = "umbp_host_buffer"
"""MORI's name for shared host memory. Everything else stands for GPU memory."""


def shared_memory(process_id):
    """Returns the name of each anonymous file that a process maps, by inode."""
    rows = map(str.split, Path(f"/proc/{process_id}/maps").read_text().splitlines())
    return {
        int(row[4]): row[5].removeprefix("/memfd:")
        for row in rows
        if row[5:] and row[5].startswith("/memfd:")
    }


def resident_bytes():
    """Returns this process's memory without pages of files, which the kernel drops at any time."""
    status = Path("/proc/self/status").read_text()
    return sum(map(int, re.findall(r"(?:RssAnon|RssShmem|VmSwap):\s+(\d+)", status))) << 10
