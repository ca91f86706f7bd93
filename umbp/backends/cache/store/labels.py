# SPDX-License-Identifier: Apache-2.0
"""What each namespace in a store stands for, and the removal of what dead namespaces leave."""

import contextlib
import logging
import re
from collections.abc import Collection, Mapping
from typing import Any, Final

import msgspec

from umbp.backends.cache.disk.formats import WRITERS
from umbp.backends.cache.store import epochs, pace
from umbp.backends.cache.store.listing import AGE_MAX_S
from umbp.backends.cache.store.objects import Objects
from umbp.utils.threads import Thread

logger = logging.getLogger(__name__)

FOLDER: Final = "manifests"

_NAMESPACE: Final = re.compile(r"[a-z]+/([0-9a-f]{32})")


class Label(msgspec.Struct, frozen=True):
    model: str = ""
    manifest: dict[str, Any] | None = None


def save_label(objects: Objects, namespace: bytes, manifest: Mapping[str, Any], model: str) -> None:
    """Writes a namespace's label in the background. A store that is down gets none."""
    fields = {name: one for name, one in manifest.items() if name != WRITERS}

    def save() -> None:
        try:
            objects.put(f"{FOLDER}/{namespace.hex()}", msgspec.json.encode(Label(model, fields)))
        except OSError as error:
            logger.debug("the store has got no manifest: %s", error)

    Thread(save, "umbp-store-label").start()


def read_label(objects: Objects, namespace: str) -> Label:
    with contextlib.suppress(FileNotFoundError, msgspec.MsgspecError, UnicodeDecodeError):
        return msgspec.json.decode(objects.get(f"{FOLDER}/{namespace}"), type=Label)
    return Label()


def namespace_objects(objects: Objects) -> dict[str, dict[str, float]]:
    """Returns when each namespace's token, rate and label were written, by namespace and path."""
    found: dict[str, dict[str, float]] = {}
    for folder in (epochs.FOLDER, pace.FOLDER, FOLDER):
        for path, written_s in objects.modified_s(folder).items():
            if name := _NAMESPACE.fullmatch(path):
                found.setdefault(name[1], {})[path] = written_s
    return found


def remove_dead(objects: Objects, with_packs: Collection[str]) -> None:
    """Deletes the records of engines that have ended, and the objects of unused namespaces.

    ``with_packs`` has the first eight hex digits of the namespaces that have packs.
    """
    records = epochs.record_times(objects)
    now_s = max(records.values(), default=0.0)  # This host's clock may differ from the storage's.
    dead = [path for path, renewed_s in records.items() if now_s > renewed_s + epochs.DEAD_S]
    in_use = set(map(epochs.namespace_of, records))
    for namespace, times in namespace_objects(objects).items():
        is_used = namespace in in_use or namespace[:8] in with_packs
        if not is_used and now_s > max(times.values()) + AGE_MAX_S:
            dead += times
    if dead:
        objects.delete(dead)
