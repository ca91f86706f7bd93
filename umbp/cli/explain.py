# SPDX-License-Identifier: Apache-2.0
"""``umbp explain``: says why engines do not share KV, or why lookups find nothing."""

from pathlib import Path
from typing import Annotated

import typer

from umbp.errors import ConfigError
from umbp.explain.files import LOOKUPS, MANIFESTS, TRACES, newest, reports_in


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
        bool, typer.Option("--all", help="Also show equal fields, or each first missing block.")
    ] = False,
    as_json: Annotated[bool, typer.Option("--json", help="Print JSON.")] = False,
) -> int:
    """Say why prompts get no cache hits.

    Reads files that engines wrote to report_dir. With two manifests, shows how they differ and what
    to change so that the two engines share KV. With a log of lookups, shows which share of the
    tokens hit, where prompts part from earlier ones, and why each request got no more KV. A log may
    have any size, and its lines 64 MiB. Exit status 0: the manifests are equal, or a lookup found
    KV; otherwise 1.
    """
    from umbp.explain.report import explain_lookups, explain_manifests

    files = _files(files)
    if len(files) == 1 or all(path.suffix == ".jsonl" and not path.match(TRACES) for path in files):
        return explain_lookups(newest(files, "logs"), last, show_all=show_all, as_json=as_json)
    match files:
        case [first, second]:
            return explain_manifests(first, second, show_all=show_all, as_json=as_json)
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
