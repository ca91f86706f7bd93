# SPDX-License-Identifier: Apache-2.0
"""Deletes KV from the folders of a disk that no engine uses."""

import contextlib
import errno
import mmap
import os
from pathlib import Path
from typing import Final, NamedTuple

import numpy as np

from umbp.backends.cache.disk import segments
from umbp.backends.cache.disk.folder import locked
from umbp.backends.cache.disk.formats import NewerFormat, padded
from umbp.backends.cache.disk.survey import are_in
from umbp.backends.epoch_file import sync

IN_USE: Final = "in use"
NEWER: Final = "needs a newer umbp"


class Removal(NamedTuple):
    """What has happened to a rank's folder, in words, and how many bytes it has lost."""

    path: Path
    result: str
    size_bytes: int = 0


def remove(rank_folder: Path, namespace: bytes = b"") -> Removal:
    """Deletes one rank's KV of a namespace, or else all, if it may. Raises ``OSError``."""
    if any(map(_leads_to_another_user, (rank_folder.parent, rank_folder))):
        why = "not deleted, because it is a link to the files of another user"
        return Removal(rank_folder, why)
    try:
        # Keep the file ``lock``: an engine that is starting may wait for it.
        with locked(rank_folder) as lock:
            segments.require_known(rank_folder)
            sizes = [_remove(stem, namespace) for stem in segments.stems(rank_folder)]
            sync(lock, rank_folder / "lock")
    except BlockingIOError:
        return Removal(rank_folder, IN_USE)
    except NewerFormat as error:
        return Removal(rank_folder, f"format {error.number}, {NEWER}")
    kept = ", except where files of umbp 0.1 also have other KV" * (None in sizes)
    return Removal(rank_folder, f"deleted{kept}", sum(filter(None, sizes)))


def _remove(stem: Path, namespace: bytes) -> int | None:
    """Returns how many bytes it has deleted, or None if the segment can only go as a whole."""
    if namespace:
        segment = segments.Segment.open(stem, lambda _: 0)
        is_used = segment.ids != 0
        slots = np.flatnonzero(is_used & are_in(segment.records, [namespace])).tolist()
        if not slots:
            return 0
        if len(slots) < is_used.sum():
            return _free(segment, slots) if segment.is_writable else None
    size_bytes = segments.file_bytes(stem)
    segments.delete(stem)
    return size_bytes


def _free(segment: segments.Segment, slots: list[int]) -> int:
    """Frees some slots of a segment, and drops their bytes if the file system can make holes."""
    for slot in slots:
        segment.clear(slot)
    segment.save(slots)
    if segments.read_table(segment.data_path).records["id"][slots].any():
        raise OSError(errno.EIO, "an index file cannot be written")
    size_bytes = padded(segment.shape.object_bytes)
    with (
        open(os.open(segment.data_path, os.O_RDWR | os.O_NOFOLLOW), "r+b") as file,
        contextlib.suppress(OSError),
        mmap.mmap(file.fileno(), 0) as data,
    ):
        for slot in slots if size_bytes % mmap.PAGESIZE == 0 else ():
            data.madvise(mmap.MADV_REMOVE, slot * size_bytes, size_bytes)
    return len(slots) * size_bytes


def _leads_to_another_user(path: Path) -> bool:
    """Returns whether a user's link leads to a file of someone else.

    With such a link, that user could make root delete any file.
    """
    return path.lstat().st_uid not in (0, os.geteuid(), path.stat().st_uid)
