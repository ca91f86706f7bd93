# SPDX-License-Identifier: Apache-2.0
"""Says whose KV is on a disk. Changes nothing and takes no lock, so engines may run meanwhile."""

import functools
from collections import Counter, defaultdict
from collections.abc import Callable, Iterator, Sequence
from pathlib import Path
from typing import Any

import attrs
import numpy as np
import numpy.typing as npt

from umbp.backends.cache.disk import segments
from umbp.backends.cache.disk.folder import DiskFolder
from umbp.backends.cache.disk.formats import UNREADABLE, NewerFormat, Records, Table
from umbp.backends.shared_epoch import epoch_of
from umbp.keys import NAMESPACE_BYTES

_Kind = tuple[bytes, int, bool]
"""The first three fields of ``StoredKV``."""


@attrs.frozen
class StoredKV:
    """The objects of one namespace in one format.

    Attributes:
        namespace: Empty for files that this release cannot read.
        is_current: False if no engine can find the objects, for example after a reset.
        model: Empty, and ``manifest`` is None, if the disk has no manifest. Format 1 had none.
        releases: Those of umbp that have written the namespace, in their order.
        used_s: When an engine last stored or used one of the objects, by the wall clock.
    """

    namespace: bytes
    format: int
    is_current: bool
    model: str
    manifest: dict[str, Any] | None
    releases: tuple[str, ...]
    object_count: int
    size_bytes: int
    used_s: float = attrs.field(default=0.0, eq=False)


def survey(folder: DiskFolder, dp_index: int | None = None) -> list[StoredKV]:
    """Returns the KV of the current epochs, summed over ranks, the largest first.

    With ``dp_index``, only that data-parallel index counts. A later release's folder has none.
    """
    if folder.is_newer:
        return []
    paths = [path for (dp, _), path in folder.rank_folders().items() if dp_index in (None, dp)]
    return [one for one in survey_ranks(folder, paths) if one.is_current]


def survey_ranks(folder: DiskFolder, rank_folders: list[Path]) -> list[StoredKV]:
    """Returns the KV in these ranks' folders, also obsolete or unreadable KV, the largest first."""
    current = functools.cache(functools.partial(current_epochs, folder))
    counts: Counter[_Kind] = Counter()
    sizes: Counter[_Kind] = Counter()
    used_s: defaultdict[_Kind, float] = defaultdict(float)
    # Format 1 may have several copies of an object. These are the ids, by kind and size.
    copies: defaultdict[tuple[_Kind, int], list[npt.NDArray[np.uint64]]] = defaultdict(list)
    for stem in (stem for path in rank_folders for stem in segments.stems(path)):
        try:
            table = segments.read_table(stem)
        except NewerFormat as error:
            sizes[b"", error.number, False] += segments.file_bytes(stem)
            continue
        except OSError:
            table = None
        if table is None or table.format == UNREADABLE:
            sizes[b"", UNREADABLE, False] += segments.file_bytes(stem)
            continue
        for kind, size_bytes, is_like in _kinds(table, current):
            ids, used_ns = table.records["id"][is_like], table.records["used_ns"][is_like].max()
            # Format 1 has no times.
            used_s[kind] = max(used_s[kind], int(used_ns) / 1e9 or segments.written_s(stem))
            if table.format == 1:
                copies[kind, size_bytes].append(ids)
            else:
                counts[kind] += len(ids)
                sizes[kind] += len(ids) * size_bytes
    for (kind, size_bytes), parts in copies.items():
        count = 1 + int(np.count_nonzero(np.diff(np.sort(np.concatenate(parts)))))
        counts[kind] += count
        sizes[kind] += count * size_bytes
    return [
        StoredKV(*kind, *folder.load_manifest(kind[0]), counts[kind], size_bytes, used_s[kind])
        for kind, size_bytes in sizes.most_common()
    ]


def _kinds(
    table: Table, current: Callable[[bytes], set[int]]
) -> Iterator[tuple[_Kind, int, npt.NDArray[np.bool_]]]:
    """Groups a segment's objects by size and kind, which is (namespace, format, is current).

    Yields (kind, size of each object, which records it has) for each group.
    """
    records, count = table.records, len(table.records)
    sizes = (
        np.full(count, table.shape.object_bytes) if table.extents is None else table.extents[:, 1]
    )
    namespaces = records["key"].astype(f"V{NAMESPACE_BYTES}")
    is_left = records["id"] != 0
    while is_left.any():
        at = is_left.argmax()
        known = current(namespaces[at].tobytes())
        is_current = np.isin(epochs(records), np.array([*known], np.uint64)) | (not known)
        is_like = is_left & (sizes == sizes[at]) & (is_current == is_current[at])
        is_like &= namespaces == namespaces[at]
        kind = (namespaces[at].tobytes(), table.format, bool(is_current[at]))
        yield kind, int(sizes[at]), is_like
        is_left &= ~is_like


def epochs(records: Records) -> npt.NDArray[np.uint64]:
    """Returns the epoch in the key of each record. See ``umbp.keys``."""
    return records["key"].getfield(np.dtype(">u8"), NAMESPACE_BYTES).astype(np.uint64)


def are_in(records: Records, namespaces: Sequence[bytes]) -> npt.NDArray[np.bool_]:
    """Returns which records have one of these namespaces. Without any, all do."""
    wanted = np.array(namespaces, f"S{NAMESPACE_BYTES}")
    return np.isin(records["key"].getfield(wanted.dtype), wanted) | (not namespaces)


def current_epochs(folder: DiskFolder, namespace: bytes = b"") -> set[int]:
    """Returns the epochs of the schedulers on this host and on others, as far as it knows."""
    saved = saved_epoch(folder)
    own = set() if saved is None else {epoch_of(namespace, folder.epoch_path, saved)}
    return folder.marked_epochs() | own


def saved_epoch(folder: DiskFolder) -> int | None:
    epoch = None
    with segments.unless_missing(folder.epoch_path):
        epoch = int.from_bytes(folder.epoch_path.read_bytes()[:8], "little")
    return epoch
