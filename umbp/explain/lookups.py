# SPDX-License-Identifier: Apache-2.0
"""Reads the log of lookups that option ``explain_lookups`` turns on."""

from collections import deque
from collections.abc import Iterable, Iterator
from pathlib import Path
from typing import Annotated, Final, NamedTuple, TypeAlias

import attrs
import msgspec

from umbp.connector.reporting.miss_cause import MissCause
from umbp.errors import ConfigError
from umbp.explain.causes import CAUSES
from umbp.explain.files import LOOKUPS, read_lines, refuse_trace
from umbp.explain.meanings import Meaning

OTHER_REPLICA: Final = "other_replica"
"""A cause that no engine logs, because only the logs of several show it."""

MEANINGS_BY_CAUSE: Final = {cause.value: meaning for cause, meaning in CAUSES.items()} | {
    OTHER_REPLICA: Meaning(
        "another replica has served more of this prompt before",
        "route each conversation to one replica, or give the replicas one pool or store",
    )
}

_OPEN_ROWS: Final = 1 << 16
"""How many rows back a line may amend its request's row. No queue of vLLM is that long."""

_Tokens: TypeAlias = Annotated[int, msgspec.Meta(ge=0, lt=1 << 40)]


class Hashes(NamedTuple):
    """Some hashes of a prompt: of blocks after its hit, and of blocks up to its end."""

    missed: tuple[str, ...] = ()
    ends: tuple[str, ...] = ()


@attrs.define
class LookupRow:
    """One lookup.

    Attributes:
        hit_end_tokens: None if the lookup failed, or if the request did not get its hit.
        why: The details of ``cause``, which is a value of ``MissCause``, or empty before 0.14.
        parts_at_token, repeated_tokens: See ``Parting``.
        has_windows: Whether vLLM can keep more checkpoints of this model.
        is_counted: Whether this is the lookup with which its request began.
    """

    request_id: str
    prompt_tokens: int
    local_tokens: int
    hit_end_tokens: int | None
    why: str
    cause: str = ""
    parts_at_token: int | None = None
    repeated_tokens: int = 0
    has_windows: bool = False
    is_counted: bool = True
    time_s: float = 0.0
    log: str = ""
    hashes: Hashes = attrs.Factory(Hashes)

    @property
    def is_hit(self) -> bool:
        return self.hit_end_tokens is not None and self.hit_end_tokens > self.local_tokens


class _Group(msgspec.Struct):
    group: int
    asked: int
    present: int


class _Missing(msgspec.Struct):
    group: int
    rank: int | None
    end_tokens: int
    hash: str
    quarantined: bool


class _Line(msgspec.Struct):
    request: str
    prompt_tokens: _Tokens
    local_tokens: _Tokens
    hit_end_tokens: _Tokens | None = None
    cause: str = ""
    failure: str | None = None
    groups: tuple[_Group, ...] = ()
    first_missing: _Missing | None = None
    left_on_disk_tokens: _Tokens = 0
    parts_at_token: _Tokens | None = None
    repeated_tokens: _Tokens = 0
    has_windows: bool = False
    is_resumed: bool = False
    amends: bool = False
    time_s: float = 0.0
    missed: tuple[str, ...] = ()
    ends: tuple[str, ...] = ()


def read_lookups(path: Path) -> Iterator[LookupRow]:
    """Yields the lookups from a log file and from the older file with the suffix ``.1``."""
    before = path.with_name(path.name + ".1")
    return _rows(line for part in [before] * before.exists() + [path] for line in _lines(part))


def _lines(path: Path) -> Iterator[_Line]:
    decoder = msgspec.json.Decoder(_Line)
    for number, text in read_lines(path, LOOKUPS):
        try:
            yield decoder.decode(text)
        except (msgspec.MsgspecError, RecursionError) as error:
            refuse_trace(path, text)
            raise ConfigError(
                f"{path} is not a log of lookups (line {number}); name two files *.manifest.json, "
                "or one *.lookups.jsonl, which engines write in report_dir"
            ) from error


def _rows(lines: Iterable[_Line]) -> Iterator[LookupRow]:
    """Yields a row for each lookup. The first line that amends a hit changes its row."""
    rows: deque[LookupRow] = deque()
    last_rows: dict[str, LookupRow] = {}
    for line in lines:
        row, last = _row(line), last_rows.get(line.request)
        if last and line.amends:
            if last.is_hit:
                last.hit_end_tokens, last.why, last.cause = row.hit_end_tokens, row.why, row.cause
            continue
        if line.is_resumed or (last and row.cause == MissCause.EARLIER_LOAD_FAILED):
            row.is_counted = False
        elif last and last.prompt_tokens == row.prompt_tokens:
            last.is_counted = False  # Its hit was outdated before the request began.
        last_rows[line.request] = row
        rows.append(row)
        if len(rows) > _OPEN_ROWS:
            if last_rows.get(rows[0].request_id) is rows[0]:
                del last_rows[rows[0].request_id]
            yield rows.popleft()
    yield from rows


def _row(line: _Line) -> LookupRow:
    return LookupRow(
        line.request,
        line.prompt_tokens,
        line.local_tokens,
        line.hit_end_tokens,
        _why(line),
        line.cause,
        line.parts_at_token,
        line.repeated_tokens,
        line.has_windows,
        time_s=line.time_s,
        hashes=Hashes(line.missed, line.ends),
    )


def _why(line: _Line) -> str:
    if line.failure is not None:
        # A line that has no details repeats its cause here.
        meaning = MEANINGS_BY_CAUSE.get(line.failure)
        return meaning.what if meaning else line.failure
    if left := line.left_on_disk_tokens:
        return f"the disk or the store has {left:,} more tokens, but recomputing them is faster"
    counts = ", ".join(
        f"{one.present} of {one.asked}" + f" in group {one.group}" * (len(line.groups) > 1)
        for one in line.groups
    )
    if (missing := line.first_missing) is None:
        return f"nothing is missing: {counts} blocks"
    rank = "a rank" if missing.rank is None else f"rank {missing.rank}"
    lacks = "failed to load recently" if missing.quarantined else f"{rank} lacks it"
    return (
        f"{counts} blocks; first missing: group {missing.group}, up to token "
        f"{missing.end_tokens}, {lacks} ({missing.hash[:16]})"
    )
