# SPDX-License-Identifier: Apache-2.0
"""``umbp backends`` and ``umbp options``."""

import shutil
import sys
import textwrap
from collections.abc import Mapping, Sequence
from typing import TYPE_CHECKING, Annotated, Any, Final

import attrs
import typer

from umbp.cli.console import print_json, say
from umbp.errors import ConfigError, UmbpError

if TYPE_CHECKING:
    from umbp.backends.registry import InstalledBackend
    from umbp.options import OptionRow

_CONNECTOR: Final = "connector"


def backends() -> None:
    """List the installed backends, and say which can be used here."""
    from umbp.backends.registry import installed_backends
    from umbp.cli.console import open_console, print_rows

    rows = [
        (backend.name, backend.distribution, backend.version, usability(backend))
        for backend in installed_backends()
    ]
    columns = ("backend", "distribution", "version", "usable")
    print_rows(open_console(sys.stdout), columns, rows)


def usability(installed: "InstalledBackend") -> str:
    """Returns "yes", or why the backend cannot be used here, on one line."""
    from umbp.backends.registry import find_backend

    try:
        find_backend(installed.name).check_available()
    except UmbpError as error:
        return "no: " + " ".join(str(error).split())
    return "yes"


def options(
    word: Annotated[
        str,
        typer.Argument(
            metavar="WORD", help="A backend, such as memory, or any word, such as capacity."
        ),
    ] = "",
    as_json: Annotated[bool, typer.Option("--json", help="Print JSON.")] = False,
) -> None:
    """List the options of the connector and the backends.

    To set an option, add it to kv_connector_extra_config. If WORD is a backend, lists only its
    options. Otherwise, lists all options that mention WORD.
    """
    from umbp.backends.registry import find_backend, installed_backends
    from umbp.options import SIZE

    types = {}
    names = [backend.name for backend in installed_backends()]
    for name in [word] if word in names else names:
        try:
            types[name] = find_backend(name).options_type
        except UmbpError as error:
            say(f"umbp options: {' '.join(str(error).split())}", file=sys.stderr)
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


_Sections = Mapping[tuple[str, ...], Sequence["OptionRow"]]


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
    from umbp.connector.start.config import ConnectorOptions
    from umbp.options import option_rows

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
