# SPDX-License-Identifier: Apache-2.0
"""No source uses a name that conda-forge's Python lacks, because it is built for an old Linux.

The names come from comparing its 3.10 to 3.13 with builds for glibc 2.36. Use the C library through
``ctypes`` instead, or the number of a constant.
"""

import ast
import re
from pathlib import Path

import pytest

ROOT = Path(__file__).resolve().parents[3]
LACKING = {
    "fcntl": r"F_(ADD|GET)_SEALS|F_SEAL_\w+|F_[GS]ET_(FILE_)?RW_HINT|RWH_\w+",
    "mmap": r"MADV_FREE",
    "os": r"memfd_create|MFD_\w+|pidfd_open|P_PIDFD|copy_file_range|RWF_\w+"
    r"|CLONE_NEW(CGROUP|TIME)|POSIX_SPAWN_CLOSEFROM|TFD_TIMER_CANCEL_ON_SET",
    "select": r"EPOLLEXCLUSIVE",
    "signal": r"pidfd_send_signal",
    "socket": r"SO_(INCOMING_CPU|BINDTOIFINDEX)|SOL_RDS|IPPROTO_MPTCP|IPV6_(DONTFRAG|\w*PATHMTU)"
    r"|TCP_(CC_INFO|FASTOPEN_\w+|INQ|MD5SIG_EXT|NOTSENT_LOWAT|REPAIR_WINDOW|SAVED?_SYN)"
    r"|TCP_(TX_DELAY|ULP|ZEROCOPY_RECEIVE)",
}


def named_members(node):
    """Returns each module and name that a node reads. ``getattr`` could lose a feature silently."""
    match node:
        case ast.Attribute(value=ast.Name(id=module), attr=name):
            return [(module, name)]
        case ast.ImportFrom(module=module, names=names):
            return [(module, one.name) for one in names]
        case ast.Call(
            func=ast.Name(id="getattr" | "hasattr"),
            args=[ast.Name(id=module), ast.Constant(value=name), *_],
        ):
            return [(module, name)]
    return []


def lacking_names(source):
    return [
        f"{module}.{name}"
        for node in ast.walk(ast.parse(source))
        for module, name in named_members(node)
        if module in LACKING and re.fullmatch(LACKING[module], name)
    ]


@pytest.mark.parametrize(
    ("source", "found"),
    [
        ("os.memfd_create('pool')", ["os.memfd_create"]),
        ("from fcntl import flock, F_SEAL_GROW as GROW", ["fcntl.F_SEAL_GROW"]),
        ("flags = getattr(os, 'RWF_NOWAIT', 0)", ["os.RWF_NOWAIT"]),
        ("if hasattr(mmap, 'MADV_FREE'): pass", ["mmap.MADV_FREE"]),
        ("libc.memfd_create(b'pool', os.O_RDONLY)", []),
    ],
)
def test_the_search_finds_each_way_to_use_such_a_name(source, found):
    assert lacking_names(source) == found


@pytest.mark.xslow
@pytest.mark.parametrize("folder", ["umbp", "lab", "tools", "benchmarks", "tests"])
def test_no_source_uses_a_name_that_conda_s_python_lacks(folder):
    files = list((ROOT / folder).rglob("*.py"))
    assert files
    found = {str(file.relative_to(ROOT)): lacking_names(file.read_bytes()) for file in files}
    assert {file: names for file, names in found.items() if names} == {}
