# SPDX-License-Identifier: Apache-2.0
"""Compares an engine with the KV on its disk, and implements the option ``disk_adopt``."""

import copy
import hashlib
import logging
from collections.abc import Sequence
from pathlib import Path
from typing import Any, Final

from umbp.backends.base import StoredNamespace
from umbp.connector.config import ConnectorConfig
from umbp.connector.identity.fields import differences
from umbp.connector.namespace import digest, model_parts
from umbp.options import format_size

logger = logging.getLogger(__name__)

_FIELDS_SHOWN: Final = 3
_VALUE_CHARACTERS: Final = 40

# umbp 0.1 has put these into the keys of existing disks, so they must never change.
_SAMPLED_SUFFIXES: Final = (".safetensors", ".bin", ".pt", ".pth", ".gguf")
_SAMPLE_BYTES: Final = 1 << 16
_SAMPLES: Final = 8


def choose_namespace(
    config: ConnectorConfig, manifest: dict[str, Any], configured: dict[str, Any], vllm_config: Any
) -> tuple[bytes, str]:
    """Returns the engine's namespace, and what the start line says about the disk."""
    namespace = digest(manifest)
    stored = config.backend.list_kv_on_disk(config.backend_options, config.dp_index)
    if stored is None:
        return namespace, ""
    if stored:
        earlier = earlier_namespace(configured, vllm_config)
        if _adopts(stored, earlier, manifest, is_wanted=config.options.disk_adopt):
            namespace = earlier
    model = vllm_config.model_config
    name = model.model_weights or model.model
    config.backend.label_kv_on_disk(config.backend_options, namespace, manifest, name)
    return namespace, f"; {_usable(stored, namespace, manifest)}"


def _adopts(
    stored: Sequence[StoredNamespace], earlier: bytes, manifest: dict[str, Any], *, is_wanted: bool
) -> bool:
    """Returns whether to use the keys of umbp 0.1, and logs why.

    The first engine that adopts KV leaves its manifest there. So an option that stays in a
    configuration cannot hand this KV to other weights later.
    """
    found = [one for one in stored if one.namespace == earlier]
    if not found or any(one.manifest not in (None, manifest) for one in found):
        if is_wanted:
            logger.info("option disk_adopt has no effect: umbp 0.1 left no KV for this engine")
        return False
    size = format_size(sum(one.size_bytes for one in found))
    if is_wanted:
        logger.warning(
            "option disk_adopt is true: serving %s of KV from umbp 0.1, which did not record the "
            "weights and settings that computed it",
            size,
        )
    else:
        logger.warning(
            "%s of KV on disk is from umbp 0.1, which did not record the weights and settings that "
            'computed it; if neither has changed, set "disk_adopt": true to serve it',
            size,
        )
    return is_wanted


def _usable(stored: Sequence[StoredNamespace], namespace: bytes, manifest: dict[str, Any]) -> str:
    if not stored:
        return "no KV on disk yet"
    total = format_size(sum(one.size_bytes for one in stored))
    if usable := sum(one.size_bytes for one in stored if one.namespace == namespace):
        return f"can use {format_size(usable)} of {total} on disk"
    others = [differences(manifest, one.manifest) for one in stored if one.manifest]
    nearest = min(others, key=len, default=None)
    if not nearest:
        return f"can use none of {total} on disk, which is from umbp 0.1 or has lost its manifest"
    fields = [
        path
        if path.startswith("weights.")
        else f"{path} ({ours[:_VALUE_CHARACTERS]} here, {theirs[:_VALUE_CHARACTERS]} on disk)"
        for path, (ours, theirs) in nearest.items()
    ]
    more = f" and {len(fields) - _FIELDS_SHOWN} more" if len(fields) > _FIELDS_SHOWN else ""
    shown = ", ".join(fields[:_FIELDS_SHOWN])
    return f"can use none of {total} on disk, which differs in {shown}{more}"


def earlier_namespace(configured: dict[str, Any], vllm_config: Any) -> bytes:
    """Returns the namespace that umbp 0.1 gave this engine."""
    manifest = copy.deepcopy(configured)
    for part, model in model_parts(manifest, vllm_config).values():
        part["weights"] = _sampled_digest(Path(model.model))
    return digest(manifest)


def _sampled_digest(folder: Path) -> str:
    if not folder.is_dir():
        return ""
    sampled = hashlib.sha256()
    for file in sorted(one for one in folder.iterdir() if one.suffix in _SAMPLED_SUFFIXES):
        size = file.stat().st_size
        sampled.update(f"{file.name}:{size};".encode())
        step = max(_SAMPLE_BYTES, size // _SAMPLES)
        with file.open("rb") as stream:
            for offset in (*range(0, size, step), max(0, size - _SAMPLE_BYTES)):
                stream.seek(offset)
                sampled.update(stream.read(_SAMPLE_BYTES))
    return sampled.hexdigest()[:32]
