# SPDX-License-Identifier: Apache-2.0
"""Tells the manifests of releases before 0.16 from today's, and says who may adopt their KV.

Any of them may have stored the KV of a plugin or a program under an ordinary engine's name.
"""

from collections.abc import Mapping
from typing import Any, Final

from umbp.connector.vllm_compat.release import version_in

FIXES: Final = 2
"""The manifest's field ``fixes``. A higher number makes all stored KV a miss, in every backend."""

HOW_TO_ADOPT: Final = (
    'if you ran no plugin or program that changed the model, set "disk_adopt": true to restore it '
    "(see docs/upgrade.md)"
)

_NEW: Final = frozenset({"fixes", "patches", "layers", "plugins"})
"""The fields that no release before 0.15 has. That one may have the first two."""


def is_earlier(manifest: Mapping[str, Any]) -> bool:
    """Returns whether a release before 0.16 has made this manifest of a disk or a shared pool."""
    return manifest.get("fixes") in (None, 1)


def as_of_0_14(manifest: Mapping[str, Any]) -> dict[str, Any]:
    """Returns the manifest that umbp 0.14 gave an equal engine."""
    found = {name: one for name, one in manifest.items() if name not in _NEW}
    if "vllm" in found:
        found["vllm"] = version_in(found["vllm"])
    if isinstance(ranks := manifest.get("other_ranks"), dict):
        found["other_ranks"] = {at: one for at, one in ranks.items() if _field(at) not in _NEW}
    return found


def as_of_0_15(manifest: Mapping[str, Any], label: Mapping[str, Any]) -> dict[str, Any]:
    """Returns ``as_of_0_14``, with the fields that umbp 0.15 has added to ``label``.

    That release found fewer patches, so its record of them cannot be compared with today's. But an
    engine without any takes none.
    """
    found = as_of_0_14(manifest)
    if label.get("fixes") == 1:
        found["fixes"] = 1
    if "patches" in manifest or _ranks_patches(manifest):
        found |= {"patches": label["patches"]} if "patches" in label else {}
        if "other_ranks" in found:
            found["other_ranks"] |= _ranks_patches(label)
    return found


def _ranks_patches(manifest: Mapping[str, Any]) -> dict[str, Any]:
    ranks = manifest.get("other_ranks")
    items = ranks.items() if isinstance(ranks, dict) else ()
    return {at: one for at, one in items if _field(at) == "patches"}


def _field(path: str) -> str:
    """Returns the field of a path in ``other_ranks``, such as ``1.plugins.name``."""
    return path.partition(".")[2].partition(".")[0]
