# SPDX-License-Identifier: Apache-2.0
"""``umbp explain``: says why engines do not share KV, or why lookups find nothing."""

import sys
from collections import Counter
from pathlib import Path
from typing import Annotated, Final

import attrs
import typer

from umbp.cli.console import open_console, print_json, print_rows, say
from umbp.cli.reports import LOOKUPS, MANIFESTS, newest, reports_in
from umbp.errors import ConfigError
from umbp.utils.shell import shell_word

_TRACE: Final = '{"umbp_trace"'


def explain(
    files: Annotated[
        list[Path],
        typer.Argument(
            metavar="FILE",
            exists=True,
            help="Two *.manifest.json files, or *.lookups.jsonl logs, or an engine's report_dir "
            "in place of a file. umbp reads the newest log.",
        ),
    ],
    last: Annotated[int, typer.Option(min=1, metavar="N", help="How many lookups to show.")] = 20,
    show_all: Annotated[
        bool, typer.Option("--all", help="Also show the fields that are equal.")
    ] = False,
    as_json: Annotated[bool, typer.Option("--json", help="Print JSON.")] = False,
) -> int:
    """Say why prompts get no cache hits.

    Reads files that engines wrote to report_dir. With two manifests, shows how they differ and what
    to change so that the two engines share KV. With a log of lookups, shows why each request got no
    more KV. Exit status 0: the manifests are equal, or a lookup found KV; otherwise 1.
    """
    files = _files(files)
    for path in files:
        if path.read_bytes().startswith(_TRACE.encode()):
            raise ConfigError(f"{path} is a trace; show it with `umbp trace {shell_word(path)}`")
    if all(path.name.endswith(".jsonl") for path in files):
        return _explain_lookups(newest(files, "logs"), last, as_json=as_json)
    match files:
        case [first, second]:
            return _explain_manifests(first, second, show_all=show_all, as_json=as_json)
    raise ConfigError("name two files *.manifest.json, or one *.lookups.jsonl")


def _files(paths: list[Path]) -> list[Path]:
    """Replaces each directory with the reports in it that the user means."""
    if len(paths) == 1 and paths[0].is_dir():
        manifests = sorted(paths[0].glob(MANIFESTS))
        if len(manifests) > 1 and not any(paths[0].glob(LOOKUPS)):
            return manifests
    if len(paths) == 1 or any(path.name.endswith(".jsonl") for path in paths):
        return [one for path in paths for one in reports_in(path, LOOKUPS)]
    return [newest(reports_in(path, MANIFESTS), "manifests") for path in paths]


def _explain_manifests(first: Path, second: Path, *, show_all: bool, as_json: bool) -> int:
    from umbp.explain.manifests import compare, read_manifest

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


def _explain_lookups(path: Path, last: int, *, as_json: bool) -> int:
    from umbp.explain.lookups import MEANINGS_BY_CAUSE, read_lookups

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
