# SPDX-License-Identifier: Apache-2.0
"""Keeps the requests of one engine, in a log that has several models."""

from collections import Counter
from collections.abc import Sequence
from typing import Final

from umbp.sizing.log import BadLog, LogEntry, Notes

_SHOWN: Final = 5


def of_one_engine(entries: list[LogEntry], names: str, notes: Notes) -> list[LogEntry]:
    """``names`` lists the engine's models, with commas. If it is empty, all requests stay."""
    counts = _counts(entries)
    if not names.strip(", "):
        if len(counts) > 1:
            notes.warn_of_misreading(
                f"the log has {len(counts):,} models, {_listed(counts)}, and the result counts all "
                "their requests as those of one engine; name your engine's model with "
                "--only-model, or its models with commas between them"
            )
        return entries
    if not counts:
        raise BadLog(f"names no model in a field such as 'model'; omit --only-model {names!r}")
    known = set(map(str.casefold, counts))
    parts = [names] if names.casefold() in known else list(map(str.strip, names.split(",")))
    for name in filter(None, parts):
        if name.casefold() not in known:
            raise BadLog(f"has no request for --only-model {name!r}; it has {_listed(counts)}")
    wanted, kept = set(map(str.casefold, parts)), []
    for entry in entries:
        if entry.model is None:
            notes.skip(entry.number, "the request names no model")
        elif entry.model.casefold() in wanted:
            kept.append(entry)
        else:
            notes.skip(entry.number, "the request is for another model")
    return kept


def _counts(entries: Sequence[LogEntry]) -> Counter[str]:
    """Counts the requests of each model, under its first spelling."""
    spellings: dict[str, str] = {}
    models = (entry.model for entry in entries if entry.model is not None)
    return Counter(spellings.setdefault(model.casefold(), model) for model in models)


def _listed(counts: Counter[str]) -> str:
    shown = [f"{name!r:.120} ({count:,})" for name, count in counts.most_common(_SHOWN)]
    return ", ".join(shown) + " and others" * (len(counts) > _SHOWN)
