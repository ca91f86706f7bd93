# SPDX-License-Identifier: Apache-2.0
"""``umbp disk``: shows or deletes the KV that engines have stored on a disk or in a store."""

from pathlib import Path
from typing import Annotated

import typer

from umbp.errors import ConfigError


def disk(
    directory: Annotated[
        str, typer.Argument(metavar="DIR", help="Value of the option disk_path or store_url.")
    ],
    remove: Annotated[
        bool, typer.Option("--remove", help="Delete the KV that no running engine uses.")
    ] = False,
    namespace: Annotated[
        str | None, typer.Option(metavar="HEX", help="Only the namespace that begins so.")
    ] = None,
    as_json: Annotated[bool, typer.Option("--json", help="Print JSON.")] = False,
) -> int:
    """Show the KV in a disk_path or a store_url, or delete it.

    On a disk, each rank has a folder. A namespace stands for a model and its configuration.
    Without --remove, this command changes nothing. umbp itself deletes old KV when it needs space.
    Exit status 1: nothing was deleted, because it is in use; `umbp reset` clears that.
    """
    from umbp.backends.cache.disk.folder import find_folders
    from umbp.backends.cache.store.url import is_store_url
    from umbp.stored import inventory, stores

    if namespace == "":  # As from a variable that is not set.
        raise ConfigError("--namespace is empty; name a namespace, or leave the flag out")
    stores.refuse_server_url(directory, "DIR")
    name, path = namespace or "", Path(directory)
    url = stores.find_store(directory, "DIR")
    # A folder that has both a disk and a store stands for the disk.
    if url and (is_store_url(directory) or not find_folders(path.expanduser())):
        return stores.show_or_remove(url, removes=remove, namespace=name, as_json=as_json)
    return inventory.show_or_remove(path, removes=remove, namespace=name, as_json=as_json)
