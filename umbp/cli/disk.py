# SPDX-License-Identifier: Apache-2.0
"""``umbp disk``: shows or deletes the KV that engines have stored in a ``disk_path``."""

from pathlib import Path
from typing import Annotated

import typer


def disk(
    directory: Annotated[
        Path, typer.Argument(metavar="DIR", help="Value of the option disk_path.")
    ],
    remove: Annotated[
        bool, typer.Option("--remove", help="Delete the KV that no running engine uses.")
    ] = False,
) -> None:
    """Show the KV in a disk_path, or delete it.

    Each rank of an engine has a folder. A namespace stands for a model and its configuration.
    Without --remove, this command changes nothing. umbp itself deletes old KV when it needs space.
    """
    from umbp.backends.cache.disk.inventory import show_or_remove

    show_or_remove(directory, remove=remove)
