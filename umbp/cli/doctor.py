# SPDX-License-Identifier: Apache-2.0
"""``umbp doctor``: checks a machine and a configuration."""

import sys
from typing import Annotated, Literal

import attrs
import typer

from umbp.cli.numbers import prefill_speed
from umbp.utils.console import print_json, say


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
        typer.Option(metavar="N", help="The GPUs' prefill throughput, to judge a disk or a store."),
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
    from umbp.doctor.gpu import examine_gpus
    from umbp.doctor.host import Host
    from umbp.doctor.plan import read_plan
    from umbp.doctor.report import print_findings, to_json
    from umbp.doctor.table import examine
    from umbp.machine.finding import Level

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
        print_findings(findings, show_all=show_all)
    return 1 if any(finding.level is Level.FAIL for finding in findings) else 0
