# SPDX-License-Identifier: Apache-2.0
"""Compares the manifests of two engines, field by field.

Engines share objects only when all fields are equal (``umbp.connector.identity.namespace``).
"""

import json
from collections.abc import Mapping
from pathlib import Path
from typing import Any, Final

import attrs

from umbp.connector.identity import fields
from umbp.connector.identity.hiding import comparable, has_tag
from umbp.errors import ConfigError
from umbp.explain.files import MANIFESTS, refuse_trace
from umbp.explain.meanings import meaning_of
from umbp.utils.text_files import read_settings

_SEED: Final = "hash.seed"


@attrs.frozen
class ManifestRow:
    """A field of two manifests. ``first`` and ``second`` are its JSON values, or None if absent."""

    path: str
    first: str | None
    second: str | None
    what: str
    advice: str
    is_equal: bool


def read_manifest(path: Path) -> dict[str, Any]:
    """Returns the fields of a manifest file. Checks only that there is a field ``manifest``."""
    try:
        text = read_settings(path)[0]
    except ValueError as error:
        raise ConfigError(f"{path} cannot be read: {error}; name a file {MANIFESTS}") from error
    refuse_trace(path, text)
    try:
        found = json.loads(text)
        compare(found, found)  # It follows fewer levels than the parser does.
    except (ValueError, TypeError, KeyError, AttributeError, RecursionError):
        found = None
    if not (isinstance(found, dict) and isinstance(found.get("manifest"), dict)):
        raise ConfigError(
            f"{path} is not a manifest; name a file that an engine wrote in report_dir"
        )
    return found


def compare(first: Mapping[str, Any], second: Mapping[str, Any]) -> list[ManifestRow]:
    """Compares two manifest files. Returns a row for each field that is in either file."""
    shown = comparable(first["manifest"], second["manifest"])
    ours, theirs = (dict(fields.leaves(one)) for one in shown)
    is_random = _is_random(ours) or _is_random(theirs)
    rows = []
    for path in {**ours, **theirs}:
        meaning = meaning_of(path)
        is_equal = ours.get(path) == theirs.get(path) and not (path == _SEED and is_random)
        advice = "" if is_equal else meaning.advice
        rows.append(
            ManifestRow(path, ours.get(path), theirs.get(path), meaning.what, advice, is_equal)
        )
    # Different values may have the same tag.
    names = [json.dumps(one.get("namespace")) for one in (first, second)]
    if ours == theirs and names[0] != names[1] and any(map(has_tag, ours.values())):
        what, advice = "digest of all values", "compare the settings that --all shows as hidden"
        rows.append(ManifestRow("namespace", names[0], names[1], what, advice, is_equal=False))
    return rows


def _is_random(leaves: Mapping[str, str]) -> bool:
    """Returns whether each vLLM process hashes blocks with its own random seed."""
    algorithm = leaves.get("hash.algorithm", "")
    return algorithm.startswith('"xxhash') and leaves.get(_SEED) == '""'
