# SPDX-License-Identifier: Apache-2.0
"""Makes a failing scenario smaller, while it fails in the same way."""

import time
from collections.abc import Callable, Iterator
from typing import Any, Final

import attrs

from soak.actions import is_on
from soak.findings import Finding
from soak.models import why_impossible
from soak.scenario import Feature, Scenario, changed_fields

_OTHER_SEEDS: Final = 2
"""A change also shifts which transfers fail and how long they take, so other seeds get a try."""
_TOGETHER: Final = (("context_ranks", "head_copies", "hosts", "ranks"), ("hosts", "pp_size"))
"""These options depend on each other, so often none of them can change alone."""

Change = Callable[[Scenario], Scenario]


def shrink(
    finding: Finding, attempt: Callable[[Scenario], Finding | None], seconds: float
) -> Iterator[Finding]:
    """Yields smaller and smaller findings, until no change helps or the time is over."""
    end_s = time.monotonic() + seconds
    for other_seeds in (0, _OTHER_SEEDS):
        before = None
        while finding.scenario != before:
            before = finding.scenario
            for change in _changes(before):
                candidate = change(finding.scenario)
                if candidate == finding.scenario or why_impossible(candidate):
                    continue
                for seed in (candidate.seed, *range(other_seeds)):
                    if time.monotonic() > end_s:
                        return
                    found = attempt(attrs.evolve(candidate, seed=seed))
                    if found is not None and found.kind == finding.kind:
                        yield (finding := found)
                        break


def _changes(scenario: Scenario) -> Iterator[Change]:
    """Yields one round of changes. Those that make later tries much faster come first."""
    yield lambda old: attrs.evolve(
        old, actions=[one for one in old.actions if is_on(one.kind, old.features)]
    )
    count = len(scenario.actions)
    for parts in (2, 4, 8):
        yield from _cuts(count, -(-count // parts))
    for feature in (one for one in Feature if one in scenario.features):
        yield lambda old, feature=feature: attrs.evolve(old, features=old.features - {feature})
    for names in _TOGETHER:
        yield lambda old, names=names: _reset_all(old, [("options", name) for name in names])
    for path in _changed_paths(scenario):
        if path[0] not in ("actions", "features", "seed"):
            yield lambda old, path=path: _reset(old, path)
    for size in (4, 2, 1):
        yield from _cuts(count, size)


def _cuts(count: int, size: int) -> Iterator[Change]:
    """Cuts from the end, because actions after the failure have no effect."""
    for first in reversed(range(0, count, max(1, size))):
        yield lambda old, first=first: attrs.evolve(
            old, actions=old.actions[:first] + old.actions[first + size :]
        )


def _changed_paths(value: Any) -> Iterator[tuple[str, ...]]:
    for name, field in changed_fields(value).items():
        yield (name,)
        if attrs.has(type(field)):
            yield from ((name, *path) for path in _changed_paths(field))


def _reset(value: Any, path: tuple[str, ...]) -> Any:
    """Sets a field to its default. ``path`` leads to it through attrs values."""
    if value is None:
        return None
    name, *rest = path
    field = _reset(getattr(value, name), tuple(rest)) if rest else getattr(type(value)(), name)
    return attrs.evolve(value, **{name: field})


def _reset_all(scenario: Scenario, paths: list[tuple[str, ...]]) -> Scenario:
    for path in paths:
        scenario = _reset(scenario, path)
    return scenario
