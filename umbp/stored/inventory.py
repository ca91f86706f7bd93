# SPDX-License-Identifier: Apache-2.0
"""Runs ``umbp disk``: shows or deletes the KV that engines have stored in a ``disk_path``."""

import sys
import time
from collections.abc import Iterator, Sequence
from pathlib import Path
from typing import Any, Final

import attrs

from umbp.backends.cache.disk.folder import DiskFolder, find_folders, is_locked
from umbp.backends.cache.disk.formats import UNREADABLE
from umbp.backends.cache.disk.survey import StoredKV, survey_ranks
from umbp.connector.identity.earlier import is_earlier
from umbp.connector.identity.fields import differences, name_differences
from umbp.connector.identity.hiding import comparable
from umbp.errors import ConfigError
from umbp.options import format_size
from umbp.stored.removal import IN_USE, NEWER, Removal, remove
from umbp.utils.console import open_console, print_json, print_rows, say
from umbp.utils.shell import shell_word

_COLUMNS: Final = (
    *("folder", "model", "namespace", "format", "objects", "size"),
    *("written by", "last used", "note"),
)
_WIDTH: Final = 1000
"""A narrower table would cut off the end of a model's path, which is its name."""
_UNITS_S: Final = {"d": 86_400, "h": 3600, "min": 60, "s": 1}
_BOOKKEEPING: Final = {"digest": "", "renamed": True}
"""Overrides the fields of a manifest on disk that say nothing of its engine."""


@attrs.frozen
class _Row:
    """KV in a rank's folder. ``base`` is the KV to compare it with: the last used, or None."""

    path: Path
    is_in_use: bool
    kv: StoredKV | None
    base: StoredKV | None = None

    @property
    def fields(self) -> dict[str, tuple[str, str]]:
        """Both values of each field in which this KV's manifest differs from that of ``base``."""
        if not (self.kv and self.kv.manifest and self.base and self.base.manifest):
            return {}
        ours, theirs = self.kv.manifest | _BOOKKEEPING, self.base.manifest | _BOOKKEEPING
        return differences(*comparable(ours, theirs))

    @property
    def notes(self) -> list[str]:
        notes, kv = [IN_USE] * self.is_in_use, self.kv
        if kv and not kv.namespace:
            notes.append("unreadable" if kv.format == UNREADABLE else NEWER)
        elif kv and not kv.is_current:
            notes.append("from before a reset")
        elif kv and (kv.format == 1 or _is_adoptable(kv.manifest)):
            notes.append("needs disk_adopt")
        return notes

    def cells(self) -> tuple[str, ...]:
        if (kv := self.kv) is None:
            return (self.path.name, "", "", "", "0", "", "", "", *self.notes)
        return (
            self.path.name,
            kv.model or "unknown",
            _short(kv),
            str(kv.format or ""),
            f"{kv.object_count:,}" if kv.namespace else "",
            format_size(kv.size_bytes),
            ", ".join(kv.releases) if kv.namespace else "",
            ago(kv.used_s) if kv.namespace else "",
            ", ".join(self.notes),
        )

    def as_json(self, kv: StoredKV) -> dict[str, Any]:
        return {
            "folder": str(self.path),
            "model": kv.model or None,
            "namespace": kv.namespace.hex() or None,
            "format": kv.format or None,
            "objects": kv.object_count,
            "size_bytes": kv.size_bytes,
            "written_by": kv.releases if kv.namespace else (),
            "last_used_s": round(kv.used_s) or None,
            "is_in_use": self.is_in_use,
            "is_current": kv.is_current,
            "differs_from": self.base.namespace.hex() if self.base and self.fields else None,
            "differences": self.fields,
        }


def _is_adoptable(manifest: dict[str, Any] | None) -> bool:
    return manifest is not None and is_earlier(manifest) and "alone" not in manifest


def show_or_remove(directory: Path, *, removes: bool, namespace: str, as_json: bool) -> int:
    """Prints or deletes the KV of each folder in ``directory``, or of one ``namespace`` in them.

    Returns 1 if it should delete, and has deleted nothing because engines use the KV.
    """
    folders = folders_in(directory)
    rows: list[_Row] = []
    removals: list[Removal] = []
    problems: list[str] = []
    for folder in folders:
        try:
            if folder.is_newer:
                problem = f"{folder.path}: format {folder.format}, {NEWER}"
                say(problem, file=sys.stderr if as_json else sys.stdout)
            elif removes and not namespace:
                removals += map(remove, folder.rank_folders().values())
            else:
                rows += _rows(folder)
        except OSError as error:
            problems.append(f"{folder.path}: {error.strerror}")
    if len(problems) == len(folders):
        raise ConfigError(f"{problems[0]}; run this command as the engine's user")
    for problem in problems:
        say(problem, file=sys.stderr if as_json else sys.stdout)
    if namespace:
        whole = _meant(namespace, rows)
        rows = [row for row in rows if row.kv and row.kv.namespace == whole]
        if removes:
            removals = _remove_namespace(rows, whole)
    if removes:
        return _report(removals, as_json=as_json)
    if as_json:
        print_json([row.as_json(row.kv) for row in rows if row.kv])
    else:
        _print(rows)
    return 0


def folders_in(directory: Path) -> list[DiskFolder]:
    """Returns the folders of all users in a ``disk_path``, which must have some."""
    try:
        folders = find_folders(directory.expanduser())
    except (OSError, RuntimeError) as error:  # Before Python 3.13, a loop of links is the latter.
        reason = getattr(error, "strerror", error)
        raise ConfigError(f"{directory} cannot be read: {reason}") from error
    if not folders:
        raise ConfigError(f"{directory} has no KV of umbp; give the value of option disk_path")
    return folders


def _rows(folder: DiskFolder) -> Iterator[_Row]:
    found = {path: survey_ranks(folder, [path]) for path in folder.rank_folders().values()}
    known = [kv for stored in found.values() for kv in stored if kv.manifest]
    known.sort(key=lambda kv: -kv.used_s)
    for path, stored in found.items():
        if not stored:
            yield _Row(path, is_locked(path), None)
        for kv in stored:
            # The last used namespace of the same model, or else of any.
            kin = [one for one in known if one.model == kv.model]
            if len({one.namespace for one in kin}) < 2:
                kin = known
            yield _Row(path, is_locked(path), kv, kin[0] if kin else None)


def _meant(given: str, rows: Sequence[_Row]) -> bytes:
    names = {row.kv.namespace for row in rows if row.kv and row.kv.namespace}
    found = [name for name in names if name.hex().startswith(given.lower())]
    if len(found) != 1:
        problem = f"{len(found)} namespaces begin so" if found else "the disk has no such KV"
        raise ConfigError(f"--namespace {given}: {problem}; without flags, this command lists them")
    return found[0]


def _remove_namespace(rows: Sequence[_Row], namespace: bytes) -> list[Removal]:
    try:
        return [remove(path, namespace) for path in dict.fromkeys(row.path for row in rows)]
    except OSError as error:
        raise ConfigError(
            f"the KV cannot be deleted: {error.strerror}; run this command as the engine's user"
        ) from error


def _report(removals: Sequence[Removal], *, as_json: bool) -> int:
    if as_json:
        print_json(
            [
                {"folder": str(one.path), "result": one.result, "removed_bytes": one.size_bytes}
                for one in removals
            ]
        )
    for one in () if as_json else removals:
        say(f"{one.path}: {one.result}")
    used = [one.path.parent for one in removals if one.result == IN_USE]
    if not used or any(one.size_bytes for one in removals):
        return 0
    advice = f"stop its engines, or clear it while they run: umbp reset {shell_word(used[0])}"
    say(f"nothing was deleted, because the KV is in use; {advice}", file=sys.stderr)
    return 1


def print_table(columns: Sequence[str], rows: Sequence[Sequence[str]]) -> None:
    console = open_console(sys.stdout)
    console.width = _WIDTH
    print_rows(console, columns, rows)


def _print(rows: Sequence[_Row]) -> None:
    for folder in dict.fromkeys(row.path.parent for row in rows):
        own = [row for row in rows if row.path.parent == folder]
        print_table(_COLUMNS, [row.cells() for row in own])
        lines = (
            f"Namespace {_short(row.kv)} differs from {_short(row.base)} in "
            f"{name_differences(fields, 'there')}."
            for row in own
            if row.kv and row.base and (fields := row.fields)
        )
        say(*dict.fromkeys(lines), f"The files are in {folder}.")
    if not rows:
        say("There is no KV to list.")


def _short(kv: StoredKV) -> str:
    return kv.namespace[:6].hex()


def ago(time_s: float) -> str:
    age_s = max(0, int(time.time() - time_s))
    unit = next((name for name, unit_s in _UNITS_S.items() if age_s >= 2 * unit_s), "s")
    return f"{age_s // _UNITS_S[unit]} {unit} ago"
