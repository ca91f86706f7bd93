# SPDX-License-Identifier: Apache-2.0
"""Sums several engines into what ``umbp status`` shows. Its JSON has these fields."""

from collections import Counter, defaultdict
from collections.abc import Iterable, Iterator, Mapping, Sequence
from typing import Final
from urllib.parse import urlsplit

import attrs

from umbp.backends.disk_state import DiskState
from umbp.connector.identity.earlier import HOW_TO_ADOPT
from umbp.connector.reporting.faults import LATELY_S, Fault
from umbp.connector.reporting.figures import prefill_shares, recent_tokens, saved_s
from umbp.connector.reporting.metric_table import (
    ALONE,
    IS_STORE,
    PREFILL_SPEED,
    READ_RATE,
    SOURCES,
    UNADOPTED,
    recent,
)
from umbp.connector.reporting.size_verdict import FIND_MISSES, SizeVerdict, verdict_of
from umbp.options import format_size
from umbp.status.engines import Engine, read_engines
from umbp.status.pages import Page, Unread
from umbp.status.replicas import Mark, Replica, replicas_of

_NEW_SHARE: Final = 0.5
"""The share of new text in the prompts above which a note says how to find out why."""

_NEXT_STEPS: Final = {
    Mark.NAMESPACE: "differ from others of their model in a setting, a plugin or the weights, and "
    "cannot share KV with those. Set option report_dir, and `umbp explain` names what differs.",
    Mark.NO_LOOKUPS: "have looked nothing up. Possible causes are the option enable_lookup, "
    "requests with max_load_tokens or lmcache.skip_load, and prompts shorter than a block.",
    Mark.NO_STORES: "have stored nothing. Possible causes are kv_role, requests with "
    "max_offload_tokens or lmcache.skip_save, prompts shorter than a block, and lazy_offload.",
}


@attrs.frozen
class Traffic:
    """Prompt tokens by their source, and the prefill time saved, or None if that is unknown."""

    prompt_tokens: dict[str, int]
    saved_seconds: float | None


@attrs.frozen
class Fill:
    """The bytes of ``count`` pools or disks. MORI's pools do not say what is in use."""

    count: int
    capacity_bytes: int
    used_bytes: int | None


@attrs.frozen
class Store:
    """The store that the engines share. It has no ``fill`` while none can restore from it.

    ``read_bytes_per_s`` has the rate of each engine that has measured it, for its fastest rank.
    """

    fill: Fill | None
    read_bytes_per_s: dict[str, int]
    states: list[str]


@attrs.frozen
class Size:
    """The verdict on all engines, and the engines that alone have each verdict."""

    verdict: str
    next_step: str
    prefill_shares: dict[str, float]
    engines: dict[str, list[str]]


@attrs.frozen
class SeenFault:
    """A fault. ``seconds_ago`` is None if only engines that do not tell the time have had it."""

    name: str
    summary: str
    next_step: str
    engines: list[str]
    seconds_ago: float | None


@attrs.frozen
class Findings:
    """All that is known. ``earlier_faults`` have not been seen for ``LATELY_S``."""

    engines: list[Replica]
    last_hour: Traffic | None
    since_start: Traffic
    pool: Fill | None
    disk: Fill | None
    disk_states: list[str]
    store: Store | None
    size: Size | None
    faults: list[SeenFault]
    earlier_faults: list[SeenFault]
    notes: list[str]
    unread: list[Unread]


def sum_up(pages: Iterable[Page | Unread]) -> Findings:
    """Returns the findings for all engines on these pages."""
    read = [read_engines(one) if isinstance(one, Page) else one for one in pages]
    engines = [engine for one in read if isinstance(one, list) for engine in one]
    values: Counter[str] = Counter()
    for engine in engines:
        values.update(engine.values)
    summing = [one for one in engines if one.sums_up]
    faults, earlier = _faults(engines)
    replicas = replicas_of(engines, {name for one in faults for name in one.engines})
    without_store = [one for one in engines if not one.values[IS_STORE]]
    return Findings(
        engines=replicas,
        last_hour=_traffic([(x, recent_tokens(x.values)) for x in summing]) if summing else None,
        since_start=_traffic([(one, one.tokens) for one in engines]),
        pool=_fill("pool", engines),
        disk=_fill("disk", without_store),
        disk_states=_states(without_store),
        store=_store([one for one in engines if one.values[IS_STORE]]),
        size=_size(values, engines),
        faults=faults,
        earlier_faults=earlier,
        notes=[*_notes(values, engines), *_notes_on_marks(replicas)],
        unread=[one for one in read if isinstance(one, Unread)],
    )


def _traffic(engines: Sequence[tuple[Engine, Mapping[str, int]]]) -> Traffic:
    tokens = {source: sum(own[source] for _, own in engines) for source in SOURCES}
    if not all(engine.sums_up for engine, _ in engines):
        return Traffic(tokens, None)
    return Traffic(tokens, sum(saved_s(own, one.values[PREFILL_SPEED]) for one, own in engines))


def _fill(tier: str, engines: Sequence[Engine]) -> Fill | None:
    capacity, used = f"{tier}_capacity_bytes", f"{tier}_used_bytes"
    owners = [one for one in engines if one.values[capacity]]
    # Each engine of ``standalone`` reports the whole pool of its server, which is on its host.
    served = {_host(one): one for one in owners if one.backend == "standalone"}
    owners = [one for one in owners if one.backend != "standalone"] + list(served.values())
    if not owners:
        return None
    # While one engine of ``shared`` takes over from another, each reports a part of what is in use.
    used_bytes = sum(one.values[used] for one in engines)
    is_known = all(used in one.values for one in owners)
    return Fill(
        len(owners), sum(one.values[capacity] for one in owners), used_bytes if is_known else None
    )


def _states(engines: Sequence[Engine]) -> list[str]:
    return [state.value for state in DiskState if any(one.values[state.gauge] for one in engines)]


def _store(engines: Sequence[Engine]) -> Store | None:
    """Each rank of each engine reports its whole store, so each store counts once."""
    if not engines:
        return None
    fills: dict[str, tuple[int, int]] = {}
    for one in engines:
        own = one.peaks["disk_capacity_bytes"], one.peaks["disk_used_bytes"]
        fills[one.info.lower_tier] = max(own, fills.get(one.info.lower_tier, own))
    if len(fills) > 1:
        fills.pop("", None)  # An earlier release does not say which store it has.
    capacity, used = map(sum, zip(*fills.values(), strict=True))
    rates = {one.name: rate for one in engines if (rate := one.peaks[READ_RATE])}
    return Store(Fill(len(fills), capacity, used) if capacity else None, rates, _states(engines))


def _host(engine: Engine) -> str | None:
    return urlsplit(engine.name.split()[0]).hostname


def _size(values: Mapping[str, int], engines: Sequence[Engine]) -> Size | None:
    if not (verdict := verdict_of(values)):
        return None
    names = defaultdict(list)
    for engine in engines:
        if own := verdict_of(engine.values):
            names[own.label].append(engine.name)
    return Size(verdict.label, verdict.next_step, prefill_shares(values), dict(names))


def _faults(engines: Sequence[Engine]) -> tuple[list[SeenFault], list[SeenFault]]:
    """Returns the present faults, and the earlier ones."""
    found: tuple[list[SeenFault], list[SeenFault]] = [], []
    for fault in Fault:
        ages_s: dict[str, float | None] = {}
        for one in engines:
            if seen_s := one.values[fault.gauge]:
                ages_s[one.name] = max(0.0, one.time_s - seen_s)
            elif not one.sums_up and fault.holds(one.total):
                ages_s[one.name] = None
        present = [name for name, age_s in ages_s.items() if (age_s or 0) < LATELY_S]
        if names := present or list(ages_s):
            known = (age_s for name in names if (age_s := ages_s[name]) is not None)
            rule, age_s = fault.rule, min(known, default=None)
            seen = SeenFault(rule.name, rule.summary, rule.next_step, names, age_s)
            found[not present].append(seen)
    return found


def _notes(values: Mapping[str, int], engines: Sequence[Engine]) -> Iterator[str]:
    if waiting := [one.values[UNADOPTED] for one in engines if one.values[UNADOPTED]]:
        # Engines may share a disk, so a sum could count its KV twice.
        yield (
            f"{len(waiting)} of {len(engines)} engines have started with up to "
            f"{format_size(max(waiting))} of KV on disk from an umbp before 0.16, which is a miss; "
            f"{HOW_TO_ADOPT}."
        )
    if alone := sum(bool(one.values[ALONE]) for one in engines):
        yield (
            f"{alone} of {len(engines)} engines share no KV with others or with their own next "
            "start. The warning at their start says why, and how key_namespace helps."
        )
    is_new = values[recent("other")] > _NEW_SHARE * sum(recent_tokens(values).values())
    if is_new and verdict_of(values) not in (SizeVerdict.NO_PREFIX_REUSE, SizeVerdict.UNKNOWN):
        yield f"Most prompt tokens are new to their engine's pool. {FIND_MISSES}"
    shared = [one for one in engines if one.backend == "shared"]
    pools = Counter((_host(x), x.model) for x in shared if x.values["pool_capacity_bytes"])
    if shared and not pools:
        yield (
            "No engine reports the pool of the backend shared. Only its oldest engine does, so "
            "give the URLs of all. If you have, its server is down."
        )
    elif (count := max(pools.values(), default=0)) > 1:
        yield (
            f"Engines of one model and one host use {count} pools of the backend shared. If they "
            "should share one, the warning at the later engine's start names what differs."
        )
    if old := sum(not one.sums_up for one in engines):
        yield (
            f"{old} of {len(engines)} engines run an umbp before 0.15, or have only just started. "
            "They tell no recent traffic, time saved or verdict, and not when a fault happened."
        )


def _notes_on_marks(replicas: Sequence[Replica]) -> Iterator[str]:
    for mark, next_step in _NEXT_STEPS.items():
        if count := sum(mark in one.marks for one in replicas):
            yield f"{count} of {len(replicas)} engines {next_step}"
