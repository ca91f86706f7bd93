# SPDX-License-Identifier: Apache-2.0
"""Finds out what Linux would put into the core dump of a process."""

import re
from pathlib import Path

_MAPPING = re.compile(r"(?ms)^([0-9a-f]+)-([0-9a-f]+) (\S+) .*?^VmFlags:(.*?)$")


def dumped_ranges(process_id):
    """Returns the ranges of writable memory that a dump would have."""
    folder = Path(f"/proc/{process_id}")
    kinds = int((folder / "coredump_filter").read_text(), 16)
    return [
        range(int(begin, 16), int(end, 16))
        for begin, end, rights, flags in _MAPPING.findall((folder / "smaps").read_text())
        if "w" in rights and "dd" not in flags.split() and kinds & (2 if "s" in rights else 1)
    ]
