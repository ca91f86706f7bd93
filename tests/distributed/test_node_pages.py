# SPDX-License-Identifier: Apache-2.0
"""Option use_hugepages reaches MORI's allocator."""

import ctypes
import os
import re
from pathlib import Path

import node_calls
import pytest


def asks_for_huge_pages(options, log):
    """Opens a node. It either gets huge pages, or MORI logs that the kernel has refused them."""
    os.dup2(os.open(log, os.O_WRONLY | os.O_CREAT), 1)
    node_calls.open_pool(options | {"log_level": "warn"})
    ctypes.CDLL(None).fflush(None)
    has_them = re.search(r"VmFlags:.* ht\b", Path("/proc/self/smaps").read_text())
    return bool(has_them) or "MAP_HUGETLB" in log.read_text()


@pytest.mark.parametrize("wanted", [False, True])
def test_mori_asks_the_kernel_for_huge_pages(peer, master, tmp_path, wanted):
    options = master.options | {"use_hugepages": wanted}
    assert peer.run(asks_for_huge_pages, options, tmp_path / "node.log") == wanted
