# SPDX-License-Identifier: Apache-2.0
"""Checks the disk that option ``disk_path`` names."""

import contextlib
import os
import tempfile
import time
from pathlib import Path
from typing import Final

from umbp.backends.cache.disk import budget
from umbp.backends.cache.disk.folder import FULL, advice_for, own_folder
from umbp.backends.cache.disk.leftovers import describe_leftovers
from umbp.backends.cache.disk.room import VolumeUse
from umbp.backends.cache.disk.segments import new_pages
from umbp.backends.cache.disk.store import SegmentStore
from umbp.backends.cache.disk.tier import READERS
from umbp.backends.cache.disk.volume import check_volume, unless_stalled
from umbp.doctor.host import Host
from umbp.doctor.model_sizes import model_sizes
from umbp.doctor.paying_rate import SPEED_FLAG, PayingRate, paying_rate
from umbp.doctor.plan import EnginePlan
from umbp.errors import BackendError, ConfigError
from umbp.machine.finding import Finding, Level, fail, ok, skip, warn
from umbp.model_config import UnknownSize
from umbp.options import format_size
from umbp.utils.threads import DaemonExecutor

_OBJECT_BYTES: Final = 8 << 20
_OBJECTS: Final = 16
_MEASURE_S: Final = 60.0
_NEARLY_SPENT: Final = 0.9
_LEAST_WRITE_BYTES_PER_S: Final = 1 << 20
"""A GPU computes several GiB of KV a second, so a lower limit is hardly meant."""


def disk(host: Host, plan: EnginePlan) -> Finding:
    """Checks that the directory ``disk_path`` can be used, has enough space and is fast."""
    name = plan.disk_path
    if not name:
        return skip("not asked for")
    own = plan.option("disk_path")
    is_own = own and os.path.abspath(own) == os.path.abspath(name)
    if not is_own and not _sees_folder(name):
        return skip(f"the server has it in {name}; run umbp doctor beside the server to check it")
    pays = known_paying_rate(host, plan)
    try:
        directory, flaws = check_volume(name)
        found = unless_stalled(
            name, lambda: _space_and_speed(host, plan, directory, pays), _MEASURE_S
        )
        flaws += tuple(unless_stalled(name, lambda: describe_leftovers(name), _MEASURE_S))
        flaws += unless_stalled(name, lambda: _doubts_about_budget(plan, directory), _MEASURE_S)
    except ConfigError as error:
        what, _, advice = str(error).rpartition("; ")
        return fail(what, advice)
    flaws += _doubts_about_limit(plan)
    if not flaws or found.level is Level.FAIL:
        return found
    whats, _, advices = zip(*(flaw.rpartition("; ") for flaw in flaws), strict=True)
    advice = "; ".join(filter(None, dict.fromkeys((found.advice, *advices))))
    return warn("; ".join((found.what, *whats)), advice)


def _doubts_about_limit(plan: EnginePlan) -> tuple[str, ...]:
    rate = getattr(plan.pool_settings, "disk_write_bytes_per_s", None)
    if rate is None or rate >= _LEAST_WRITE_BYTES_PER_S:
        return ()
    return (
        f"option disk_write_bytes_per_s is only {format_size(rate)}/s, so the disk gets next to no "
        'KV; write the limit with its unit, such as "500MiB", or let umbp size find one',
    )


def _daily_bytes(plan: EnginePlan, directory: Path) -> int:
    """Returns the disk's write budget, or 0 if it has none."""
    with contextlib.suppress(OSError):
        if getattr(plan.pool_settings, "has_write_budget", False):
            return budget.daily_bytes(directory)
    return 0


def _doubts_about_budget(plan: EnginePlan, directory: Path) -> tuple[str, ...]:
    spent_bytes = budget.spent_bytes(own_folder(plan.disk_path))
    if not 0 < _NEARLY_SPENT * (daily_bytes := _daily_bytes(plan, directory)) <= spent_bytes:
        return ()
    return (
        f"umbp has spent {spent_bytes / daily_bytes:.0%} of the write budget within a day, so that "
        f"budget costs hits; {budget.HOW_TO_LIFT}",
    )


def _sees_folder(disk_path: str) -> bool:
    with contextlib.suppress(OSError, ConfigError):
        return unless_stalled(disk_path, lambda: own_folder(disk_path).path, _MEASURE_S).exists()
    return False


def known_paying_rate(host: Host, plan: EnginePlan) -> PayingRate | None:
    """Returns None if nothing says how fast the engine computes. CPUs differ too much to guess."""
    if not plan.prefill_tokens_per_s and not host.probe("torch").values.get("devices"):
        return None
    sizes = None
    with contextlib.suppress(UnknownSize):  # The check of the model reports it.
        sizes = model_sizes(host, plan)[0] if plan.model else None
    return paying_rate(plan, sizes)


def _space_and_speed(
    host: Host, plan: EnginePlan, directory: Path, pays: PayingRate | None
) -> Finding:
    name = plan.disk_path
    folder = own_folder(name)
    if folder.is_newer:
        what = f"{directory} has format {folder.format}, so this umbp would use only host memory"
        return warn(what, "upgrade umbp, or set option disk_path to another directory")
    use = VolumeUse(directory)
    try:
        use.count(folder)
        write_speed, read_speed, is_direct = _measure(directory)
    except (OSError, BackendError) as error:
        if isinstance(error, OSError) and error.errno in FULL:
            return warn(
                f"{directory} is full", "free some space, or lower option disk_capacity_bytes"
            )
        advice = advice_for(error, "set option disk_path to another directory")
        return fail(f"{directory} cannot be used: {error}", advice)
    room = int(min((host.free_bytes(str(directory)) or 0) + use.own_bytes, use.room_bytes))
    wanted, share = plan.pool_settings.disk_capacity_bytes, plan.local_disk_bytes
    what = (
        f"objects take up to {format_size(share)}, {format_size(room)} are available; "
        f"writes {format_size(write_speed)}/s, reads {format_size(read_speed)}/s"
    )
    if not is_direct:
        what += " through the page cache, because the volume refuses direct I/O"
    if daily_bytes := _daily_bytes(plan, directory):
        what += f"; the write budget is {format_size(daily_bytes)} a day"
    what += (
        f"; reading beats prefill from {pays}"
        if pays
        else f"; without a GPU, only {SPEED_FLAG} can tell whether reading beats prefill"
    )
    if pays and plan.hosts > 1:
        what += f", or {format_size(pays.bytes_per_s // plan.hosts)}/s on each host"
    fixes = []
    if room < share:
        what += "; umbp leaves the rest of the volume to others, so the disk stays smaller"
        fixes.append(
            f"free some space, or lower option disk_capacity_bytes, which is {format_size(wanted)}"
        )
    pool = plan.footprint.engine_bytes
    if pool and wanted < pool:
        what += (
            f"; the disk is smaller than the pool, {format_size(pool)}, and has copies of its KV, "
            "so it adds hits only after a restart"
        )
        fixes.append("make option disk_capacity_bytes several times the pool, or the pool smaller")
    if pays and read_speed * plan.hosts < pays.bytes_per_s:
        what += (
            ", so with disk_restore always, this disk raises TTFT"
            if plan.restores_slow_disk
            else ", so this disk saves little: the engine recomputes most of what only the disk has"
        )
        fixes.append("use a faster disk, such as local NVMe drives, or a larger pool")
        if pays.assumed:
            flags = SPEED_FLAG if plan.model else f"--model and {SPEED_FLAG}"
            fixes.append(f"if the assumption is wrong, give {flags}")
    return warn(what, "; ".join(fixes)) if fixes else ok(what)


def _measure(directory: Path) -> tuple[int, int, bool]:
    """Returns the bytes per second of writes and of reads, and whether they used direct I/O."""
    target = new_pages(_OBJECT_BYTES)
    target[:] = os.urandom(_OBJECT_BYTES)
    keys = [b"%d" % number for number in range(_OBJECTS)]
    # Filled, so that no read waits for Linux to provide the memory.
    targets = [new_pages(_OBJECT_BYTES) for _ in range(READERS)]
    for one in targets:
        one[:] = target

    def read(reader: int) -> None:
        for key in keys[reader::READERS]:
            files.read([key], [targets[reader]], _OBJECT_BYTES)

    with (
        tempfile.TemporaryDirectory(prefix="umbp-doctor-", dir=directory) as folder,
        DaemonExecutor(READERS, "umbp-doctor-read") as readers,
    ):
        files = SegmentStore(Path(folder), 1 << 40)
        times = [time.monotonic()]
        for key in keys:
            files.write([key], [target], _OBJECT_BYTES)
        times.append(time.monotonic())
        list(readers.map(read, range(READERS)))
        times.append(time.monotonic())
    written_s, read_s = times[1] - times[0], times[2] - times[1]
    total_bytes = _OBJECT_BYTES * _OBJECTS
    return int(total_bytes / written_s), int(total_bytes / read_s), files.io.is_direct
