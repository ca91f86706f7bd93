# SPDX-License-Identifier: Apache-2.0
"""Prints the tables of ``umbp sim``."""

from collections.abc import Sequence
from typing import TYPE_CHECKING

from umbp.cli.console import print_rows
from umbp.options import format_size
from umbp.sim.workload.journal import JournalEntry
from umbp.sim.workload.run import SimRun
from umbp.sim.workload.summary import Tally, tallies, total

if TYPE_CHECKING:
    from rich.console import Console


def print_run(console: "Console", run: SimRun, request_id: str | None) -> None:
    """Prints the totals of each engine, and the timeline of one request."""
    plan = run.plan
    console.print(
        f"seed {plan.seed}: {run.talks_over} of {plan.traffic.conversations} conversations over,"
        f" {run.rounds} steps, {run.clock.now():.2f} virtual seconds",
    )
    for index, at_s in run.ended.items():
        console.print(f"engine {index} ended at {at_s:.2f} s: a pool stalled")
    for fault in plan.faults:
        console.print(f"fault: {fault.text}")
    of_engines = tallies(run)
    named = [
        *((str(index), one) for index, one in enumerate(of_engines)),
        ("all", total(of_engines)),
    ]
    console.print()
    print_rows(console, _TOKEN_COLUMNS, [_token_row(*one) for one in named], numbers=True)
    console.print()
    print_rows(console, _TRANSFER_COLUMNS, [_transfer_row(*one) for one in named], numbers=True)
    if request_id is not None:
        console.print()
        console.print(_title(run, request_id))
        entries = run.journal.entries[request_id]
        print_rows(console, _LINE_COLUMNS, [_line(entry) for entry in entries])


_TOKEN_COLUMNS = (
    "engine",
    "requests",
    "finished",
    "prompt\ntokens",
    "local\nhit",
    "restored",
    "prefill",
    "recomputed",
    "hit\nrate",
    "TTFT",
)
_TRANSFER_COLUMNS = (
    "engine",
    "steps",
    "preempted",
    "lookups",
    "expired",
    "loads",
    "failed",
    "stores",
    "failed",
    "loaded",
    "stored",
)
_LINE_COLUMNS = ("time s", "by", "event", "tokens", "state", "what umbp does, and more")


def _token_row(name: str, tally: Tally) -> Sequence[str]:
    return (
        name,
        str(tally.requests),
        str(tally.answered),
        str(tally.prompt_tokens),
        str(tally.local_tokens),
        str(tally.restored_tokens),
        str(tally.computed_tokens),
        str(tally.recomputed_tokens),
        f"{tally.hit_percent:.1f} %",
        f"{tally.first_token_ms:.0f} ms",
    )


def _transfer_row(name: str, tally: Tally) -> Sequence[str]:
    return (
        name,
        str(tally.steps),
        str(tally.preemptions),
        str(tally.lookups),
        str(tally.lookups_expired),
        str(tally.loads_settled),
        str(tally.loads_failed),
        str(tally.stores_settled),
        str(tally.stores_failed),
        format_size(tally.loaded_bytes),
        format_size(tally.stored_bytes),
    )


def _title(run: SimRun, request_id: str) -> str:
    for index, engine in enumerate(run.engines):
        account = engine.accounts.get(request_id)
        if account is not None:
            return (
                f"{request_id} on engine {index}: {account.request.prompt_tokens} tokens,"
                f" {account.local_tokens} local, {account.restored_tokens} restored,"
                f" {account.computed_tokens} prefilled"
            )
    return request_id


def _line(entry: JournalEntry) -> Sequence[str]:
    tokens = "" if entry.tokens is None else f"{entry.tokens[0]}..{entry.tokens[1]}"
    return (f"{entry.time_s:.3f}", entry.origin, entry.event, tokens, entry.state, entry.detail)
