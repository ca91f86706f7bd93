# SPDX-License-Identifier: Apache-2.0
"""``umbp reset``: clears a pool and its disk or store, also while engines use them."""

from typing import Annotated

import typer

from umbp.errors import ConfigError


def reset(
    pool: Annotated[
        str | None,
        typer.Argument(
            metavar="[POOL]",
            show_default=False,
            help="Value of the option disk_path, store_url or address. Default: this user's "
            "running pools of shared and standalone that have no option address.",
        ),
    ] = None,
) -> int:
    """Clear a pool and its disk or store, also while engines run.

    No later request gets KV from before the reset, of any model, not even from vLLM's own prefix
    cache or after a crash. Running requests go on. The bytes in use are freed, but not wiped.
    It waits up to 20 s until the engines have confirmed the reset.
    Run it on the engine's host, as its user, and with its TMPDIR. A store's reset reaches all hosts
    from any of them. The backends embedded, and memory without a disk or a store, need a restart
    instead, and distributed needs a new key_namespace.
    Exit status 1: some KV may remain, and the output says what to do.
    """
    from umbp.stored.reset import reset as run

    if pool == "":  # As from a variable that is not set.
        raise ConfigError(
            "POOL is empty; name a disk_path, a store_url or an address, or leave it out"
        )
    return run(pool or "")
