# SPDX-License-Identifier: Apache-2.0
"""``umbp size``: finds out which pool size real traffic needs."""

import contextlib
import functools
import json
import re
import sys
import traceback
from bisect import bisect_left
from collections.abc import Callable, Iterator, Sequence
from pathlib import Path
from typing import TYPE_CHECKING, Annotated, Any, Final

import attrs
import typer

from umbp.cli.console import open_console, print_rows, progress_line
from umbp.errors import ConfigError
from umbp.options import format_size
from umbp.values import parse_count, parse_number, parse_size

if TYPE_CHECKING:
    from umbp.connector.pool_sizes import PoolSizes
    from umbp.doctor.plan import EnginePlan
    from umbp.sizing.curve import HitCurve
    from umbp.sizing.log import Log, Progress

_ENOUGH: Final = 0.95
"""A pool is large enough if it restores this share of what an unlimited pool would restore."""
_WORTH_A_FLAG: Final = 0.05
"""``--prefix-match-unit`` is advised if it saves this share of the computed tokens."""
_ROWS: Final = 8
_BAR_COLUMNS: Final = 25


def _field(what: str) -> Any:
    return typer.Option(metavar="NAME", help=f"The log's own name for {what}.")


def size(
    log_file: Annotated[
        Path,
        typer.Argument(
            metavar="LOG",
            help="JSON Lines, CSV or vLLM's log, also compressed. - is standard input.",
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
        str, typer.Option(metavar="JSON|FILE", help="The engine's options, as for umbp doctor.")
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
    time_format: Annotated[
        str, typer.Option(metavar="FORMAT", help="For unusual times, such as '%d/%m/%Y %H:%M'.")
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
) -> int:
    """Find out how large a pool your traffic needs.

    Replays a log of requests with several pool sizes. For each size, shows how many prompt tokens
    are still on the GPU, how many umbp restores, and how many vLLM computes.
    """
    from umbp import sizing
    from umbp.doctor.config_file import read_config_file
    from umbp.doctor.plan import read_plan
    from umbp.sizing.states import block_bytes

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
    room = int(_flag("--gpu-tokens", gpu_tokens, _parse_tokens, least=0))
    speed = None
    if prefill_tokens_per_second is not None:
        speed = _flag("--prefill-tokens-per-second", prefill_tokens_per_second, _parse_speed)
    sizes = _parse_sizes(pool)
    kv, warnings = _kv_sizes(plan, bytes_per_token, bytes_per_state)
    if exact and kv.state_bytes:
        warnings.append("--exact has no effect for a model with recurrent state")
    fields = {
        "time": time_field,
        "input": input_field,
        "output": output_field,
        "session": session_field,
        "hashes": hashes_field,
        "cached": cached_field,
    }
    with _long_work(log_file) as progress:
        log = sizing.read_log(
            log_file,
            block_tokens,
            fields={field: name for field, name in fields.items() if name},
            time_format=time_format,
            new_tokens_only=new_tokens_only,
            only_model=only_model,
            progress=progress,
        )
    log.notes.warnings.extend(plan.file.misspelt_flags() + warnings)
    for note in log.notes.lines():
        print(f"warning: {note}", file=sys.stderr)
    exact = (exact or _is_small(log)) and not kv.state_bytes
    with _long_work(log_file) as progress:
        beside = room if plan.may_be_exclusive else 0
        hits, curve = _curve(log, kv, room, beside, progress)
        one_block = block_bytes(kv, log.block_tokens)
        restored, best = _compare(log, hits, curve, sizes, beside, one_block, exact, progress)
        on_gpu = sum(hits) * log.block_tokens
        finer = _with_finer_unit(log, kv, room, on_gpu + best, progress)
        why_nothing = "" if best else _why_nothing(log, kv, on_gpu, progress)
    enough = next((size for size in restored if best and restored[size] >= _ENOUGH * best), None)
    advice = [_advice(log, why_nothing, enough, restored[enough] / best if enough else 0)]
    if finer:
        advice.append(
            f"Give vLLM and umbp size --prefix-match-unit {kv.finer_unit_tokens}: the GPU and an "
            f"unlimited pool then have {finer / log.prompt_tokens:.1%} of the prompt tokens, "
            f"instead of {(on_gpu + best) / log.prompt_tokens:.1%}."
        )
    # Only vLLM knows the blocks, and only those of a model with recurrent state count here.
    model_block = kv.block_tokens if kv.state_bytes and bytes_per_token is None else None
    rows = [
        {
            "pool_bytes": size,
            "gpu_tokens": on_gpu,
            "restored_tokens": tokens,
            "computed_tokens": log.prompt_tokens - on_gpu - tokens,
            "prefill_seconds_saved": tokens / (speed or float("inf")),
        }
        for size, tokens in [(0, 0), *restored.items(), (None, best)]
    ]
    if as_json:
        result = {
            "recommended_pool_bytes": enough,
            "pools": rows,
            "bytes_per_token": kv.token_bytes,
            "bytes_per_state": kv.state_bytes,
            "unlimited_pool_bytes": curve.block_count * one_block,
            "requests": len(log.requests),
            "skipped_lines": log.notes.skipped,
            "warnings": log.notes.warnings,
            "exact": exact,
            "advice": " ".join(advice),
            "doubtful": log.notes.may_be_misread,
            "model_block_tokens": model_block,
            "recommended_prefix_match_unit": kv.finer_unit_tokens if finer else None,
        }
        print(json.dumps(result, indent=2))
        return 0
    blocks = f", in blocks of {model_block:,} tokens" if model_block else ""
    print(f"{len(log.requests):,} requests with {log.prompt_tokens:,} prompt tokens")
    print(f"{kv}{blocks}\n")
    _print_table(rows, log.prompt_tokens, has_time=speed is not None)
    print("", *advice, sep="\n")
    return 0


@contextlib.contextmanager
def _long_work(log_file: Path) -> Iterator["Progress"]:
    from umbp.sizing.reader import LESS_MEMORY

    try:
        with progress_line(sys.stderr) as progress:
            yield progress
    except MemoryError as error:
        # The message needs memory, too.
        error.__context__ = None
        traceback.clear_frames(error.__traceback__)
        raise ConfigError(f"{log_file}: umbp ran out of memory; {LESS_MEMORY}") from None


def _advice(log: "Log", why_nothing: str, enough: int | None, share: float) -> str:
    if log.notes.may_be_misread:
        found = f" As it was read, {format_size(enough)} would be enough." if enough else ""
        return (
            f"Do not rely on this result: umbp may have misread the log. See the warnings.{found}"
        )
    if why_nothing:
        return f"A pool would restore nothing: {why_nothing}."
    if enough is None:
        return f"No size restores {_ENOUGH:.0%} of what an unlimited pool would. Omit --pool."
    return f"Use {format_size(enough)}: it restores {share:.0%} of what an unlimited pool would."


def _why_nothing(log: "Log", kv: "PoolSizes", on_gpu: int, progress: "Progress") -> str:
    """Says why even an unlimited pool restores nothing."""
    from umbp.sizing.gpu import gpu_hits

    size = log.block_tokens
    if kv.state_bytes:
        shared = gpu_hits(log, sys.maxsize, progress)
        if any(shared) and max(shared) * size < kv.unit_tokens:
            return (
                "the prefixes that come back are shorter than this model's blocks, and a hit ends "
                f"only at a multiple of {kv.unit_tokens:,} tokens"
            )
        if sum(shared) * size > on_gpu:
            return "what comes back is still on the GPU, or has no recurrent state to resume from"
    if not on_gpu and 2 * sum(one.prompt_tokens <= size for one in log.requests) > len(
        log.requests
    ):
        return f"most prompts do not fill a block of {size:,} tokens; see --block-tokens"
    return "no prefix comes back after it has left the GPU"


def _with_finer_unit(log: "Log", kv: "PoolSizes", room: int, hit: int, progress: "Progress") -> int:
    """Returns the tokens that hit with ``--prefix-match-unit``, or 0 if it adds few to ``hit``."""
    if not kv.finer_unit_tokens:
        return 0
    hits, curve = _curve(log, attrs.evolve(kv, unit_tokens=kv.finer_unit_tokens), room, 0, progress)
    finer = sum(hits) * log.block_tokens + curve.unlimited_tokens
    return finer if not hit or finer - hit >= _WORTH_A_FLAG * (log.prompt_tokens - hit) else 0


def _flag(name: str, given: object, parse: Callable[[str], float], least: int = 1) -> float:
    try:
        value = parse(str(given))
    except ValueError as error:
        raise ConfigError(f"{name}: {error}") from error
    if not least <= value < 1 << 63:
        raise ConfigError(f"{name} is {given}, expected a number from {least} to 2**63")
    return value


def _parse_tokens(text: str) -> int:
    return parse_count(text.strip().removesuffix("tokens"))


def _parse_speed(text: str) -> float:
    return parse_count(text) if text[-1:].isalpha() else float(parse_number(text))


def _parse_sizes(text: str) -> Sequence[int]:
    # In 1,000,000 and in 1,024GiB, the commas separate no sizes.
    is_one = re.fullmatch(r"\d{1,3}(,\d{3})+|\d,\d{3} ?[a-zA-Z]+", text.strip())
    parts = [text] if is_one else [part for part in text.split(",") if part.strip()]
    try:
        return sorted(set(map(parse_size, parts)))
    except ValueError as error:
        raise ConfigError(f"--pool {text}: {error}") from error


def _is_small(log: "Log") -> bool:
    """Returns whether a replay for each size takes only a few seconds."""
    return len(log.requests) <= 500 and sum(len(one.keys) for one in log.requests) <= 50_000


def _curve(
    log: "Log", kv: "PoolSizes", gpu_tokens: int, beside_tokens: int, progress: "Progress"
) -> tuple[list[int], "HitCurve"]:
    """Returns the hits on the GPU, and the curve. An exclusive pool adds to ``beside_tokens``."""
    from umbp.sizing.curve import HitCurve
    from umbp.sizing.gpu import gpu_hits
    from umbp.sizing.states import StateCurve, keep_states

    if kv.state_bytes:
        kept, hits, states = keep_states(log, kv, gpu_tokens, progress)
        return hits, StateCurve(kept, hits, states, beside_tokens, progress)
    hits = gpu_hits(log, gpu_tokens, progress)
    return hits, HitCurve(log, hits, beside_tokens, progress)


def _compare(
    log: "Log",
    hits: Sequence[int],
    curve: "HitCurve",
    sizes: Sequence[int],
    gpu_tokens: int,
    block_bytes: int,
    exact: bool,
    progress: "Progress",
) -> tuple[dict[int, int], int]:
    """Returns the tokens that each size restores, and those that an unlimited pool restores."""
    from umbp.sizing.replay import restored_tokens

    @functools.cache
    def estimated(size: int) -> int:
        progress(f"comparing sizes: {format_size(size)}")
        return curve.restored_tokens(size // block_bytes)

    @functools.cache
    def replayed(size: int) -> int:
        def show(text: str) -> None:
            progress(f"{format_size(size)}, {text}")

        return restored_tokens(log, hits, size, block_bytes, gpu_tokens=gpu_tokens, progress=show)

    restored, best = replayed if exact else estimated, curve.unlimited_tokens
    if best and not sizes:
        # Such as 8, 12, 16 and 24 GiB. Only the last one that is shown is large enough.
        powers = range((curve.block_count * block_bytes).bit_length() + 1)
        steps = [half << power for power in powers for half in (2, 3)]
        last = bisect_left(steps, _ENOUGH * best, key=estimated)
        while last + 1 < len(steps) and restored(steps[last]) < _ENOUGH * best:
            last += 1
        while last and restored(steps[last - 1]) >= _ENOUGH * best:
            last -= 1
        sizes = steps[max(last - _ROWS + 1, 0) : last + 1]
    return {size: restored(size) for size in sizes}, best


def _kv_sizes(
    plan: "EnginePlan", token: str | None, state: str | None
) -> tuple["PoolSizes", list[str]]:
    """Returns the sizes from the flags or from the model, and warnings."""
    from umbp.connector.pool_sizes import PoolSizes
    from umbp.doctor.host import Host
    from umbp.doctor.model_sizes import UnsupportedModel, model_sizes
    from umbp.model_config import UnknownSize

    if token is not None:
        state_bytes = int(_flag("--bytes-per-state", state or 0, parse_size, least=0))
        token_bytes = _flag("--bytes-per-token", token, parse_size, least=0 if state_bytes else 1)
        unit = plan.file.count("prefix-match-unit") if state_bytes else 1
        sizes = PoolSizes(int(token_bytes), state_bytes, block_tokens=unit, unit_tokens=unit)
        warning = (
            "--bytes-per-state assumes that a hit can end anywhere, so with long blocks the result "
            "is too high; give --model, or the start line's block length as --prefix-match-unit"
        )
        return sizes, [warning] if state_bytes and unit == 1 else []
    if state is not None:
        raise ConfigError(f"--bytes-per-state is {state}, so give --bytes-per-token, too")
    if not plan.model:
        raise ConfigError("say how large the KV of a token is: --model DIR or --bytes-per-token N")
    try:
        return model_sizes(Host(), plan)
    except UnsupportedModel as error:
        raise ConfigError(f"--model {plan.model}: {error}") from error
    except UnknownSize as error:
        raise ConfigError(
            f"--model {plan.model}: cannot tell the KV size ({error}); you can also take "
            "--bytes-per-token and --bytes-per-state from umbp's line in an engine's log"
        ) from error


def _print_table(rows: Sequence[dict[str, Any]], prompt_tokens: int, *, has_time: bool) -> None:
    console = open_console(sys.stdout)
    gpu, restored, computed = "#+." if console.options.ascii_only else "█▒·"
    legend = f"{gpu} GPU {restored} restored {computed} computed"
    columns = ["pool", "on GPU", "restored", "computed", legend]
    if has_time:
        columns.append("prefill saved")
    cells = []
    for row in rows:
        shares = [row[f"{name}_tokens"] / prompt_tokens for name in ("gpu", "restored", "computed")]
        gpu_end, end = (round(sum(shares[:n]) * _BAR_COLUMNS) for n in (1, 2))
        bar = gpu * gpu_end + restored * (end - gpu_end) + computed * (_BAR_COLUMNS - end)
        pool = row["pool_bytes"]
        name = "unlimited" if pool is None else format_size(pool) if pool else "none"
        cells.append([name, *(f"{share:.1%}" for share in shares), bar])
        if has_time:
            cells[-1].append(f"{row['prefill_seconds_saved']:,.0f} s")
    print_rows(console, columns, cells, numbers=True)
