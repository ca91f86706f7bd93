# SPDX-License-Identifier: Apache-2.0
"""Lists the installed backends and their options."""

import shutil
import sys
import textwrap
from collections.abc import Mapping, Sequence
from typing import Any, Final

import attrs

from umbp.backends.registry import InstalledBackend, find_backend, installed_backends
from umbp.connector.start.config import ConnectorOptions
from umbp.errors import ConfigError, UmbpError
from umbp.options import SIZE, OptionRow, option_rows
from umbp.utils.console import open_console, print_json, print_rows, say
from umbp.utils.text import one_line

_CONNECTOR: Final = "connector"


def print_backends() -> None:

    rows = [
        (backend.name, backend.distribution, backend.version, usability(backend))
        for backend in installed_backends()
    ]
    columns = ("backend", "distribution", "version", "usable")
    print_rows(open_console(sys.stdout), columns, rows)


def usability(installed: InstalledBackend) -> str:
    """Returns "yes", or why the backend cannot be used here, on one line."""

    try:
        find_backend(installed.name).check_available()
    except UmbpError as error:
        return "no: " + one_line(error)
    return "yes"


def print_options(word: str, *, as_json: bool) -> None:
    """Prints the options of the backend ``word``, or else all options that mention it."""

    types = {}
    names = [backend.name for backend in installed_backends()]
    for name in [word] if word in names else names:
        try:
            types[name] = find_backend(name).options_type
        except UmbpError as error:
            say(f"umbp options: {one_line(error)}", file=sys.stderr)
    sections = options_by_owner(types, with_connector=word not in names)
    if word not in names:
        sections = _matching(sections, word.lower())
    if as_json:
        found = [attrs.asdict(row) | {"of": of} for of, rows in sections.items() for row in rows]
        print_json(found)
        return
    columns = shutil.get_terminal_size().columns
    for owners, rows in sections.items():
        say(title(owners), "")
        for row in rows:
            unit = f"; in {row.unit}" if row.unit else ""
            if row.unit == SIZE:
                unit += ', or a size such as "32GiB"'
            say(f"  {row.name} = {row.default}  ({row.accepts}{unit})")
            say(*(" " * 6 + line for line in textwrap.wrap(row.help, columns - 6)))
        say()


_Sections = Mapping[tuple[str, ...], Sequence[OptionRow]]


def _matching(sections: _Sections, word: str) -> _Sections:
    found = {
        owners: [row for row in rows if word in f"{row.name} {row.help}".lower()]
        for owners, rows in sections.items()
    }
    if not any(found.values()):
        raise ConfigError(f"no backend and no option matches {word!r}; `umbp options` lists all")
    return {owners: rows for owners, rows in found.items() if rows}


def options_by_owner(types: Mapping[str, type[Any]], *, with_connector: bool = True) -> _Sections:
    """Groups options by the backends that have them, so that each option is listed only once."""

    owners: dict[OptionRow, tuple[str, ...]] = {}
    for name, options_type in types.items():
        for row in option_rows(options_type):
            owners[row] = (*owners.get(row, ()), name)
    sections: dict[tuple[str, ...], list[OptionRow]] = {}
    if with_connector:
        sections[(_CONNECTOR,)] = option_rows(ConnectorOptions)
    for row, names in sorted(owners.items(), key=lambda item: -len(item[1])):
        sections.setdefault(names, []).append(row)
    return sections


def title(owners: Sequence[str]) -> str:
    """Returns the heading of a section, such as "Backends embedded and memory"."""
    if owners == (_CONNECTOR,):
        return "Connector"
    *others, last = owners
    return f"Backends {', '.join(others)} and {last}" if others else f"Backend {last}"
