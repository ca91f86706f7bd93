# SPDX-License-Identifier: Apache-2.0
"""Finds backends by the names of their entry points, in the group ``umbp.backends``.

umbp imports a backend's module only when that backend is used. If two distributions have a backend
of the same name, neither can be used.
"""

import difflib
import importlib.metadata
import inspect
import re
from typing import Any, Final, cast

import attrs

from umbp.backends.base import BACKEND_API, Backend
from umbp.errors import ConfigError
from umbp.utils.text import one_line

ENTRY_POINT_GROUP: Final = "umbp.backends"


_HINTS: Final = {
    **dict.fromkeys(
        ("disk", "ssd", "nvme", "file", "files", "fs", "filesystem", "storage"),
        'for a disk, use "memory" with options disk_path and disk_capacity_bytes; ',
    ),
    **dict.fromkeys(("cpu", "host", "ram", "dram"), 'for host memory, use "memory"; '),
    **dict.fromkeys(("mori", "umbp"), "MORI's backends are embedded, standalone and distributed; "),
}
"""Advice for users who name a kind of storage or a library, and not a backend."""


@attrs.frozen(order=True)
class InstalledBackend:
    """An installed backend. ``target`` names its class as ``module:attribute``."""

    name: str
    distribution: str
    version: str
    target: str

    def __str__(self) -> str:
        return f"{self.name} ({self.distribution} {self.version})"


def installed_backends() -> list[InstalledBackend]:
    """Returns the installed backends, sorted by name, then by distribution."""
    return sorted(backend for backend, _ in _entries())


def find_backend(name: str) -> type[Backend]:
    """Imports a backend and returns its class. Raises ``ConfigError`` if umbp cannot use it."""
    found = [(backend, entry) for backend, entry in _entries() if backend.name == name]
    if not found:
        installed = installed_backends()
        known = ", ".join(map(str, installed))
        near = difflib.get_close_matches(name, [backend.name for backend in installed], n=1)
        hint = _HINTS.get(name.lower(), f"did you mean {near[0]}? " if near else "")
        # An address in place of a name may have a password.
        shown = repr(name) if re.fullmatch(r"[\w .-]{0,30}", name) else "a name"
        raise ConfigError(
            f"option backend is {shown}, which is not installed; "
            + hint
            + f"installed: {known or 'none, so reinstall umbp'}"
        )
    if len(found) > 1:
        first, second = sorted(backend for backend, _ in found)[:2]
        raise ConfigError(
            f"option backend is {name!r}, which both {first.distribution} {first.version} and "
            f"{second.distribution} {second.version} offer; uninstall one of them"
        )
    backend, entry = found[0]
    loaded = _load(backend, entry)
    _check(backend, loaded)
    return cast("type[Backend]", loaded)


def _entries() -> list[tuple[InstalledBackend, importlib.metadata.EntryPoint]]:
    entries = []
    for entry in importlib.metadata.entry_points(group=ENTRY_POINT_GROUP):
        distribution, version = "?", "?"
        if entry.dist is not None:
            distribution, version = entry.dist.metadata["Name"], entry.dist.version
        entries.append((InstalledBackend(entry.name, distribution, version, entry.value), entry))
    return entries


def _load(backend: InstalledBackend, entry: importlib.metadata.EntryPoint) -> Any:
    try:
        return entry.load()
    except ImportError as error:
        what = f"the module {error.name}" if error.name else "what is missing"
        raise ConfigError(
            f"backend {backend} cannot be imported: {one_line(error)}; install {what}, "
            f"or reinstall {backend.distribution}"
        ) from error
    except Exception as error:  # A third party's module may raise anything.
        raise ConfigError(
            f"backend {backend} cannot be loaded from {backend.target}: "
            f"{type(error).__name__}: {one_line(error)}; reinstall {backend.distribution}"
        ) from error


def _check(backend: InstalledBackend, loaded: Any) -> None:
    """Raises ``ConfigError`` if a class is not a backend for this version of umbp."""
    is_backend = isinstance(loaded, type) and issubclass(loaded, Backend)
    if not is_backend or loaded.api != BACKEND_API:
        raise ConfigError(
            f"backend {backend} does not follow api {BACKEND_API} of umbp, its api is "
            f"{getattr(loaded, 'api', None)}; install another version of {backend.distribution}, "
            f"or derive {backend.target} from umbp.backends.base.Backend and set api = "
            f"{BACKEND_API}"
        )
    if inspect.isabstract(loaded):
        missing = ", ".join(sorted(loaded.__abstractmethods__))
        raise ConfigError(
            f"backend {backend}: {backend.target} lacks {missing}; "
            f"install another version of {backend.distribution}"
        )
