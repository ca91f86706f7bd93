# SPDX-License-Identifier: Apache-2.0
"""What the engine and the doctor learn of a server. Nothing joins it, which would fix its sizes."""

import contextlib
import tempfile
from typing import Final

import attrs

from umbp.backends.sharing.address import default_folder, default_servers
from umbp.backends.sharing.options import SharedOptions
from umbp.backends.sharing.probe import silent_part
from umbp.backends.sharing.server import describe
from umbp.backends.sharing.settings import PoolSettings
from umbp.machine.finding import Finding, fail, ok, warn
from umbp.machine.footprint import Footprint
from umbp.machine.site import HostSite
from umbp.utils.shell import shell_word

_IF_SILENT: Final = "wait if it has just started; otherwise continue that process, or kill it"


def running_servers(options: SharedOptions) -> list[PoolSettings]:
    """Returns the settings of the servers that the engine may join.

    Without ``address``, the server of any model counts.
    """
    found = (
        [options.find_server()] if options.address else map(PoolSettings.read, default_servers())
    )
    return list(filter(None, found))


def promised_bytes(servers: list[PoolSettings]) -> int:
    """Returns the normal memory that running servers take once their pools are full."""
    return sum(one.capacity_bytes for one in servers if not one.gets_huge_pages(may_run=True))


def footprint(options: SharedOptions, site: HostSite) -> Footprint:
    if (settings := options.server_settings()) is None:
        return Footprint(site, is_new=False, in_server=True, is_mapped=True)
    pools, running = settings.footprint(site), running_servers(options)
    if not options.starts_server:
        pools = attrs.evolve(
            pools,
            option="the server's --capacity-bytes",
            to_huge_pages="give `umbp serve shared` --use-hugepages",
        )
    if not options.starts_server or (options.address and running):
        return attrs.evolve(
            pools,
            is_new=False,
            use_hugepages=options.use_hugepages,
            has_huge_pages=settings.use_hugepages is not False,
        )
    pools = attrs.evolve(
        pools,
        resize=lambda size: attrs.evolve(options, capacity_bytes=size),
        may_run=not options.address and bool(default_servers()),
        others_bytes=promised_bytes(running),
    )
    if options.capacity_bytes is not None:
        return pools
    return attrs.evolve(pools, size_bytes=0, option_bytes=0, huge_page_count=1, needs_size=True)


def try_server(
    options: SharedOptions, size_bytes: int, stack: contextlib.ExitStack
) -> SharedOptions:
    """See ``HasServer``. A running server would keep the trial's sizes, and refuse every model."""
    folder = stack.enter_context(tempfile.TemporaryDirectory(prefix="umbp-"))
    return attrs.evolve(options, address=f"unix://{folder}/s.sock", capacity_bytes=size_bytes)


def check_server(options: SharedOptions) -> Finding:
    """See ``HasServer``."""
    if not options.address:
        if silent := next(filter(None, map(silent_part, default_servers())), None):
            return warn(f"{silent}, so engines of its model get no hits", _IF_SILENT)
        return ok(f"the first engine starts one for its model in {default_folder()}")
    address, own = options.address_for(b""), options.own_settings()
    if (process := address.listener()) is None:
        if own is not None:
            return ok(f"none at {address}: the first engine starts one")
        start = f"run umbp serve shared --address {shell_word(address)} --capacity-bytes SIZE"
        return fail(f"no server listens at {address}", f"{start}, or set option capacity_bytes")
    who = f"process {process}" if process else "a process"
    if (found := options.find_server()) is None:
        what = f"{who} listens at {address}, but it is not a server of backend shared"
        return fail(what, "set option address to that of umbp serve shared")
    if silent := silent_part(address):
        return fail(f"{silent}, so engines get no hits", _IF_SILENT)
    what = f"{who} serves {describe(found)} at {address}"
    if found.disk_path and not found.disk_inode:
        return warn(f"{what}, so resets fail", "fix what its log names, and restart the server")
    if own not in (None, found):
        advice = (
            "remove option capacity_bytes and those of the disk or store, or end that server first"
        )
        return warn(f"{what}, and the options ask for {own}", advice)
    return ok(what)
