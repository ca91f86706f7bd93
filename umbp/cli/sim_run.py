# SPDX-License-Identifier: Apache-2.0
"""Runs ``umbp sim``.

Standard output depends only on the arguments, so two runs can be compared. Progress and speed go to
standard error.
"""

import os
import re
import sys
import time
import traceback
from pathlib import Path
from typing import Final

from rich.progress import Progress

from umbp.cli.arguments import write_json
from umbp.cli.console import open_console, output_to_file, say
from umbp.cli.sim_report import print_run
from umbp.errors import ConfigError
from umbp.sim import quiet
from umbp.sim.memory import OracleError
from umbp.sim.workload.plan import SimPlan
from umbp.sim.workload.run import SimFailed, SimRun
from umbp.sim.workload.summary import as_json

_SHOW_EVERY_ROUNDS: Final = 20


def run_sim(plan: SimPlan, request: str | None, json_file: Path | None) -> int:
    """Runs a simulation and prints its result. Returns 1 if a check failed."""
    quiet()
    with output_to_file(Path(os.devnull)):
        run = SimRun(plan)
    failure = _finish(run)
    request_id = _chosen_request(run, request, failure)
    print_run(open_console(sys.stdout), run, request_id)
    if json_file is not None:
        write_json(json_file, as_json(run, request_id, failure))
    if failure is not None:
        say(f"umbp sim: {failure}", file=sys.stderr)
    return int(failure is not None)


def _finish(run: SimRun) -> str | None:
    """Runs to the end. Returns the failure as one line, or None."""
    begun = time.monotonic()
    try:
        _advance_to_end(run)
    except SimFailed as error:
        if not isinstance(error.__cause__, OracleError):
            traceback.print_exception(error.__cause__)
        return " ".join(str(error).split())
    elapsed_s = time.monotonic() - begun
    steps = sum(engine.steps for engine in run.engines)
    requests = sum(len(engine.accounts) for engine in run.engines)
    say(
        f"umbp sim: {elapsed_s:.1f} s on this machine, {steps / elapsed_s:.0f} engine steps/s,"
        f" {requests / elapsed_s:.0f} requests/s",
        file=sys.stderr,
    )
    return None


def _advance_to_end(run: SimRun) -> None:
    console = open_console(sys.stderr)
    if not console.is_terminal:
        run.finish()
        return
    with Progress(
        console=console, transient=True, redirect_stdout=False, redirect_stderr=False
    ) as bars:
        bar = bars.add_task("conversations", total=run.plan.traffic.conversations)
        while run.advance():
            if run.rounds % _SHOW_EVERY_ROUNDS == 0:
                title = f"conversations, {run.clock.now():.1f} virtual s"
                bars.update(bar, completed=run.talks_over, description=title)


def _chosen_request(run: SimRun, wanted: str | None, failure: str | None) -> str | None:
    """Returns the request to show: the wanted one, else that of the failure, else an eventful one.

    Raises:
        ConfigError: There was no request of the wanted id.
    """
    if wanted is None:
        named = re.findall(r"request-\d+", failure or "")
        known = [request_id for request_id in named if request_id in run.journal.entries]
        return known[0] if known else run.journal.most_eventful()
    if wanted not in run.journal.entries:
        ids = list(run.journal.entries)
        advice = f"write one from {ids[0]} to {ids[-1]}" if ids else "nobody asked anything"
        raise ConfigError(f"--request {wanted}: there was no such request; {advice}")
    return wanted
