# SPDX-License-Identifier: Apache-2.0
"""Finds the processes that follow an epoch file, because they keep it open. Source: proc(5).

It sees only the processes of this user, and in a container only those of that container.
"""

import contextlib
import os
from collections.abc import Iterator
from pathlib import Path
from typing import Final, NamedTuple

_LOOKS: Final = 3
"""How often to list a process's open files. An engine reopens its epoch file for each read, so a
single listing can miss that file."""


class Holder(NamedTuple):
    """A process that has a file open.

    Attributes:
        epoch_paths: The epoch files of servers that it has open, as this process can reach them.
    """

    process_id: int
    name: str
    epoch_paths: frozenset[Path]

    def __str__(self) -> str:
        return f"{self.process_id} ({self.name})"


def holders_of(path: Path) -> list[Holder]:
    """Returns the processes that have a file or a folder open."""
    holders, name = [], path.name
    for process in Path("/proc").glob("[0-9]*"):
        with contextlib.suppress(OSError):
            targets = {one for _ in range(_LOOKS) for one in _targets(process)}
            # Only names that fit are opened, because another file's volume may hang.
            if any(one.name == name and _is_same(one, path) for one in targets):
                epochs = frozenset(one for one in targets if one.suffix == ".epoch")
                command = (process / "comm").read_text(errors="replace").strip()
                holders.append(Holder(int(process.name), command, epochs))
    return sorted(holders)


def _targets(process: Path) -> Iterator[Path]:
    """Yields the paths of a process's open files below its own root, which may be a container's."""
    for number in os.listdir(process / "fd"):
        with contextlib.suppress(OSError):
            if (target := os.readlink(process / "fd" / number)).startswith("/"):
                yield process / "root" / target[1:]


def _is_same(first: Path, second: Path) -> bool:
    with contextlib.suppress(OSError):
        return first.samefile(second)
    return False
