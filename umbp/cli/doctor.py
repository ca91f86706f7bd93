# SPDX-License-Identifier: Apache-2.0
"""``umbp doctor``: checks a machine and a configuration."""

import os
import shutil
import sys
import textwrap
from collections import Counter
from collections.abc import Iterator, Sequence
from typing import TYPE_CHECKING, Annotated, Any, Final, Literal

import attrs
import typer

from umbp.cli.console import print_json, say
from umbp.cli.numbers import prefill_speed
from umbp.utils.text import as_text

if TYPE_CHECKING:
    from umbp.doctor.finding import Finding

_COLOURS: Final = {"ok": "green", "warn": "yellow", "fail": "red"}


def doctor(
    config: Annotated[
        str,
        typer.Option(
            metavar="JSON|FILE",
            help="vLLM's --kv-transfer-config, its kv_connector_extra_config alone, or the YAML "
            "file of vllm serve --config.",
        ),
    ] = "{}",
    model: Annotated[
        str,
        typer.Option(
            metavar="PATH",
            help="A model's folder or config.json. Says if umbp supports it, and what fits.",
        ),
    ] = "",
    tensor_parallel_size: Annotated[
        int | None, typer.Option(min=1, metavar="N", help="As for vLLM.")
    ] = None,
    prefix_caching_hash_algo: Annotated[
        Literal["sha256", "sha256_cbor", "xxhash", "xxhash_cbor"] | None,
        typer.Option(help="As for vLLM."),
    ] = None,
    show_all: Annotated[bool, typer.Option("--all", help="Show checks that do not apply.")] = False,
    as_json: Annotated[bool, typer.Option("--json", help="Print JSON.")] = False,
    gpu: Annotated[
        bool,
        typer.Option(
            "--gpu",
            help="Also store and load random blocks on each rank's GPU, compare the bytes, and"
            " print the rates.",
        ),
    ] = False,
    kv_cache_dtype: Annotated[str, typer.Option(metavar="TYPE", help="As for vLLM.")] = "",
    trust_remote_code: Annotated[
        bool, typer.Option("--trust-remote-code", help="Let vLLM run code from the model's folder.")
    ] = False,
    pipeline_parallel_size: Annotated[
        int | None, typer.Option(min=1, metavar="N", help="As for vLLM.")
    ] = None,
    nnodes: Annotated[int | None, typer.Option(min=1, metavar="N", help="As for vLLM.")] = None,
    prefill_tokens_per_second: Annotated[
        str | None,
        typer.Option(metavar="N", help="The GPUs' prefill throughput, to judge a disk."),
    ] = None,
    data_parallel_size: Annotated[
        int | None, typer.Option(min=1, metavar="N", help="As for vLLM.")
    ] = None,
) -> int:
    """Check this machine and a configuration before an engine starts.

    Run this command where the engine will run: as the same user, in the same container, with the
    same environment variables. Exit status 0: no check failed; 1: at least one check failed.
    """
    from umbp.doctor.config_file import read_config_file
    from umbp.doctor.finding import Level
    from umbp.doctor.gpu import examine_gpus
    from umbp.doctor.host import Host
    from umbp.doctor.plan import read_plan
    from umbp.doctor.table import examine

    plan = read_plan(
        read_config_file(config),
        ranks=tensor_parallel_size,
        pp_size=pipeline_parallel_size,
        nodes=nnodes,
        dp_size=data_parallel_size,
        hash_algorithm=prefix_caching_hash_algo,
        model=model,
        kv_cache_dtype=kv_cache_dtype,
        trust_remote_code=trust_remote_code,
    )
    plan = attrs.evolve(plan, prefill_tokens_per_s=prefill_speed(prefill_tokens_per_second))
    host = Host()
    findings = examine(host, plan)
    if gpu:
        findings += examine_gpus(host, plan, lambda text: say(text, file=sys.stderr))
    if as_json:
        print_json(to_json(findings))
    else:
        shown = [one for one in findings if show_all or one.level is not Level.SKIP]
        sys.stdout.writelines(f"{line}\n" for line in _lines(shown))  # With colors.
        counts = Counter(finding.level for finding in findings)
        hidden = " (not run; --all says why)" * (shown != findings)
        say(", ".join(f"{counts[level]} {level.value}" for level in Level) + hidden)
    return 1 if any(finding.level is Level.FAIL for finding in findings) else 0


def to_json(findings: Sequence["Finding"]) -> dict[str, Any]:
    return {
        "ok": all(finding.level.value != "fail" for finding in findings),
        "findings": [attrs.asdict(one) | {"level": one.level.value} for one in findings],
    }


def _lines(findings: Sequence["Finding"]) -> Iterator[str]:
    """Yields each finding and its advice as text. On a terminal, wraps and colors the text."""
    is_terminal = sys.stdout.isatty()
    columns = shutil.get_terminal_size().columns if is_terminal else sys.maxsize
    width = max((len(finding.subject) for finding in findings), default=0)
    indent = " " * (width + 8)
    for finding in findings:
        level = finding.level.value
        head = f"{level:<4}  {finding.subject:<{width}}  "
        text = _fill(finding.what, columns, head, indent)
        if is_terminal and "NO_COLOR" not in os.environ:
            text = typer.style(level, fg=_COLOURS.get(level)) + text.removeprefix(level)
        yield text
        if finding.advice:
            yield _fill(finding.advice, columns, f"{indent}-> ", f"{indent}   ")


def _fill(text: str, columns: int, first: str, rest: str) -> str:
    lines = textwrap.wrap(text, columns, initial_indent=first, subsequent_indent=rest)
    return "\n".join(map(as_text, lines))
