# SPDX-License-Identifier: Apache-2.0
"""Gives each engine a row, and marks what sets it apart from the other engines of its model."""

import enum
import statistics
from collections import Counter
from collections.abc import Callable, Iterator, Sequence, Set
from typing import Final

import attrs

from umbp.connector.reporting.figures import recent_tokens
from umbp.connector.reporting.metric_table import ALONE
from umbp.status.engines import Engine

_TOKENS_MIN: Final = 1000
"""The prompt tokens below which an engine's traffic says nothing."""

_RESTORED_MIN: Final = 0.05
"""What the others must restore, for an engine that restores nothing to stand out."""

_PREFILL_GAP: Final = 0.25
"""By what share of its prompt tokens an engine must prefill more than the others."""


class Mark(str, enum.Enum):
    """What sets an engine apart. Each is a fact, and none names a cause."""

    FAULT = "has a fault"
    ALONE = "shares no KV"
    VERSION = "other version"
    NAMESPACE = "other namespace"
    BACKEND = "other backend"
    NO_REQUESTS = "gets no requests"
    NO_LOOKUPS = "looks nothing up"
    NO_STORES = "stores nothing"
    NO_RESTORES = "restores nothing"
    PREFILL = "prefills more"


@attrs.frozen
class Replica:
    """One engine. ``version`` and ``namespace`` are empty before umbp 0.18.

    ``prompt_tokens`` are those of the last hour of traffic, or before 0.15 all since the start.
    """

    name: str
    model: str
    backend: str
    version: str
    namespace: str
    prompt_tokens: dict[str, int]
    marks: list[Mark] = attrs.Factory(list)

    @property
    def total(self) -> int:
        return sum(self.prompt_tokens.values())

    def share(self, *sources: str) -> float:
        return sum(self.prompt_tokens[one] for one in sources) / (self.total or 1)

    @property
    def restored_share(self) -> float:
        return self.share("pool", "disk")


def replicas_of(engines: Sequence[Engine], faulty: Set[str]) -> list[Replica]:
    """Returns a row for each engine. ``faulty`` has the names of those with a present fault."""
    rows = [_row(one, is_faulty=one.name in faulty) for one in engines]
    for model in {one.model for one in rows}:
        _compare([one for one in rows if one.model == model])
    return rows


def _row(engine: Engine, *, is_faulty: bool) -> Replica:
    values, version, namespace = engine.values, engine.info.version, engine.info.namespace
    tokens = recent_tokens(values) if engine.sums_up else engine.tokens
    row = Replica(engine.name, engine.model, engine.backend, version, namespace, dict(tokens))
    is_unused = row.total >= _TOKENS_MIN and not values["tokens_restored"]
    facts = {
        Mark.FAULT: is_faulty,
        Mark.ALONE: values[ALONE],
        Mark.NO_LOOKUPS: is_unused and values.get("lookups") == 0,
        Mark.NO_STORES: is_unused and values.get("tokens_stored") == 0,
    }
    row.marks.extend(mark for mark, holds in facts.items() if holds)
    return row


def _compare(rows: Sequence[Replica]) -> None:
    # A random namespace has a mark of its own, and an old release tells none.
    named = [one for one in rows if one.namespace and Mark.ALONE not in one.marks]
    for mark, among, value in (
        (Mark.VERSION, rows, lambda one: one.version),
        (Mark.NAMESPACE, named, lambda one: one.namespace),
        (Mark.BACKEND, rows, lambda one: one.backend),
    ):
        for one in _minority(among, value):
            one.marks.append(mark)
    if not (busy := [one for one in rows if one.total >= _TOKENS_MIN]):
        return
    for one in rows:
        if not one.total:
            one.marks.append(Mark.NO_REQUESTS)
    # Of two engines, the better one is the measure.
    restored = statistics.median_high(one.restored_share for one in busy)
    prefilled = statistics.median_low(one.share("prefill") for one in busy)
    for one in busy:
        if not one.restored_share and restored >= _RESTORED_MIN:
            one.marks.append(Mark.NO_RESTORES)
        if one.share("prefill") >= prefilled + _PREFILL_GAP:
            one.marks.append(Mark.PREFILL)


def _minority(rows: Sequence[Replica], value: Callable[[Replica], str]) -> Iterator[Replica]:
    """Yields those whose value is not the commonest. If two values are as common, that is all."""
    counts = Counter(map(value, rows)).most_common(2)
    if len(counts) > 1:
        usual = counts[0][0] if counts[0][1] > counts[1][1] else None
        yield from (one for one in rows if value(one) != usual)
