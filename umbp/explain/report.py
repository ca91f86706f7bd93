# SPDX-License-Identifier: Apache-2.0
"""Prints how two manifests differ, and why lookups have found no more KV."""

import sys
from collections import Counter
from pathlib import Path

import attrs

from umbp.explain.lookups import MEANINGS_BY_CAUSE, read_lookups
from umbp.explain.manifests import compare, read_manifest
from umbp.utils.console import open_console, print_json, print_rows, say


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
    say(verdict if different else f"all {len(rows)} fields are equal: the engines share KV")
    return 1 if different else 0


def explain_lookups(path: Path, last: int, *, as_json: bool) -> int:

    rows = read_lookups(path)
    hits = sum(row.is_hit for row in rows)
    if as_json:
        print_json([attrs.asdict(row) for row in rows[-last:]])
        return 0 if hits else 1
    cells = [
        (
            row.request_id,
            str(row.prompt_tokens),
            str(row.local_tokens),
            "failed" if row.hit_end_tokens is None else str(row.hit_end_tokens),
            ": ".join(filter(None, (row.cause, row.why))),
        )
        for row in rows[-last:]
    ]
    columns = ("request", "prompt", "local", "hit to", "why not further")
    print_rows(open_console(sys.stdout), columns, cells)
    say()
    for cause, count in Counter(row.cause for row in rows).most_common():
        if meaning := MEANINGS_BY_CAUSE.get(cause):
            say(f"{cause} ({count}): {meaning.what}", f"  -> {meaning.advice}")
    say(f"{hits} of the last {len(rows)} lookups found something to load")
    return 0 if hits else 1
