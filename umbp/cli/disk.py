# SPDX-License-Identifier: Apache-2.0
"""``umbp disk``: shows or deletes the KV that engines have stored in a ``disk_path``."""

from pathlib import Path
from typing import Annotated

import typer

from umbp.errors import ConfigError


def disk(
    directory: Annotated[
        Path, typer.Argument(metavar="DIR", help="Value of the option disk_path.")
    ],
    remove: Annotated[
        bool, typer.Option("--remove", help="Delete the KV that no running engine uses.")
    ] = False,
    namespace: Annotated[
        str | None, typer.Option(metavar="HEX", help="Only the namespace that begins so.")
    ] = None,
    as_json: Annotated[bool, typer.Option("--json", help="Print JSON.")] = False,
) -> int:
    """Show the KV in a disk_path, or delete it.

    Each rank of an engine has a folder. A namespace stands for a model and its configuration.
    Without --remove, this command changes nothing. umbp itself deletes old KV when it needs space.
    Exit status 1: nothing was deleted, because it is in use; `umbp reset` clears that.
    """
    from umbp.stored.inventory import show_or_remove

    if namespace == "":  # As from a variable that is not set.
        raise ConfigError("--namespace is empty; name a namespace, or leave the flag out")
    return show_or_remove(directory, removes=remove, namespace=namespace or "", as_json=as_json)
