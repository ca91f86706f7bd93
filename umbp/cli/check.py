# SPDX-License-Identifier: Apache-2.0
"""``umbp check``: tests the restores of a running server."""

import sys
from typing import TYPE_CHECKING, Annotated

import typer

from umbp.cli.console import open_console, print_json, print_rows, progress_line, say

if TYPE_CHECKING:
    from umbp.check.run import Findings


def check(
    url: Annotated[
        str, typer.Argument(metavar="URL", help="Of vllm serve, such as http://localhost:8000.")
    ],
    api_key: Annotated[
        str,
        typer.Option(
            metavar="KEY",
            envvar="VLLM_API_KEY",
            show_default=False,
            help="The server's API key. Other users of this host can see a flag, but no variable.",
        ),
    ] = "",
    conversations: Annotated[
        int,
        typer.Option(
            min=8, max=512, metavar="N", help="Conversations at once. Fewer weaken the verdict."
        ),
    ] = 64,
    max_length: Annotated[
        int | None,
        typer.Option(min=1, metavar="N", help="Longest needle, in tokens. Default: the model's."),
    ] = None,
    timeout: Annotated[
        int, typer.Option(min=1, metavar="SECONDS", help="Longest wait for a token.")
    ] = 600,
    yes: Annotated[
        bool, typer.Option("--yes", "-y", help="Go on even if the server has other traffic.")
    ] = False,
    as_json: Annotated[bool, typer.Option("--json", help="Print JSON.")] = False,
) -> int:
    """Test whether a running vLLM answers right from restored KV.

    This needs nothing of umbp in the server. It loads the server for minutes, and pushes other KV
    out of its caches. Exit status 0: right; 1: wrong; 3: undecided; 2: the server cannot be used.
    """
    from umbp.check import report
    from umbp.check.run import Operator, Settings, run_check

    def agrees() -> bool:
        question = "This is a router, or it has other traffic that the check will slow down. Go on?"
        return yes or (sys.stdin.isatty() and typer.confirm(question, err=True))

    settings = Settings(
        url=url,
        api_key=api_key,
        conversations=conversations,
        max_length=max_length,
        timeout_s=timeout,
    )
    with progress_line(sys.stderr) as show:
        operator = Operator(lambda line: say(line, file=sys.stderr), show, agrees)
        findings = run_check(settings, operator)
    if as_json:
        print_json(report.as_json(findings))
    else:
        _print(findings)
    return findings.verdict.result.value


def _print(findings: "Findings") -> None:
    from umbp.check import report

    for outcome in findings.outcomes:
        if len(findings.outcomes) > 1:
            say("", f"engine {outcome.engine}: {outcome.verdict.result.name.lower()}")
        if outcome.conversations is not None:
            say()
            rows = report.table(outcome)
            console = open_console(sys.stdout)
            console.width = max(console.width, 120)  # A narrow table would cut numbers short.
            print_rows(console, report.COLUMNS, rows, numbers=True)
            say("", *report.notes(outcome))
    verdict = findings.verdict
    say("", f"{verdict.result.name.lower()}: {verdict.cause}")
    if verdict.step:
        say(f"next: {verdict.step}")
