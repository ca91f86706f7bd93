# SPDX-License-Identifier: Apache-2.0
"""``umbp size``: finds out which pool size real traffic needs."""

import re
from collections.abc import Sequence
from pathlib import Path
from typing import Annotated, Any, Final

import attrs
import typer

from umbp.cli.numbers import number_flag, prefill_speed
from umbp.errors import ConfigError
from umbp.options import format_size
from umbp.utils.console import print_json
from umbp.utils.values import parse_count, parse_rate, parse_size

_REPLICAS_MAX: Final = 100_000


def _field(what: str) -> Any:
    return typer.Option(metavar="NAME", help=f"The log's own name for {what}.")


def size(
    log_files: Annotated[
        list[Path],
        typer.Argument(
            metavar="LOG...",
            help="Files or folders, which count as one log. - is standard input.",
        ),
    ],
    gpu_tokens: Annotated[
        str, typer.Option(metavar="N", help="GPU KV cache size, as vLLM logs it at start.")
    ],
    model: Annotated[
        Path | None,
        typer.Option(metavar="PATH", help="The model's folder or config.json, for its KV size."),
    ] = None,
    bytes_per_token: Annotated[
        str | None,
        typer.Option(metavar="SIZE", help="What a token takes in the pool, if no --model."),
    ] = None,
    tensor_parallel_size: Annotated[
        int | None, typer.Option(min=1, metavar="N", help="As for vLLM; used with --model.")
    ] = None,
    pool: Annotated[
        str, typer.Option(metavar="SIZES", help="Sizes to compare, such as 8GiB,32GiB.")
    ] = "",
    prefill_tokens_per_second: Annotated[
        str | None, typer.Option(metavar="N", help="Also show the prefill time saved.")
    ] = None,
    as_json: Annotated[bool, typer.Option("--json", help="Print JSON.")] = False,
    kv_cache_dtype: Annotated[
        str, typer.Option(metavar="TYPE", help="As for vLLM; used with --model.")
    ] = "",
    config: Annotated[
        str, typer.Option(metavar="JSON|FILE", help="The engine's options, with its backend.")
    ] = "{}",
    block_tokens: Annotated[
        int | None,
        typer.Option(min=1, metavar="N", help="Tokens in a block, and for each hash in the log."),
    ] = None,
    time_field: Annotated[str, _field("timestamp")] = "",
    input_field: Annotated[str, _field("input_length, such as usage.prompt")] = "",
    output_field: Annotated[str, _field("output_length")] = "",
    session_field: Annotated[str, _field("session_id")] = "",
    hashes_field: Annotated[str, _field("hash_ids")] = "",
    messages_field: Annotated[str, _field("messages")] = "",
    time_format: Annotated[
        str,
        typer.Option(metavar="FORMAT", help="Such as '%d/%m/%Y %H:%M', or a unit: s, ms, us, ns."),
    ] = "",
    exact: Annotated[
        bool, typer.Option("--exact", help="Replay even a large log once for each size. Slow.")
    ] = False,
    bytes_per_state: Annotated[
        str | None,
        typer.Option(metavar="SIZE", help="What a recurrent state takes, with --bytes-per-token."),
    ] = None,
    trust_remote_code: Annotated[
        bool, typer.Option("--trust-remote-code", help="Let vLLM run code from the model's folder.")
    ] = False,
    pipeline_parallel_size: Annotated[
        int | None, typer.Option(min=1, metavar="N", help="As for vLLM; used with --model.")
    ] = None,
    nnodes: Annotated[
        int | None, typer.Option(min=1, metavar="N", help="As for vLLM; used with --model.")
    ] = None,
    prefix_match_unit: Annotated[
        int | None, typer.Option(min=1, metavar="N", help="As for vLLM; for recurrent state.")
    ] = None,
    cached_field: Annotated[
        str,
        typer.Option(metavar="NAMES", help="Fields with prompt tokens that the input leaves out."),
    ] = "",
    new_tokens_only: Annotated[
        bool, typer.Option("--new-tokens-only", help="A turn leaves out the turns before it.")
    ] = False,
    only_model: Annotated[
        str, typer.Option(metavar="NAMES", help="Count only the log's requests for these models.")
    ] = "",
    disk: Annotated[
        str,
        typer.Option(metavar="SIZES", help="Disks to compare, auto, or none. Default: --config."),
    ] = "",
    replicas: Annotated[
        int | None,
        typer.Option(
            min=1,
            max=_REPLICAS_MAX,
            metavar="N",
            help="Engines that share the log's requests. Default: as --config and the log say.",
        ),
    ] = None,
    replica_field: Annotated[str, _field("the replica that served a request, such as pod")] = "",
    disk_read_bytes_per_second: Annotated[
        str | None,
        typer.Option(
            metavar="SIZE", help="How fast an engine reads its disk or store. umbp doctor shows it."
        ),
    ] = None,
) -> int:
    """Find out how large a pool your traffic needs.

    Replays a log of requests with several pool sizes. For each size, shows how many prompt tokens
    are still on the GPU, how many umbp restores, and how many vLLM prefills. Also sizes a disk,
    and compares sticky routing, random routing, a shared pool and a store for several replicas.

    A log is vLLM's own (VLLM_LOGGING_LEVEL=DEBUG and --enable-log-requests), or has a request in
    each line or row: JSON, key=value pairs, a table with a header, or Parquet (pip install duckdb).
    It may be compressed with gzip, bzip2, xz, zstd or zip, or be a container's log file. A request
    needs the length of its prompt, and messages, hashes or a session id:

    \b
      timestamp      a date or a number; also time, created, start_time
      input_length   the whole prompt; also prompt_tokens, input_tokens
      output_length  also completion_tokens, output_tokens
      messages       as in a chat request, beside its tools and system
      hash_ids       a hash for each block of the prompt; also block_hashes
      session_id     also conversation_id, chat_id
      replica        also pod, upstream_addr, dp_rank
      cached_tokens  the engine's own hits, which umbp compares with its replay

    A flag names any other field, with dots for nested ones: --session-field metadata.user.
    --session-field and --hashes-field replace the messages. OpenTelemetry's gen_ai.*, LiteLLM,
    Langfuse, Datadog, MLflow, Mooncake's traces, Claude Code's sessions, AIPerf's
    profile_export.jsonl and inference-perf's per_request_lifecycle_metrics.json need no flag.
    These logs need one, and it applies to all lines:

    \b
      several models                --only-model qwen3-8b,my-adapter
      Codex's sessions              --session-field payload.id
      Claude Code's telemetry       --cached-field cache_read_tokens,cache_creation_tokens
      AIPerf's input files          --new-tokens-only
      dates such as 01/02/2026      --time-format '%d/%m/%Y %H:%M'
      times in ms, with a disk      --time-format ms
      a file for each engine        --replicas N
    """
    from umbp.doctor.config_file import read_config_file
    from umbp.doctor.plan import read_plan
    from umbp.sizing import read_log
    from umbp.sizing.disk_speed import READ_FLAG
    from umbp.sizing.run import AUTO_DISK, SizeFlags, run_size

    file = read_config_file(config)
    if prefix_match_unit:
        file = attrs.evolve(file, flags={**file.flags, "prefix-match-unit": prefix_match_unit})
    plan = read_plan(
        file,
        ranks=tensor_parallel_size,
        pp_size=pipeline_parallel_size,
        nodes=nnodes,
        model=str(model or ""),
        kv_cache_dtype=kv_cache_dtype,
        trust_remote_code=trust_remote_code,
    )
    if plan.problem:
        raise ConfigError(plan.problem)
    room = int(number_flag("--gpu-tokens", gpu_tokens, _parse_tokens, least=0))
    plan = attrs.evolve(plan, prefill_tokens_per_s=prefill_speed(prefill_tokens_per_second))
    read_rate = None
    if disk_read_bytes_per_second is not None:
        read_rate = int(number_flag(READ_FLAG, disk_read_bytes_per_second, parse_rate))
    sizes = _parse_sizes("--pool", pool)
    disks = [] if disk in (AUTO_DISK, "none") else list(filter(None, _parse_sizes("--disk", disk)))
    token_bytes, state_bytes = _parse_kv_sizes(bytes_per_token, bytes_per_state)
    warnings = _without_unit("--pool", pool, sizes, "GiB")
    warnings += _without_unit("--disk", disk, disks, "GiB")
    warnings += _without_unit(READ_FLAG, disk_read_bytes_per_second, [read_rate or 0], "MiB")
    warnings += _without_unit("--bytes-per-token", bytes_per_token, [token_bytes or 0], "KiB")
    warnings += _without_unit("--bytes-per-state", bytes_per_state, [state_bytes], "KiB")
    fields = {
        "time": time_field,
        "input": input_field,
        "output": output_field,
        "session": session_field,
        "hashes": hashes_field,
        "messages": messages_field,
        "cached": cached_field,
        "replica": replica_field,
    }
    flags = SizeFlags(
        log_files=log_files,
        gpu_tokens=room,
        token_bytes=token_bytes,
        state_bytes=state_bytes,
        pools=sizes,
        disk=disk,
        disks=disks,
        read_rate=read_rate,
        replicas=replicas,
        exact=exact,
        warnings=warnings,
    )
    report = run_size(
        plan,
        flags,
        lambda progress: read_log(
            log_files,
            block_tokens,
            fields={field: name for field, name in fields.items() if name},
            time_format=time_format,
            new_tokens_only=new_tokens_only,
            only_model=only_model,
            progress=progress,
        ),
    )
    if as_json:
        print_json(report.as_json())
    else:
        report.print()
    return 0


def _parse_kv_sizes(token: str | None, state: str | None) -> tuple[int | None, int]:
    if token is None:
        if state is not None:
            raise ConfigError(f"--bytes-per-state is {state}, so give --bytes-per-token, too")
        return None, 0
    state_bytes = int(number_flag("--bytes-per-state", state or 0, parse_size, least=0))
    least = 0 if state_bytes else 1
    return int(number_flag("--bytes-per-token", token, parse_size, least=least)), state_bytes


def _parse_tokens(text: str) -> int:
    return parse_count(text.strip().removesuffix("tokens"))


def _parse_sizes(flag: str, text: str) -> Sequence[int]:
    # In 1,000,000 and in 1,024GiB, the commas separate no sizes.
    is_one = re.fullmatch(r"\d{1,3}(,\d{3})+|\d,\d{3} ?[a-zA-Z]+", text.strip())
    parts = [text] if is_one else [part for part in text.split(",") if part.strip()]
    try:
        return sorted(set(map(parse_size, parts)))
    except ValueError as error:
        raise ConfigError(f"{flag} {text}: {error}") from error


def _without_unit(flag: str, text: str | None, sizes: Sequence[int], unit: str) -> list[str]:
    """Warns of a plain number that is less than one ``unit``, because that is hardly meant."""
    plain = [part for part in (text or "").removesuffix("/s").split(",") if part[-1:].isdigit()]
    size = min({*sizes} & {*_parse_sizes(flag, ",".join(plain))} - {0}, default=0)
    if not 0 < size < parse_size(f"1{unit}"):
        return []
    return [
        f"{flag} {text}: a number without a unit counts bytes, so umbp read {format_size(size)}; "
        f"write each size with its unit, such as {plain[0].strip()}{unit}"
    ]
