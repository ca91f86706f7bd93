# SPDX-License-Identifier: Apache-2.0
"""Shows, resets and deletes the KV in a store, for ``umbp disk`` and ``umbp reset``."""

import itertools
import os
import re
import sys
import time
from collections.abc import Callable, Sequence
from functools import partial
from pathlib import Path
from typing import Any, Final, TypeVar

import attrs

from umbp.backends.cache.store import epochs, folder, labels, packs
from umbp.backends.cache.store.epochs import Record, Reset, Tokens
from umbp.backends.cache.store.packs import Pack
from umbp.backends.cache.store.url import StoreUrl, is_store_url
from umbp.errors import BackendError, ConfigError
from umbp.options import format_size
from umbp.stored.inventory import ago, print_table
from umbp.stored.removal import IN_USE
from umbp.utils.console import print_json, say
from umbp.utils.shell import shell_word
from umbp.utils.timeouts import bounded_call

T = TypeVar("T")

_COLUMNS: Final = ("model", "namespace", "objects", "packs", "size", "engines", "last written")
_CALL_S: Final = 30.0
"""How long one batch of work may take. A mount may hang."""

_BATCH: Final = 2000
_PROGRESS_S: Final = 5.0
_SHORT_CHARS: Final = 8


@attrs.define
class _Stored:
    """The packs of one namespace, and the engines that use it.

    ``namespace`` is in hex. It has only the digits of a pack's name if the store has lost the rest.
    """

    namespace: str
    model: str = ""
    is_current: bool = True
    engines: list[str] = attrs.Factory(list)
    paths: list[str] = attrs.Factory(list)
    object_count: int = 0
    size_bytes: int = 0
    written_ms: int = 0

    def add(self, path: str, pack: Pack) -> None:
        self.paths.append(path)
        self.object_count += pack.block_count
        self.size_bytes += pack.size_bytes
        self.written_ms = max(self.written_ms, pack.stamp_ms)

    def cells(self) -> tuple[str, ...]:
        return (
            self.model or "unknown",
            self.namespace[:12],
            f"{self.object_count:,}",
            f"{len(self.paths):,}",
            format_size(self.size_bytes),
            str(len(self.engines)),
            ago(self.written_ms / 1000) if self.paths else "",
            IN_USE if self.engines else "" if self.is_current else "from before a reset",
        )

    def as_json(self, url: StoreUrl) -> dict[str, Any]:
        return {
            "store": str(url),
            "model": self.model or None,
            "namespace": self.namespace,
            "objects": self.object_count,
            "packs": len(self.paths),
            "size_bytes": self.size_bytes,
            "last_used_s": self.written_ms // 1000 or None,
            "is_in_use": bool(self.engines),
            "is_current": self.is_current,
            "engines": self.engines,
        }


def refuse_server_url(given: str, name: str) -> None:
    """Raises ``ConfigError`` for the URL of a server, which would pass for an empty folder."""
    is_like_url = re.match(r"(?i)(?!(unix|file|s3):)\w+://|[^/]+:\d+(/|$)", given)
    if is_like_url and not os.path.exists(given):
        raise ConfigError(
            f"{name} looks like the URL of a server, which this command cannot reach; run it on "
            "the engine's host, and name the value of an option, such as disk_path or store_url"
        )


def find_store(given: str, name: str) -> StoreUrl | None:
    """Returns the store that an argument names by its URL, or as a folder that has one."""
    if is_store_url(given):
        return StoreUrl.parse(given, name)
    path = Path(given).expanduser().absolute()
    folders = _bounded(lambda: list(path.glob(f"{folder.NAME}*")), given)
    return StoreUrl.parse(str(path), name) if folders else None


class Store:
    """A store, as a command uses it. Methods raise ``ConfigError`` if it fails or hangs."""

    def __init__(self, url: StoreUrl) -> None:
        self.url = url
        self._objects = url.open()
        self._shown_s = time.monotonic()

    @property
    def exists(self) -> bool:
        """Whether an engine of this user has been here."""
        found = (self._objects.paths(one) for one in (epochs.FOLDER, packs.FOLDER))
        return self._call(lambda: any(itertools.chain(*found)))

    def other_users(self) -> list[Path]:
        """Returns the folders that other users have on the same volume."""
        if not isinstance(own := self._objects, folder.Folder):
            return []
        found = self._call(lambda: sorted(own.path.parent.glob(f"{folder.NAME}*")))
        return [one for one in found if one != own.path]

    def reset(self, timeout_s: float) -> list[Record]:
        """Ends all epochs, and returns the engines once they have confirmed that.

        Raises ``BackendError`` if some have not.
        """
        reset = self._call(partial(Reset, self._objects, epochs.ALL))
        try:
            work = partial(reset.await_engines, time.monotonic() + timeout_s)
            return bounded_call(work, timeout_s + _CALL_S, "the store has not answered")
        except OSError as error:
            raise BackendError(f"its engines cannot be listed: {error.strerror}") from error

    def survey(self) -> list[_Stored]:
        """Returns what each namespace has in its present epoch, and from before a reset."""
        objects, found = self._objects, self._list()
        records = self._call(lambda: epochs.living_records(objects, time.time()))
        names = {*self._call(lambda: labels.namespace_objects(objects))}
        present: dict[str, _Stored] = {}
        for name in sorted(names | set(map(epochs.namespace_of, records))):
            tokens = self._call(partial(Tokens.read, objects, bytes.fromhex(name)))
            model = self._call(partial(labels.read_label, objects, name)).model
            engines = [str(one) for at, one in records.items() if epochs.namespace_of(at) == name]
            scope = packs.short_scope(bytes.fromhex(name) + tokens.epoch.to_bytes(8, "big"))
            present[scope] = _Stored(name, model, engines=sorted(engines))
        ended = {
            scope[:_SHORT_CHARS]: _Stored(one.namespace, one.model, is_current=False)
            for scope, one in present.items()
        }
        for path, pack in found.items():
            if (row := present.get(pack.scope)) is None:
                short = pack.scope[:_SHORT_CHARS]
                row = ended.setdefault(short, _Stored(short, is_current=False))
            row.add(path, pack)
        rows = [one for one in (*present.values(), *ended.values()) if one.paths or one.engines]
        return sorted(rows, key=lambda one: -one.written_ms)

    def delete(self, rows: Sequence[_Stored]) -> int:
        """Deletes the packs of these rows, and returns their size."""
        paths = [path for one in rows for path in one.paths]
        for first in range(0, len(paths), _BATCH):
            self._call(partial(self._objects.delete, paths[first : first + _BATCH]))
            self._show(f"deleted {first + _BATCH:,} of {len(paths):,} packs")
        return sum(one.size_bytes for one in rows)

    def _list(self) -> dict[str, Pack]:
        paths = self._objects.paths(packs.FOLDER)
        found: dict[str, Pack] = {}
        while some := self._call(lambda: list(itertools.islice(paths, _BATCH))):
            found |= {path: pack for path in some if (pack := Pack.parse(path))}
            self._show(f"listed {len(found):,} packs")
        return found

    def _show(self, progress: str) -> None:
        if time.monotonic() > self._shown_s + _PROGRESS_S:
            self._shown_s = time.monotonic()
            say(progress, file=sys.stderr)

    def _call(self, work: Callable[[], T]) -> T:
        return _bounded(work, self.url)


def show_or_remove(url: StoreUrl, *, removes: bool, namespace: str, as_json: bool) -> int:
    """Prints or deletes the KV in a store, or that of one ``namespace`` in it.

    Returns 1 if it should delete, and has deleted nothing because engines use the KV.
    """
    store = Store(url)
    if not store.exists:
        others = "; run this command as the engine's user" * bool(store.other_users())
        raise ConfigError(f"{url} has no KV of umbp{others or '; give the value of store_url'}")
    rows = [one for one in store.survey() if one.namespace.startswith(namespace.lower())]
    if namespace and (count := len({one.namespace for one in rows})) != 1:
        problem = f"{count} namespaces begin so" if count else "the store has no such KV"
        raise ConfigError(
            f"--namespace {namespace}: {problem}; without flags, this command lists them"
        )
    if removes:
        return _remove(store, rows, as_json=as_json)
    if as_json:
        print_json([one.as_json(url) for one in rows])
    elif rows:
        print_table((*_COLUMNS, "note"), [one.cells() for one in rows])
        say(f"{format_size(sum(one.size_bytes for one in rows))} are in {url}.")
    else:
        say("There is no KV to list.")
    return 0


def _remove(store: Store, rows: Sequence[_Stored], *, as_json: bool) -> int:
    size_bytes = store.delete([one for one in rows if not one.engines])
    is_refused = not size_bytes and any(one.paths for one in rows)
    result = IN_USE if is_refused else f"deleted {format_size(size_bytes)}"
    if as_json:
        print_json([{"store": str(store.url), "result": result, "removed_bytes": size_bytes}])
    else:
        say(f"{store.url}: {result}")
    if is_refused:
        advice = f"stop its engines, or clear it while they run: umbp reset {shell_word(store.url)}"
        say(f"nothing was deleted, because the KV is in use; {advice}", file=sys.stderr)
    return int(is_refused)


def _bounded(work: Callable[[], T], where: object) -> T:
    try:
        return bounded_call(work, _CALL_S, "it has not answered")
    except (OSError, BackendError) as error:
        reason = getattr(error, "strerror", None) or error
        raise ConfigError(f"{where} cannot be used: {reason}") from error
