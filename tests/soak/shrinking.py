# SPDX-License-Identifier: Apache-2.0
"""Makes a failing scenario smaller, while it fails in the same way."""

import time
from collections.abc import Callable, Iterator
from typing import Any, Final

import attrs

from soak.findings import Finding
from soak.models import why_impossible
from soak.scenario import Feature, changed_fields

_OTHER_SEEDS: Final = 2
"""A change also shifts which transfers fail and how long they take, so other seeds get a try."""


def shrink(
    finding: Finding, attempt: Callable[[Any], Finding | None], seconds: float
) -> Iterator[Finding]:
    """Yields smaller and smaller findings, until no change helps or the time is over."""
    end_s = time.monotonic() + seconds

    def adopt(candidate: Any, seeds: int) -> bool:
        nonlocal finding
        if why_impossible(candidate):
            return False
        for seed in (candidate.seed, *range(seeds)):
            if time.monotonic() > end_s:
                return False
            found = attempt(attrs.evolve(candidate, seed=seed))
            if found is not None and found.kind == finding.kind:
                finding = found
                return True
        return False

    for seeds in (0, _OTHER_SEEDS):
        before = None
        while finding.scenario != before and time.monotonic() < end_s:
            before = finding.scenario
            size = len(getattr(before, "actions", ()))
            while size := size // 2:
                # From the end, because actions after the failure have no effect.
                for first in reversed(range(0, len(finding.scenario.actions), size)):
                    actions = finding.scenario.actions
                    rest = actions[:first] + actions[first + size :]
                    if adopt(attrs.evolve(finding.scenario, actions=rest), seeds):
                        yield finding
            for change in _simplifications(finding.scenario):
                candidate = change(finding.scenario)
                if candidate != finding.scenario and adopt(candidate, seeds):
                    yield finding


def _simplifications(scenario: Any) -> Iterator[Callable[[Any], Any]]:
    """Yields functions that each turn one feature off, or set one field to its default."""
    for feature in (one for one in Feature if one in getattr(scenario, "features", ())):
        yield lambda old, feature=feature: attrs.evolve(old, features=old.features - {feature})
    for path in _changed_paths(scenario):
        if path[0] not in ("actions", "features", "seed"):
            yield lambda old, path=path: _reset(old, path)
    # These depend on each other, so none of them can change alone.
    shape = ("context_ranks", "head_copies", "hosts", "ranks")
    yield lambda old: _reset_options(old, shape)
    yield lambda old: _reset_options(old, ("max_tokens", "num_blocks"))


def _changed_paths(value: Any) -> Iterator[tuple[str, ...]]:
    for name, field in changed_fields(value).items():
        yield (name,)
        if attrs.has(type(field)):
            yield from ((name, *path) for path in _changed_paths(field))


def _reset(value: Any, path: tuple[str, ...]) -> Any:
    if value is None:
        return None
    name, *rest = path
    field = _reset(getattr(value, name), tuple(rest)) if rest else getattr(type(value)(), name)
    return attrs.evolve(value, **{name: field})


def _reset_options(scenario: Any, names: tuple[str, ...]) -> Any:
    for name in names:
        scenario = _reset(scenario, ("options", name))
    return scenario
