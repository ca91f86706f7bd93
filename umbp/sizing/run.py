# SPDX-License-Identifier: Apache-2.0
"""Runs ``umbp size``: reads the log, replays it for the deployment, and warns on the way."""

import contextlib
import functools
import os
import sys
import traceback
from collections.abc import Callable, Iterator, Sequence
from pathlib import Path
from typing import Final

import attrs

from umbp.backends.host.disk import DEFAULT_WRITE_BYTES_PER_S
from umbp.connector.kv.pool_sizes import PoolSizes
from umbp.doctor.host import Host
from umbp.doctor.model_sizes import UnsupportedModel, model_sizes
from umbp.doctor.paying_rate import paying_rate
from umbp.doctor.plan import EnginePlan
from umbp.errors import ConfigError
from umbp.model_config import UnknownSize, config_path
from umbp.sizing.deployment import (
    count_engines,
    driver_limit,
    joins_server,
    pool_option,
    read_deployment,
    warn_of_hosts,
    warn_of_integrated_gpu,
)
from umbp.sizing.disk_limits import DiskLimits
from umbp.sizing.disk_speed import READ_FLAG, WRITE_OPTION
from umbp.sizing.forecast import Forecast
from umbp.sizing.limits import LESS_MEMORY
from umbp.sizing.log import Log, Progress
from umbp.sizing.report import SizeQuestion, SizeReport
from umbp.utils.console import progress_line, say

AUTO_DISK: Final = "auto"


@attrs.frozen(kw_only=True)
class SizeFlags:
    """The parsed flags that are no part of the engine's configuration.

    Attributes:
        token_bytes: None if the model tells the size.
        disk: ``--disk`` as the user wrote it. ``disks`` has its sizes.
        warnings: Doubts about how the flags are written.
    """

    log_files: Sequence[Path]
    gpu_tokens: int
    token_bytes: int | None
    state_bytes: int
    pools: Sequence[int]
    disk: str
    disks: Sequence[int]
    read_rate: int | None
    replicas: int | None
    exact: bool
    warnings: Sequence[str]


def run_size(plan: EnginePlan, flags: SizeFlags, read_log: Callable[[Progress], Log]) -> SizeReport:
    """Returns the report. Calls ``read_log``, which may take long, only if the flags can work."""
    disk, disks, read_rate = flags.disk, flags.disks, flags.read_rate
    disk_bytes = 0 if disk else pool_option(plan, "disk_capacity_bytes")
    has_budget = bool(pool_option(plan, "has_write_budget"))
    write_rate = pool_option(plan, WRITE_OPTION) or DEFAULT_WRITE_BYTES_PER_S * has_budget
    if (disks or disk == AUTO_DISK) and not write_rate:
        raise ConfigError(f"--disk {disk}: backend {plan.backend_name} has no disk; omit the flag")
    has_disk = bool(disks or disk_bytes) or disk == AUTO_DISK
    ask = functools.partial(_kv_sizes, plan, flags.token_bytes, flags.state_bytes)
    # vLLM takes long to answer, so the log comes first, unless the model is sure to be refused.
    if not (plan.model and os.path.isfile(config_path(plan.model))):
        ask()
    with _long_work(flags.log_files) as progress:
        log = read_log(progress)
    kv, warnings = ask()
    warnings += flags.warnings
    if flags.exact and kv.state_bytes:
        warnings.append(f"--exact has no effect for a model with {kv.state_name}")
    log.notes.warnings.extend(plan.file.misspelt_flags() + warnings)
    count = count_engines(plan, log, flags.replicas)
    store_bytes = pool_option(plan, "store_capacity_bytes")
    # The result puts all engines of a shared pool on one host, where a store is only a disk.
    has_own_pools = bool(count.engines > 1 or count.lives) and not plan.is_shared
    can_share = has_own_pools and plan.option("store_url") is not None
    if read_rate and not (has_disk or store_bytes or can_share):
        log.notes.warn(f"{READ_FLAG} has no effect without a disk; see --disk")
    warn_of_hosts(plan, log, count.engines)
    warn_of_integrated_gpu(log)
    pays = paying_rate(plan, kv)
    speed = DiskLimits(
        token_bytes=pays.token_bytes,
        write_bytes_per_s=write_rate,
        read_bytes_per_s=read_rate,
        least_bytes_per_s=0 if plan.restores_slow_disk else pays.bytes_per_s,
    )
    deployment = attrs.evolve(read_deployment(plan, kv, flags.gpu_tokens, count), disk_limits=speed)
    question = SizeQuestion(
        pools=flags.pools,
        disks=disks,
        has_disk=has_disk,
        disk_bytes=disk_bytes,
        compares_store=bool(store_bytes or can_share),
        store_bytes=store_bytes,
        backend=plan.backend_name,
        names_backend="backend" in plan.raw,
        tokens_per_s=plan.prefill_tokens_per_s,
        joins_server=joins_server(plan),
        has_write_budget=has_budget,
        pays=pays,
        engines_from=count.source,
        is_data_parallel=plan.file.count("data-parallel-size") > 1,
        knows_blocks=flags.token_bytes is None,
        driver=driver_limit(plan, count.engines),
    )
    shown = _warn(log.notes.lines())
    with _long_work(flags.log_files) as progress:
        forecast = Forecast(log, deployment, progress, exact=flags.exact)
        report = SizeReport(forecast, question)
    _warn(log.notes.lines()[shown:])
    return report


def _warn(lines: Sequence[str]) -> int:
    for line in lines:
        say(f"warning: {line}", file=sys.stderr)
    return len(lines)


@contextlib.contextmanager
def _long_work(log_files: Sequence[Path]) -> Iterator[Progress]:

    try:
        with progress_line(sys.stderr) as progress:
            yield progress
    except MemoryError as error:
        # The message needs memory, too.
        error.__context__ = None
        traceback.clear_frames(error.__traceback__)
        raise ConfigError(f"{log_files[0]}: umbp ran out of memory; {LESS_MEMORY}") from None


def _kv_sizes(
    plan: EnginePlan, token_bytes: int | None, state_bytes: int
) -> tuple[PoolSizes, list[str]]:
    """Returns the sizes from the flags or from the model, and warnings."""

    if token_bytes is not None:
        unit = plan.file.count("prefix-match-unit") if state_bytes else 1
        sizes = PoolSizes(token_bytes, state_bytes, block_tokens=unit, unit_tokens=unit)
        warning = (
            "--bytes-per-state assumes that a hit can end anywhere, so with long blocks the result "
            "is too high; give --model, or the block length of umbp's startup log line as "
            "--prefix-match-unit"
        )
        return sizes, [warning] if state_bytes and unit == 1 else []
    if not plan.model:
        raise ConfigError("say how large the KV of a token is: --model DIR or --bytes-per-token N")
    try:
        return model_sizes(Host(), plan)
    except UnsupportedModel as error:
        raise ConfigError(f"--model {plan.model}: {error}") from error
    except UnknownSize as error:
        raise ConfigError(
            f"--model {plan.model}: cannot tell the KV size ({error}); you can also take "
            "--bytes-per-token and --bytes-per-state from umbp's startup log line"
        ) from error
