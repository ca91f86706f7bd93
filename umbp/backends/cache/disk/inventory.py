# SPDX-License-Identifier: Apache-2.0
"""Shows or deletes the KV that engines have stored in a ``disk_path``."""

import os
import sys
from collections.abc import Iterator
from pathlib import Path
from typing import Final

from umbp.backends.cache.disk import segments
from umbp.backends.cache.disk.folder import DiskFolder, find_folders, is_locked, locked
from umbp.backends.cache.disk.formats import UNREADABLE, NewerFormat
from umbp.backends.cache.disk.survey import survey_ranks
from umbp.errors import ConfigError
from umbp.options import format_size
from umbp.utils.console import open_console, print_rows

_COLUMNS: Final = (
    "folder",
    "model",
    "namespace",
    "format",
    "objects",
    "size",
    "written by",
    "note",
)
_WIDTH: Final = 1000
"""A narrower table would cut off the end of a model's path, which is its name."""
_NEWER: Final = "needs a newer umbp"


def show_or_remove(directory: Path, *, remove: bool) -> None:
    """Prints the KV of each folder in ``directory``. With ``remove``, deletes it instead."""

    try:
        folders = find_folders(directory.expanduser())
    except OSError as error:
        raise ConfigError(f"{directory} cannot be read: {error.strerror}") from error
    if not folders:
        raise ConfigError(f"{directory} has no KV of umbp; give the value of option disk_path")
    console, problems = open_console(sys.stdout), []
    console.width = _WIDTH
    for folder in folders:
        try:
            if folder.is_newer:
                lines = [f"{folder.path}: format {folder.format}, {_NEWER}"]
            elif remove:
                lines = [f"{path}: {_remove(path)}" for path in folder.rank_folders().values()]
            else:
                print_rows(console, _COLUMNS, list(_rows(folder)))
                lines = [f"The files are in {folder.path}."]
        except OSError as error:
            problems.append(f"{folder.path}: {error.strerror}")
            lines = problems[-1:] if len(folders) > 1 else []
        for line in lines:
            console.print(line, soft_wrap=True)
    if len(problems) == len(folders):
        raise ConfigError(f"{problems[0]}; run this command as the engine's user")


def _rows(folder: DiskFolder) -> Iterator[tuple[str, ...]]:

    for path in folder.rank_folders().values():
        in_use = ["in use"] if is_locked(path) else []
        stored = survey_ranks(folder, [path])
        if not stored:
            yield (path.name, "", "", "", "0", "", "", *in_use)
        for one in stored:
            notes = []
            if not one.namespace:
                notes = ["unreadable" if one.format == UNREADABLE else _NEWER]
            elif not one.is_current:
                notes = ["from before a reset"]
            elif one.format == 1:
                notes = ["needs disk_adopt"]
            yield (
                path.name,
                one.model or "unknown",
                one.namespace[:6].hex(),
                str(one.format or ""),
                f"{one.object_count:,}" if one.namespace else "",
                format_size(one.size_bytes),
                ", ".join(one.releases) if one.namespace else "",
                ", ".join(in_use + notes),
            )


def _remove(rank_folder: Path) -> str:
    """Deletes the KV of one rank if it may. Returns what has happened."""

    if any(map(_leads_to_another_user, (rank_folder.parent, rank_folder))):
        return "not deleted, because it is a link to the files of another user"
    try:
        # Keep the file ``lock``: an engine that is starting may wait for it.
        with locked(rank_folder):
            segments.require_known(rank_folder)
            for stem in segments.stems(rank_folder):
                segments.delete(stem)
    except BlockingIOError:
        return "in use"
    except NewerFormat as error:
        return f"format {error.number}, {_NEWER}"
    return "deleted"


def _leads_to_another_user(path: Path) -> bool:
    """Returns whether a user's link leads to a file of someone else.

    With such a link, that user could make root delete any file.
    """
    return path.lstat().st_uid not in (0, os.geteuid(), path.stat().st_uid)
