# SPDX-License-Identifier: Apache-2.0
"""Puts the requests of a log in the order of their times, or says that it is unknown."""

import itertools
import re
from collections import Counter, defaultdict
from collections.abc import Mapping, Sequence
from typing import Final

from umbp.sizing.log import BadLog, LogEntry, Notes, Progress, Timespan
from umbp.sizing.times import Times, read_times
from umbp.sizing.turns import later_turns, why_untimed

ONE_AFTER_THE_OTHER: Final = (
    "the log has one file or replica after the other, and no times that show how their requests "
    "follow each other; give each line its time, as kubectl logs --timestamps does"
)

_UNKNOWN_MAX: Final = 0.05
"""The log may be misread if this share of the requests, or of their pairs, has no known order."""
_LISTED_RUN: Final = 50
"""If a pod has this many lines in a row on average, the file lists one pod after the other."""
_FEW_LINES: Final = 8
"""A field whose values have fewer lines may be any id. Unlike a prefix, it need not be a pod."""
_LATE_S: Final = 600
"""A line may be this much out of order, because some logs write a request's start at its end."""
_DURATION: Final = re.compile(r"(\d+[hm])*(\d{1,8}(\.\d*)?(e-\d+)? ?[mµμun]?s?)?")

_Stream = list[int]
"""The indexes of requests whose order in the file means something: those of a file, or of a pod."""


def has_durations(entries: Sequence[LogEntry], notes: Notes) -> bool:
    """Returns whether lines begin with a time, and their field holds how long the request took."""
    if not all(one.line_times and _DURATION.fullmatch(str(one.time)) for one in entries):
        return False
    if len({entry.line_times for entry in entries}) == 1:
        return False
    notes.warn(
        "took the time in front of each line, and the field for a duration; see --time-field"
    )
    return True


def by_field(
    entries: list[LogEntry], time_format: str, notes: Notes, progress: Progress
) -> tuple[list[LogEntry], Timespan]:
    """Sorts requests that have a field with their time. Also returns the time they cover."""
    timed = {entry.file for entry in entries if entry.time != ""}
    for entry in entries:
        if entry.file not in timed and entry.line_times:
            entry.time = entry.line_times[0]
    if why := why_untimed(entries):
        if sum(entry.time == "" for entry in entries) * 2 > len(entries):
            raise BadLog(why)
        notes.warn_of_misreading(why)
    times = read_times([(entry.number, entry.time) for entry in entries], time_format, progress)
    read = {entries[at].file for at in times.values}
    for at, entry in enumerate(entries):
        if at not in times.values:
            notes.skip(entry.number, "the time is missing or cannot be read")
            if entry.file not in read:
                read.add(entry.file)
                notes.warn_of_misreading(
                    f"a whole file has no times (from line {entry.number}), so the result leaves "
                    "out its requests"
                )
    return _in_order(entries, times, notes)


def by_line(
    entries: list[LogEntry], time_format: str, notes: Notes, progress: Progress
) -> tuple[list[LogEntry], Timespan]:
    """Sorts requests by the time in front of their lines. If that fails, they keep their order."""
    times = _line_times(entries, time_format, notes, progress)
    if times is None:
        notes.warn("found no timestamp, so requests keep the order of the file; see --time-field")
        entries, _ = _in_order(entries, Times(dict.fromkeys(range(len(entries)), 0)), notes)
        _check_direction(entries, notes)
        return entries, Timespan()
    missing = [entry.number for at, entry in enumerate(entries) if at not in times.values]
    if missing:
        (notes.warn_of_misreading if len(missing) > _UNKNOWN_MAX * len(entries) else notes.warn)(
            f"{len(missing):,} of {len(entries):,} requests (from line {missing[0]}) have no time, "
            "so each got that of the line before it"
        )
    last = next(iter(times.values.values()))
    for at, entry in enumerate(entries):
        entry.time = last = times.values.setdefault(at, last)
    return _in_order(entries, times, notes)


def _line_times(
    entries: Sequence[LogEntry], time_format: str, notes: Notes, progress: Progress
) -> Times | None:
    """A collector's time comes first, because it usually has a year, a zone and fractions."""
    outer, own = (
        [one.line_times[at] if one.line_times else "" for one in entries] for at in (0, -1)
    )
    columns = [outer] if outer == own else [outer, own]
    if len(set(own)) > 2 * len(set(outer)):  # The collector has got the lines in batches.
        columns.reverse()
    best, problem = None, None
    for column, spelling in itertools.product(columns, dict.fromkeys([time_format, ""])):
        if len(set(column) - {""}) < min(len(column), 2):
            continue
        stamps = [(entry.number, stamp) for entry, stamp in zip(entries, column, strict=True)]
        try:
            times = read_times(stamps, spelling, progress)
        except BadLog as error:
            problem = problem or error
            continue
        if len(times.values) == len(entries):
            return times
        best = times if best is None or len(times.values) > len(best.values) else best
    if problem and best is None:
        notes.warn_of_misreading(f"the times in front of the lines are of no use: {problem}")
    return best


def _in_order(
    entries: Sequence[LogEntry], times: Times, notes: Notes
) -> tuple[list[LogEntry], Timespan]:
    """Requests with equal times keep the order of their stream. The oldest stream comes first."""
    values = times.values
    streams = [_oldest_first(stream, values) for stream in _streams(entries, values)]
    if times.note:
        notes.warn(times.note)
    if times.warning:
        notes.warn_of_misreading(times.warning)
    if times.lacks_date and _may_cover_days(entries, streams, values):
        notes.warn_of_misreading(
            "the times have no date, and may be of several days, so the order of the requests is "
            "unknown; write whole dates"
        )
    if len(streams) > 1:
        streams.sort(key=lambda one: (min(map(values.__getitem__, one)), values[one[-1]]))
        _check_ties(streams, values, notes)
    order = sorted(itertools.chain(*streams), key=values.__getitem__)
    first, length = values[order[0]], values[order[-1]] - values[order[0]]
    for at in order if length else ():
        entries[at].moment = (values[at] - first) / length
    seconds = length * (times.unit_s or 1)
    return [entries[at] for at in order], Timespan(seconds, is_guessed=times.unit_s is None)


def _streams(entries: Sequence[LogEntry], values: Mapping[int, float]) -> list[_Stream]:
    """Returns a stream for each file, or for each of its pods unless they are merged by time."""
    streams = []
    for _, group in itertools.groupby(sorted(values), lambda at: entries[at].file):
        file = list(group)
        names = [entries[at].pod for at in file]
        if not any(names) and _is_listed([entries[at].replica for at in file], least=_FEW_LINES):
            names = [str(entries[at].replica) for at in file]
        pods: dict[str, _Stream] = defaultdict(list)
        for at, name in zip(file, names, strict=True):
            pods[name].append(at)
        is_merged = not _is_listed(names, least=1) and not all(_steps(file, values))
        streams += [file] if is_merged else [pods[name] for name in sorted(pods)]
    return streams


def _is_listed(names: Sequence[object], least: int) -> bool:
    """Returns whether one name follows the other, each with ``least`` lines on average."""
    runs = sum(1 for _ in itertools.groupby(names))
    return runs * _LISTED_RUN <= len(names) or len(set(names)) == runs <= len(names) / least


def _steps(stream: _Stream, values: Mapping[int, float]) -> tuple[int, int]:
    """Counts how often the time rises from one request to the next, and how often it falls."""
    rises = falls = 0
    for before, after in itertools.pairwise(map(values.__getitem__, stream)):
        rises += after > before
        falls += after < before
    return rises, falls


def _oldest_first(stream: _Stream, values: Mapping[int, float]) -> _Stream:
    rises, falls = _steps(stream, values)
    return stream[::-1] if falls > 4 * rises else stream


def _may_cover_days(
    entries: Sequence[LogEntry], streams: Sequence[_Stream], values: Mapping[int, float]
) -> bool:
    steps = (pair for stream in streams for pair in itertools.pairwise(stream))
    return entries[0].file != entries[-1].file or any(
        values[before] - values[after] > _LATE_S for before, after in steps
    )


def _check_ties(streams: Sequence[_Stream], values: Mapping[int, float], notes: Notes) -> None:
    """Nothing shows the order of two requests that have equal times and different streams."""
    counts = [Counter(map(values.__getitem__, stream)) for stream in streams]
    known = sum(count**2 for one in counts for count in one.values())
    together = Counter(values.values())
    unknown = sum(count**2 for count in together.values()) - known
    if len(together) == 1 or unknown > max(_UNKNOWN_MAX * len(values) ** 2, len(values)):
        notes.warn_of_misreading(ONE_AFTER_THE_OTHER)


def _check_direction(entries: Sequence[LogEntry], notes: Notes) -> None:
    """Conversations grow. In a log without times, nothing else shows which end is the older one."""
    steps = [(a.input_length, b.input_length) for a, b in later_turns(entries) if not b.keys]
    # The last hash may be that of a block that is not full.
    ends = {entries[at].keys[-16:-8]: at for at in reversed(range(len(entries)))}
    longer: dict[int, int] = {}
    for at, entry in enumerate(entries):
        keys = (entry.keys[end - 8 : end] for end in range(len(entry.keys) - 16, 0, -8))
        if (key := next(filter(ends.__contains__, keys), None)) is not None:
            longer.setdefault(ends[key], at)
    steps += longer.items()
    falls = sum(before > after for before, after in steps)
    if falls > 2 and falls > 0.9 * len(steps):
        notes.warn_of_misreading(
            "nearly all conversations get shorter, as if the log had its newest line first; "
            "reverse it with tac, or give each line its time"
        )
