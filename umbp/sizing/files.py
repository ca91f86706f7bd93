# SPDX-License-Identifier: Apache-2.0
"""Makes one log of several files, such as those of a rotated log."""

import itertools
import os
import re
from collections import Counter
from collections.abc import Callable, Iterable, Iterator, Sequence
from pathlib import Path
from typing import Final

from umbp.errors import ConfigError
from umbp.sizing.limits import FILES_MAX
from umbp.sizing.lines import PACKED, STANDARD_INPUT
from umbp.sizing.log import LogEntry, Notes

_NAME_PART: Final = re.compile(r"(?<=\.)(\d{1,4})(?=\.|$)|(\d{1,30})|([^\W\d_]+)")
_LOG_NAME: Final = re.compile(r"[^.].*\.(jsonl?|ndjson|csv|tsv|log|parquet)\b", re.IGNORECASE)


def name_of(path: Path) -> str:
    return "standard input" if path == STANDARD_INPUT else str(path)


def oldest_first(paths: Iterable[Path]) -> list[Path]:
    """Sorts files as rotation names them, so that the order of the arguments does not matter."""
    files: dict[str, Path] = {}
    found = list(itertools.islice(_files_in(paths), FILES_MAX + 1))
    if len(found) > FILES_MAX:
        raise ConfigError(f"the log has more than {FILES_MAX:,} files; name a part of them")
    for path in sorted(found, key=_age):
        files.setdefault(os.path.realpath(os.path.expanduser(path)), path)
    return list(files.values())


def _files_in(paths: Iterable[Path]) -> Iterator[Path]:
    """A folder stands for the files below it that are named like logs."""
    for path in paths:
        if path == STANDARD_INPUT or not os.path.isdir(os.path.expanduser(path)):
            yield path
        else:
            named = (one for one in path.expanduser().rglob("*") if _LOG_NAME.match(one.name))
            yield from filter(Path.is_file, named)


def _age(path: Path) -> tuple[list[tuple[int, int, str]], str]:
    """Puts log.2 before log.1, log-1230 before log-1231, and all of them before log."""
    name = str(path).removesuffix(path.suffix if path.suffix in PACKED else "")
    parts = [
        (1, 0, word) if word else (0, int(number or f"-{rotation}"), "")
        for rotation, number, word in _NAME_PART.findall(name)
    ]
    return [*parts, (2, 0, "")], str(path)


def numbering(path: Path) -> Callable[[int], int]:
    """Returns a type for the numbers of a file's lines, which names the file in every message."""

    class LineNumber(int):
        __slots__ = ()

        def __format__(self, spec: str) -> str:
            return f"{int(self):{spec}} of {name_of(path)}"

    return LineNumber


def without_copies(entries: Sequence[LogEntry], notes: Notes) -> list[LogEntry]:
    """Drops what an earlier file has, too: a log beside its archive, or dumps that overlap."""
    earlier: Counter[int] = Counter()
    kept = []
    for _, group in itertools.groupby(entries, lambda entry: entry.file):
        own = list(group)
        digests = list(map(_digest, own))
        counts = Counter(digests)
        copies = counts & earlier
        earlier |= counts
        is_copy = copies.total() == len(own)
        for entry, digest in zip(own, digests, strict=True):
            # Without a time, an equal line may be a prompt that has come back.
            if copies[digest] and (is_copy or entry.time != "" or entry.line_times):
                copies[digest] -= 1
                notes.skip(entry.number, "another file has the same request")
            else:
                kept.append(entry)
    return kept


def _digest(entry: LogEntry) -> int:
    request = entry.input_length, entry.output_length, entry.keys[-8:], entry.session
    return hash((entry.time, entry.line_times[-1:], entry.request_id, entry.replica, request))


def warn_of_idle_files(paths: Sequence[Path], entries: Sequence[LogEntry], notes: Notes) -> None:
    files = {entry.file for entry in entries}
    if idle := [name_of(path) for file, path in enumerate(paths) if file not in files]:
        notes.warn(f"found no requests in {len(idle):,} of {len(paths):,} files, such as {idle[0]}")


def warn_of_overlap(entries: Sequence[LogEntry], file_count: int, notes: Notes) -> None:
    """Takes the requests in order. Those of a rotated log change their file only a few times."""
    changes = sum(one.file != other.file for one, other in itertools.pairwise(entries))
    if changes > max(2 * file_count, len(entries) / 10):
        notes.warn(
            "the files cover the same time, and name no replica; if they are the logs of several "
            "engines, give their number as --replicas"
        )
