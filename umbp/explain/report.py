# SPDX-License-Identifier: Apache-2.0
"""Prints how two manifests differ, and why lookups have found no more KV."""

import contextlib
import sys
from collections import Counter, deque
from collections.abc import Iterator, Sequence
from pathlib import Path
from typing import Final

import attrs

from umbp.errors import ConfigError
from umbp.explain.files import LOOKUPS, MANIFESTS
from umbp.explain.lookups import MEANINGS_BY_CAUSE, LookupRow
from umbp.explain.manifests import compare, read_manifest
from umbp.explain.replicas import read_replicas
from umbp.explain.summary import Summary
from umbp.utils.console import open_console, print_json, print_rows, say
from umbp.utils.shell import shell_word

_IF_EQUAL: Final = (
    "the engines can share KV, but only through one store or one server's pool; with a pool each, "
    "they need sticky routing"
)


def explain_manifests(first: Path, second: Path, *, show_all: bool, as_json: bool) -> int:

    ours, theirs = read_manifest(first), read_manifest(second)
    rows = compare(ours, theirs)
    different = [row for row in rows if not row.is_equal]
    shown = rows if show_all else different
    if as_json:
        print_json([attrs.asdict(row) for row in shown])
        return 1 if different else 0
    formats = next((row for row in different if row.path == "format"), None)
    if formats is not None and not show_all:
        say(
            f"the manifests have formats {formats.first} and {formats.second}: the engines share "
            f"no KV; {formats.advice}"
        )
        return 1
    if shown:
        names = [
            str(one.get("instance", path.name)) for one, path in ((ours, first), (theirs, second))
        ]
        cells = [
            ("" if row.is_equal else "≠", row.path, row.first or "(none)", row.second or "(none)")
            for row in shown
        ]
        print_rows(open_console(sys.stdout), ("", "field", *names), cells)
        say()
    for row in different:
        say(f"{row.path}: {row.what}", f"  -> {row.advice}")
    verdict = f"{len(different)} of {len(rows)} fields differ: the engines share no KV"
    say(verdict if different else f"all {len(rows)} fields are equal: {_IF_EQUAL}")
    return 1 if different else 0


def explain_lookups(paths: Sequence[Path], last: int, *, show_all: bool, as_json: bool) -> int:
    """Prints the ``last`` rows of all logs, and a summary of all. Returns 1 if none was a hit."""
    summary, rows = Summary(), deque[LookupRow](maxlen=min(last, sys.maxsize))
    counts, moved = Counter[str](), Counter[str]()
    for row, other in read_replicas(paths):
        summary.add(row)
        rows.append(row)
        counts[row.log] += row.is_counted
        moved[row.log] += row.is_counted and other is not None
    if as_json:
        shown = attrs.filters.exclude(attrs.fields(LookupRow).hashes)
        print_json([attrs.asdict(row, filter=shown) for row in rows])
    else:
        cells = [
            (
                row.request_id,
                str(row.prompt_tokens),
                str(row.local_tokens),
                "failed" if row.hit_end_tokens is None else str(row.hit_end_tokens),
                _why_not_further(row, show_all=show_all),
            )
            for row in rows
        ]
        columns = ("request", "prompt", "local", "hit to", "why not further")
        print_rows(open_console(sys.stdout), columns, cells)
        each = (
            f"{log}: {moved[log]:,} of its {counts[log]:,} prompts continue those of other replicas"
            for log in map(str, paths if len(paths) > 1 else ())
        )
        others = dict.fromkeys(line for path in paths for line in _other_engines(path))
        say("", *summary.lines(), *each, *others)
    return 0 if summary.has_hit else 1


def _other_engines(log: Path) -> Iterator[str]:
    """Names the newest manifest beside a log whose engine shares no KV with the log's."""
    own = log.with_name(log.name.removesuffix(LOOKUPS[1:]) + MANIFESTS[1:])
    with contextlib.suppress(ConfigError, OSError):
        ours = read_manifest(own)
        for path in sorted(log.parent.glob(MANIFESTS), key=lambda one: -one.stat().st_mtime_ns):
            rows = compare(ours, read_manifest(path)) if path != own else ()
            if fields := [row.path for row in rows if not row.is_equal]:
                yield (
                    f"another engine or an earlier start shares no KV with this one, because it "
                    f"differs in {fields[0]}{' and more' * (len(fields) > 1)}; see umbp explain "
                    f"{shell_word(own)} {shell_word(path)}"
                )
                return


def _why_not_further(row: LookupRow, *, show_all: bool) -> str:
    """Returns a row's cause. Only a failure, or a cause without a summary, needs its details."""
    if show_all or row.hit_end_tokens is None or row.cause not in MEANINGS_BY_CAUSE:
        return ": ".join(filter(None, (row.cause, row.why)))
    return row.cause + f", parts at {row.parts_at_token}" * (row.parts_at_token is not None)
