# SPDX-License-Identifier: Apache-2.0
"""``umbp status``: says whether umbp helps running servers."""

import json
import sys
import time
from typing import Annotated, Final

import typer

from umbp.errors import ConfigError
from umbp.utils.console import print_json, say

WATCH_S: Final = 2.0
_CLEAR_SCREEN: Final = "\x1b[H\x1b[2J"


def status(
    urls: Annotated[
        list[str],
        typer.Argument(metavar="URL", help="Of vllm serve, such as http://localhost:8000."),
    ],
    api_key: Annotated[
        str,
        typer.Option(
            metavar="KEY",
            envvar="VLLM_API_KEY",
            show_default=False,
            help="Sent to every URL. vLLM itself needs none for its metrics, but a gateway may.",
        ),
    ] = "",
    timeout: Annotated[
        int, typer.Option(min=1, max=3600, metavar="SECONDS", help="Longest wait for a server.")
    ] = 5,
    watch: Annotated[
        bool, typer.Option("--watch", help=f"Ask again every {WATCH_S:.0f} s, until Ctrl-C.")
    ] = False,
    as_json: Annotated[
        bool, typer.Option("--json", help="Print JSON; with --watch, a line for each time.")
    ] = False,
) -> int:
    """Show whether umbp helps running servers, whether the pool is large enough, and any fault.

    This reads only /metrics, of at most 32 MiB. It sums all engines, and marks those that stand
    out. Under Ray, give each node's port for metrics. The time saved is what the restored tokens
    would have taken at the engine's highest prefill speed. Exit status 0: no fault in the last 5
    minutes; 1: a fault, or a server that tells nothing; 2: no server tells anything.
    """
    import attrs

    from umbp.check.reaching import clean_key, root_url
    from umbp.status.findings import sum_up
    from umbp.status.pages import fetch_pages
    from umbp.status.screen import screen, unread

    servers, key = list(dict.fromkeys(map(root_url, urls))), clean_key(api_key)
    while watch:
        findings = sum_up(fetch_pages(servers, key, timeout))
        if as_json:
            print(json.dumps(attrs.asdict(findings)), flush=True)  # noqa: T201 - JSON escapes all
        else:
            sys.stdout.write(_CLEAR_SCREEN * sys.stdout.isatty())
            say(time.strftime("%X"), *screen(findings), "")
        time.sleep(WATCH_S)
    findings = sum_up(fetch_pages(servers, key, timeout))
    if as_json:
        print_json(attrs.asdict(findings))
    elif findings.engines:
        say(*screen(findings))
    if not findings.engines:
        raise ConfigError(". ".join(unread(findings.unread)))
    return int(bool(findings.faults or findings.unread))
