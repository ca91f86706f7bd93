# SPDX-License-Identifier: Apache-2.0
"""``umbp backends`` and ``umbp options``."""

from typing import Annotated

import typer


def backends() -> None:
    """List the installed backends, and say which can be used here."""
    from umbp.doctor.listing import print_backends

    print_backends()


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
    from umbp.doctor.listing import print_options

    print_options(word, as_json=as_json)
