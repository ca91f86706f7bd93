# SPDX-License-Identifier: Apache-2.0
"""Words the findings for a screen. Lists of engines in a sentence are cut; the JSON has them."""

import textwrap
from collections import defaultdict
from collections.abc import Iterator, Sequence
from typing import Final

from umbp.connector.reporting.figures import duration, percent
from umbp.connector.reporting.size_verdict import SizeVerdict
from umbp.options import format_size
from umbp.status.findings import Fill, Findings, SeenFault, Size, Store, Traffic
from umbp.status.pages import Unread
from umbp.status.replicas import Replica
from umbp.utils.text import as_text

_WIDTH: Final = 100
_INDENT: Final = 8
_NAMES_MAX: Final = 3
_NAME_CHARACTERS: Final = 200

_SOURCES: Final = {
    "gpu": "on the GPU",
    "pool": "restored from the pool",
    "disk": "restored from the disk",
    "other_connector": "from other connectors",
    "prefill": "prefilled",
}
_ALWAYS: Final = ("gpu", "pool", "prefill")


def screen(findings: Findings) -> list[str]:
    """Returns the lines to print."""
    lines = []
    if findings.engines:
        lines += [*_engines(findings.engines), "", *_tokens(findings), ""]
        lines += [*_rows(findings.engines), ""] * (len(findings.engines) > 1)
        lines += _part("Pool", _fill(findings.pool, "pools") or "not reported")
        if findings.disk or findings.disk_states:
            states = f"state {', '.join(findings.disk_states)}"
            lines += _part("Disk", "; ".join(filter(None, [_fill(findings.disk, "disks"), states])))
        if findings.store:
            lines += _part("Store", "; ".join(_store(findings.store)))
        if findings.last_hour:
            lines += _part("Size", *_size(findings.size))
        lines += _faults(findings.faults, findings.earlier_faults)
        lines += [line for note in findings.notes for line in _part("Note", note)]
    return lines + [line for one in unread(findings.unread) for line in _part("Unread", one)]


def unread(servers: Sequence[Unread]) -> list[str]:
    """Returns a sentence for each reason why servers tell nothing."""
    urls = defaultdict(list)
    for one in servers:
        urls[one.cause, one.next_step].append(one.url)
    return [f"{_listed(names)}: {cause}; {step}" for (cause, step), names in urls.items()]


def _part(title: str, *paragraphs: str) -> list[str]:
    lines = [
        line
        for one in paragraphs
        for line in textwrap.wrap(
            as_text(one), _WIDTH - _INDENT, break_long_words=False, break_on_hyphens=False
        )
    ]
    return [f"{'' if at else title:<{_INDENT}}{line}" for at, line in enumerate(lines)]


def _listed(names: Sequence[str]) -> str:
    shown = ", ".join(as_text(one, _NAME_CHARACTERS) for one in names[:_NAMES_MAX])
    return shown if len(names) <= _NAMES_MAX else f"{shown} and {len(names) - _NAMES_MAX} more"


def _engines(engines: Sequence[Replica]) -> list[str]:
    kinds = dict.fromkeys(f"{one.model} with the backend {one.backend}" for one in engines)
    return [f"{len(engines)} engine{'s' * (len(engines) > 1)}: {_listed(list(kinds))}"]


def _rows(engines: Sequence[Replica]) -> Iterator[str]:
    """Yields a table with a line for each engine. One that stands out begins with "!"."""
    names = [as_text(one.name, _NAME_CHARACTERS) for one in engines]
    width = max(map(len, names))

    def line(sign: str, name: str, version: str, namespace: str, *figures: str) -> str:
        cells = "".join(map(str.rjust, figures, (13, 8, 10, 11)))
        version, namespace = as_text(version, 20), as_text(namespace, 12)
        return f"{sign:<2}{name:<{width}}  {version:<8} {namespace:<12}{cells}"

    yield line("", "engine", "umbp", "namespace", "tokens", "GPU", "restored", "prefilled")
    for name, one in zip(names, engines, strict=True):
        shares = map(percent, (one.share("gpu"), one.restored_share, one.share("prefill")))
        about = "!" * bool(one.marks), name, one.version or "unknown", one.namespace or "unknown"
        marks = ", ".join(mark.value for mark in one.marks)
        yield f"{line(*about, f'{one.total:,}', *shares)}  {marks}".rstrip()


def _tokens(findings: Findings) -> Iterator[str]:
    columns = {"last hour of traffic": findings.last_hour, "since the start": findings.since_start}
    shown = {title: one for title, one in columns.items() if one}

    def row(title: str, cells: Sequence[str]) -> str:
        return f"{title:<26}" + "".join(f"{cell:>22}" for cell in cells)

    def total(one: Traffic) -> int:
        return sum(one.prompt_tokens.values())

    yield row("", list(shown))
    yield row("Prompt tokens", [f"{total(one):,}" for one in shown.values()])
    titles = dict(_SOURCES)
    if findings.store:
        titles["disk"] = "from disk or store" if findings.disk_states else "restored from the store"
    for source, title in titles.items():
        shares = [one.prompt_tokens[source] / (total(one) or 1) for one in shown.values()]
        if any(shares) or source in _ALWAYS:
            yield row(f"  {title}", list(map(percent, shares)))
    saved = (one.saved_seconds for one in shown.values())
    yield row("Prefill time saved", ["unknown" if x is None else duration(x) for x in saved])


def _fill(fill: Fill | None, plural: str) -> str:
    if fill is None:
        return ""
    size, count = format_size(fill.capacity_bytes), f", in {fill.count} {plural}" * (fill.count > 1)
    if fill.used_bytes is None:
        return f"{size}{count}; this backend does not say how much is in use"
    return f"{percent(fill.used_bytes / fill.capacity_bytes)} of {size} in use{count}"


def _store(store: Store) -> Iterator[str]:
    if store.fill:
        yield f"{_fill(store.fill, 'stores')} by all hosts"
    if rates := store.read_bytes_per_s.values():
        yield f"reads {' to '.join(dict.fromkeys(map(format_size, (min(rates), max(rates)))))}/s"
    yield f"state {', '.join(store.states)}"


def _size(size: Size | None) -> Iterator[str]:
    if size is None:
        yield "No requests yet."
        return
    verdict, shares = SizeVerdict[size.verdict.upper()], size.prefill_shares
    known = f"A larger pool would have restored {percent(shares['capacity'])} of the prefill."
    if verdict is SizeVerdict.UNKNOWN:
        known = f"{percent(shares['unknown'])} of the prefill has an unknown cause."
        known += f" A larger pool might have restored another {percent(shares['capacity'])}." * (
            shares["capacity"] > 0
        )
    yield f"{verdict.words}. {known * (verdict is not SizeVerdict.NO_PREFIX_REUSE)}"
    yield size.next_step
    for label, names in size.engines.items():
        if label != size.verdict:
            yield f"Judged alone: {SizeVerdict[label.upper()].words.lower()} for {_listed(names)}."


def _faults(present: Sequence[SeenFault], earlier: Sequence[SeenFault]) -> Iterator[str]:
    def when(fault: SeenFault) -> str:
        age_s = fault.seconds_ago
        return "since the start" if age_s is None else f"{duration(round(age_s))} ago"

    for one in present:
        where = f"{one.name}, {when(one)}, at {_listed(one.engines)}"
        yield from _part("Fault", where, f"{one.summary} {one.next_step}")
    past = ", ".join(f"{one.name} ({when(one)})" for one in earlier)
    if past or not present:
        yield from _part("Faults", "None. " * (not present) + f"Earlier: {past}." * bool(past))
