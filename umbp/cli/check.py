# SPDX-License-Identifier: Apache-2.0
"""``umbp check``: tests the restores of a running server."""

import sys
from typing import Annotated

import typer

from umbp.utils.console import print_json, progress_line, say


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
        int,
        typer.Option(
            min=1, metavar="SECONDS", help="Longest time in which no request gets a token."
        ),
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
        report.print_findings(findings)
    return findings.verdict.result.value
