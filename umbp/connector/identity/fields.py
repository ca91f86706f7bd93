# SPDX-License-Identifier: Apache-2.0
"""Compares manifests field by field."""

import json
from collections.abc import Iterator, Mapping
from typing import Any, Final

from umbp.connector.identity.hiding import has_tag

_FIELDS_SHOWN: Final = 3
_VALUE_CHARACTERS: Final = 40
_NAMES: Final = {"hash.seed": "PYTHONHASHSEED"}


def leaves(value: Any, path: str = "") -> Iterator[tuple[str, str]]:
    """Yields the path and the JSON of each value that contains no other values."""
    items: list[tuple[str, Any]] = []
    if isinstance(value, dict):
        items = list(value.items())
    elif isinstance(value, list):
        items = [(str(index), item) for index, item in enumerate(value)]
    if not items:
        yield path, json.dumps(value)
    for name, item in items:
        yield from leaves(item, f"{path}.{name}" if path else name)


def differences(first: Mapping[str, Any], second: Mapping[str, Any]) -> dict[str, tuple[str, str]]:
    """Returns the JSON of both values of each nested field that differs, by its dotted path."""
    ours, theirs = dict(leaves(first)), dict(leaves(second))
    return {
        path: (ours.get(path, "unset"), theirs.get(path, "unset"))
        for path in ours | theirs
        if ours.get(path) != theirs.get(path)
    }


def name_differences(fields: Mapping[str, tuple[str, str]], where: str, here: str = "here") -> str:
    """Names the first of these ``differences`` in a phrase. ``where`` places each second value."""
    if "vllm" in fields:
        fields = {"vllm": fields["vllm"]}  # Nothing else would help, and much else follows.
    named = [
        path
        if path.startswith("weights.") or has_tag(ours + theirs)
        else f"{_NAMES.get(path, path)} ({ours[:_VALUE_CHARACTERS]} {here}, "
        f"{theirs[:_VALUE_CHARACTERS]} {where})"
        for path, (ours, theirs) in fields.items()
    ]
    more = f" and {len(named) - _FIELDS_SHOWN} more" if len(named) > _FIELDS_SHOWN else ""
    return ", ".join(named[:_FIELDS_SHOWN]) + more
