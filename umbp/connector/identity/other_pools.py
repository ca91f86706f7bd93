# SPDX-License-Identifier: Apache-2.0
"""Tells an engine with backend ``shared`` why it starts a pool beside those of its host.

Without option ``address``, each namespace and each disk or store has a server of its own. So one
unequal setting doubles the memory in use. Engines leave their manifest beside their socket.
"""

import contextlib
import json
import logging
from collections.abc import Mapping
from typing import Any, Final, NamedTuple

from umbp.backends.sharing.address import Address, default_servers
from umbp.backends.sharing.checks import promised_bytes
from umbp.backends.sharing.place import Place
from umbp.backends.sharing.settings import PoolSettings
from umbp.connector.identity.fields import differences, name_differences
from umbp.connector.identity.hiding import comparable
from umbp.errors import ConfigError
from umbp.machine import limits
from umbp.options import format_size
from umbp.utils.private_files import replace_file

logger = logging.getLogger(__name__)

_MANIFEST: Final = "manifest.json"


class _Other(NamedTuple):
    """A running server. ``fields`` is None if its engines have left no manifest."""

    address: Address
    settings: PoolSettings
    fields: dict[str, tuple[str, str]] | None

    @property
    def is_other_model(self) -> bool:
        names = self.fields or ()
        return "model.config" in names and any(name.startswith("weights.") for name in names)

    @property
    def remedy(self) -> str:
        is_other_release = "fixes" in (self.fields or ())
        return (
            "upgrade its engines, too" if is_other_release else "give both engines equal settings"
        )

    def __str__(self) -> str:
        pool = f"the pool of {format_size(self.settings.capacity_bytes)} at {self.address}"
        if self.is_other_model:
            return f"{pool} is for another model"
        if self.fields is None:
            return f"{pool} has not said for which model and settings it is"
        if "fixes" in self.fields:
            return f"{pool} is for another release of umbp"
        shown = name_differences(self.fields, "there") or "a setting whose value umbp hides"
        return f"{pool} differs in {shown}"


class OwnPool:
    """The pool that an engine is about to start or join. ``manifest`` has no credentials.

    Attributes:
        is_new: Whether no server runs for this engine yet.
    """

    def __init__(self, place: Place, namespace: bytes, manifest: Mapping[str, Any]) -> None:
        self._address, self._own, self.is_new = place
        self._namespace, self._manifest = namespace, manifest

    def check_memory(self) -> None:
        """Raises ``ConfigError`` if the host has no room for this pool beside the running ones.

        The check before the model loads had to assume that the engine joins one of them.
        """
        own, others, memory = self._own, self._others(), limits.memory_limits()
        if own is None or not others or not memory or own.gets_huge_pages():
            return
        # A pool takes its pages only as they are used, so the available memory does not show it.
        running = promised_bytes([one.settings for one in others])
        room = max(0, min(memory.available_bytes, memory.host_bytes - running))
        if own.capacity_bytes > room:
            raise ConfigError(
                f"option capacity_bytes is {format_size(own.capacity_bytes)}, but this engine "
                f"needs a pool of its own, and the running ones leave {format_size(room)}: "
                f"{others[0]}; {others[0].remedy}, or lower capacity_bytes"
            )
        dangers = memory.dangers_of_placement(own.capacity_bytes)
        if (all_bytes := running + own.capacity_bytes) > limits.advised(memory.total_bytes):
            sizes = f"{format_size(all_bytes)} of {format_size(memory.total_bytes)} of memory"
            dangers.append((f"the pools of this host take {sizes}", "lower capacity_bytes"))
        for danger in dangers:
            logger.warning("%s; %s", *danger)

    def announce(self) -> None:
        """Leaves the manifest for later engines, and logs how the nearest other pool differs.

        Call it once the server runs, so that one of two engines that start at once sees the other.
        """
        if self._own is None:
            return
        report = {"namespace": self._namespace.hex(), "manifest": self._manifest}
        with contextlib.suppress(OSError):
            replace_file(self._address.beside(_MANIFEST), json.dumps(report))
        if not (others := self._others()):
            return
        size = format_size(self._own.capacity_bytes)
        nth = "a second" if len(others) == 1 else "yet another"
        line = f"this engine has started {nth} pool on this host, of {size}: {others[0]}"
        if others[0].is_other_model:
            logger.info("%s", line)
        else:
            logger.warning("%s; to share one pool and its KV, %s", line, others[0].remedy)

    def _others(self) -> list[_Other]:
        """Returns the servers beside a new one at a default address, the most similar first."""
        if self._own is None or not self.is_new:
            return []
        others = [
            _Other(address, settings, self._differences(address, settings, self._own))
            for address in default_servers()
            if address != self._address and (settings := PoolSettings.read(address))
        ]
        return sorted(
            others, key=lambda one: (one.is_other_model, one.fields is None, len(one.fields or ()))
        )

    def _differences(
        self, address: Address, theirs: PoolSettings, ours: PoolSettings
    ) -> dict[str, tuple[str, str]] | None:
        tiers = differences(
            *({"disk_path": one.disk_path, "store_url": one.store_url} for one in (ours, theirs))
        )
        try:
            manifest = json.loads(address.beside(_MANIFEST).read_bytes())["manifest"]
        except (OSError, ValueError, LookupError, TypeError):
            return tiers or None
        return tiers | differences(*comparable(self._manifest, manifest))
