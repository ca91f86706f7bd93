# SPDX-License-Identifier: Apache-2.0
"""``umbp explain``: says why engines do not share KV, or why lookups find nothing."""

from pathlib import Path
from typing import Annotated

import typer

from umbp.errors import ConfigError
from umbp.explain.files import LOOKUPS, MANIFESTS, TRACES, logs_in, newest, reports_in
from umbp.utils.console import say


def explain(
    files: Annotated[
        list[Path],
        typer.Argument(
            metavar="FILE",
            exists=True,
            help="Two *.manifest.json files, or *.lookups.jsonl logs, or the report_dir of each "
            "replica.",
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
    to change so that the two engines can share KV. With a log of lookups, shows which share of the
    tokens hit, where prompts part from earlier ones, and why each request got no more KV. With the
    logs of several replicas, also names the turns that went to another one. A log may have any
    size, and its lines 64 MiB. Exit status 0: the manifests are equal, or a lookup found KV;
    otherwise 1.
    """
    from umbp.explain.report import explain_lookups, explain_manifests

    is_folder = [path.is_dir() for path in files]
    has_logs = all(any(path.glob(LOOKUPS)) for path in files)
    if len(files) == 1 and not has_logs and len(found := sorted(files[0].glob(MANIFESTS))) > 1:
        files = found
    elif len(files) == 1 or (all(is_folder) and len(files) > 2) or any(map(_is_log, files)):
        return explain_lookups(_logs(files), last, show_all=show_all, as_json=as_json)
    if len(files) == 2:
        first, second = (newest(reports_in(path, MANIFESTS), "manifests") for path in files)
        status = explain_manifests(first, second, show_all=show_all, as_json=as_json)
        if has_logs and not as_json:
            say()
            explain_lookups(_logs(files), last, show_all=show_all, as_json=False)
        return status
    raise ConfigError("name two files *.manifest.json, or one *.lookups.jsonl")


def _is_log(path: Path) -> bool:
    return path.suffix == ".jsonl" and not path.match(TRACES)


def _logs(paths: list[Path]) -> list[Path]:
    return list(dict.fromkeys(one for path in paths for one in logs_in(path)))
