# SPDX-License-Identifier: Apache-2.0
"""``umbp trace``: replays an engine's trace, and shows what happened to its requests."""

from pathlib import Path
from typing import Annotated

import typer


def trace(
    file: Annotated[
        Path,
        typer.Argument(
            metavar="FILE", exists=True, help="A file *.trace.jsonl, or an engine's report_dir."
        ),
    ],
    perfetto: Annotated[
        Path | None, typer.Option(metavar="OUT", help="Write JSON for ui.perfetto.dev.")
    ] = None,
    request: Annotated[
        str | None,
        typer.Option(metavar="ID", help="Tell what happened to the request whose id begins so."),
    ] = None,
    replay: Annotated[
        bool, typer.Option("--replay", help="Show every difference, not only the first.")
    ] = False,
) -> int:
    """Replay a trace, and show what happened to requests.

    Engines with option trace_bytes write traces. The replay gives the events to umbp's state
    machine, and compares its commands with those in the trace. Exit status 1: some commands differ.
    A trace of an earlier format is only shown.
    """
    from umbp.explain.traces import show_trace

    return show_trace(file, perfetto, request, shows_all=replay)
