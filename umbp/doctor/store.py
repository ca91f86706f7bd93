# SPDX-License-Identifier: Apache-2.0
"""Checks the store that option ``store_url`` names, and says whether it pays for the model."""

import contextlib
import sys
import time
from collections.abc import Iterator
from pathlib import Path
from typing import Final

import attrs

from umbp.backends.cache.disk.folder import FULL, advice_for
from umbp.backends.cache.disk.mounts import is_local
from umbp.backends.cache.store.folder import Folder
from umbp.backends.cache.store.objects import FORMAT, Objects
from umbp.backends.cache.store.packs import FOLDER, Pack
from umbp.backends.cache.store.url import StoreUrl
from umbp.doctor import store_trial
from umbp.doctor.disk import known_paying_rate
from umbp.doctor.host import Host
from umbp.doctor.paying_rate import SPEED_FLAG, PayingRate
from umbp.doctor.plan import EnginePlan
from umbp.doctor.store_trial import Measured, Trial, TrialFailed
from umbp.errors import ConfigError
from umbp.machine.finding import Finding, Level, fail, ok, skip, warn
from umbp.machine.limits import is_in_memory
from umbp.options import format_size
from umbp.utils.console import progress_line

_COUNT_S: Final = 10.0
"""How long the doctor adds up the packs of a folder that may lack room."""

_BESIDE_SERVER: Final = "run umbp doctor beside the server to check it"
_SHARED_VOLUME: Final = "set option store_url to a volume that all hosts mount, or to a bucket"


def store(host: Host, plan: EnginePlan) -> Finding:
    """Checks that the store can be used, has enough space, and is fast enough for the model."""
    if not plan.store_url:
        return skip("not asked for")
    url, own = StoreUrl.parse(plan.store_url), plan.option("store_url")
    # A server that this engine only joins has its own mounts and credentials.
    is_own = bool(own) and StoreUrl.parse(own) == url
    elsewhere = skip(f"the server has it in {url}; {_BESIDE_SERVER}")
    try:
        objects = url.open()
    except ConfigError as error:
        what, _, advice = str(error).partition("; ")
        return fail(what, advice) if is_own else elsewhere
    pays = known_paying_rate(host, plan)
    with progress_line(sys.stderr) as progress:
        trial = Trial(objects, progress)
        try:
            if not (is_own or url.bucket or trial.step("list", Path(url.path).exists)):
                return elsewhere
            return _joined(_findings(plan, objects, trial, pays))
        except TrialFailed as error:
            found = _failure(url, error)
    if is_own or found.level is not Level.FAIL:
        return found
    return warn(found.what, f"{found.advice}; this is the server's store, so {_BESIDE_SERVER}")


def _findings(
    plan: EnginePlan, objects: Objects, trial: Trial, pays: PayingRate | None
) -> list[Finding]:
    capacity, doubts = plan.pool_settings.store_capacity_bytes, []
    if isinstance(objects, Folder):
        doubts += trial.step("list", lambda: list(_doubts_about_volume(objects.path.parent)))
        with _without_traces(objects, trial):
            measured = trial.measure(capacity)
            doubts += trial.step("list", lambda: list(_doubts_about_room(objects, capacity)))
    else:
        measured = trial.measure(capacity)
    if (pool := plan.footprint.engine_bytes) and capacity < pool:
        doubts.append(
            warn(
                f"it is smaller than this host's pool, {format_size(pool)}, so it soon loses KV",
                "make option store_capacity_bytes several times the pools of all hosts",
            )
        )
    size = ok(f"objects of all hosts take up to {format_size(capacity)}")
    return [size, _speed(plan, measured, pays), *_doubts_about_listing(measured), *doubts]


def _joined(findings: list[Finding]) -> Finding:
    what = "; ".join(one.what for one in findings)
    advice = "; ".join(dict.fromkeys(one.advice for one in findings if one.advice))
    return warn(what, advice) if advice else ok(what)


def _failure(url: StoreUrl, error: TrialFailed) -> Finding:
    check = "check its endpoint and the network" if url.bucket else "check its mount and its server"
    if (cause := error.cause) is None:
        what = f"{url} hangs: it cannot {error.work} within {store_trial.STEP_S:.0f} s"
        return fail(what, check)
    if cause.errno in FULL:
        return warn(f"{url} is full", "free some space, or lower option store_capacity_bytes")
    why, _, advice = (cause.strerror or str(cause)).partition("; ")
    if not url.bucket:
        check = advice_for(cause, "set option store_url to a folder in which this user can write")
    return fail(f"cannot {error.work} in {url}: {why}", advice or check)


def _speed(plan: EnginePlan, measured: Measured, pays: PayingRate | None) -> Finding:
    write, read = measured.write_bytes_per_s, measured.read_bytes_per_s
    what = f"writes {format_size(write)}/s, reads {format_size(read)}/s"
    if not pays:
        return ok(f"{what}; without a GPU, only {SPEED_FLAG} can tell whether the store pays")
    what += f"; reading beats prefill from {pays}"
    if plan.hosts > 1:
        what += f", or {format_size(pays.bytes_per_s // plan.hosts)}/s on each host"
    # Each host of an engine reads its own part of the KV.
    each = attrs.evolve(pays, tokens_per_s=pays.tokens_per_s / plan.hosts)
    what += f", so {each.verdict_on_store(read, restores_always=plan.restores_slow_disk)}"
    if read >= each.bytes_per_s:
        others = f", unless several of this host's {plan.local_engines} engines read at once"
        return ok(what + others * (read < each.bytes_per_s * plan.local_engines))
    advice = "use faster storage or a faster network, or sticky routing and a larger pool"
    if pays.assumed:
        flags = SPEED_FLAG if plan.model else f"--model and {SPEED_FLAG}"
        advice += f"; if the assumption is wrong, give {flags}"
    return warn(what, advice)


def _doubts_about_listing(measured: Measured) -> Iterator[Finding]:
    if (late_s := measured.listed_after_s) != 0:
        what = (
            f"shows a new object only after {late_s:.1f} s, so hosts find new KV late"
            if late_s
            else f"lacks a new object after {store_trial.LISTING_S:.0f} s, so hosts may find no KV"
        )
        yield warn(
            f"its listing {what}", "turn off the cache of listings in its mount or its proxy"
        )


def _doubts_about_volume(volume: Path) -> Iterator[Finding]:
    if not volume.exists():
        yield ok(f"{volume} does not exist yet, and the first engine makes it")
    if is_in_memory(volume if volume.exists() else volume.parent):
        yield warn(f"{volume} takes this host's memory, and other hosts lack it", _SHARED_VOLUME)
    elif is_local(volume):
        what = f"{volume} is on a local file system, which other hosts lack unless you export it"
        yield warn(what, _SHARED_VOLUME)


def _doubts_about_room(folder: Folder, capacity_bytes: int) -> Iterator[Finding]:
    """What the store has already counts as room. Adding that up may take too long."""
    own_bytes, give_up_s = 0, time.monotonic() + _COUNT_S
    if folder.room_bytes(0) >= capacity_bytes:
        return
    for pack in filter(None, map(Pack.parse, folder.paths(FOLDER))):
        own_bytes += pack.size_bytes
        if time.monotonic() > give_up_s:
            yield ok("it has too many objects to tell whether its volume has room")
            return
    if (room := folder.room_bytes(own_bytes)) < capacity_bytes:
        yield warn(
            f"umbp may take only {format_size(int(room))} of the volume, so it stays smaller",
            "free some space, or lower option store_capacity_bytes",
        )


@contextlib.contextmanager
def _without_traces(folder: Folder, trial: Trial) -> Iterator[None]:
    """Removes the folders that the trial has made, unless an engine has begun to use them."""
    paths = folder.path / FORMAT / FOLDER, folder.path / FORMAT, folder.path, folder.path.parent
    made = trial.step("list", lambda: [path for path in paths if not path.exists()])

    def remove() -> None:
        for path in made:
            with contextlib.suppress(OSError):
                path.rmdir()

    try:
        yield
    finally:
        with contextlib.suppress(TrialFailed):
            trial.step("delete", remove)
