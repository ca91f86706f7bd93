# SPDX-License-Identifier: Apache-2.0
"""Checks of backend ``shared``. None joins a server, because its first engine fixes its sizes."""

from typing import Final

from umbp.backends.sharing.address import default_folder, default_servers
from umbp.backends.sharing.options import SharedOptions
from umbp.backends.sharing.probe import silent_part
from umbp.backends.sharing.server import describe
from umbp.doctor.finding import Finding, fail, ok, skip, warn
from umbp.doctor.host import Host
from umbp.doctor.plan import EnginePlan
from umbp.utils.shell import shell_word

_IF_SILENT: Final = "wait if it has just started; otherwise continue that process, or kill it"


def server(options: SharedOptions) -> Finding:
    """Checks that the engine can start its server, or join the one that runs."""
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


def page_locking(host: Host, plan: EnginePlan) -> Finding:
    """Says how much of the pool each rank registers with its GPU's driver."""
    if not isinstance(plan.works.backend_options, SharedOptions):
        return skip("only backend shared has a pool that several engines pin")
    what = "on a GPU, each rank of each engine pins the whole pool"
    if plan.rank_count > 1:
        what += " if all ranks hold the same KV, as with MLA, and otherwise its own share of it"
    what += "; no host with several GPUs has tried that, and it has failed for others on ROCm"
    torch = host.probe("torch").values
    if torch.get("hip") or torch.get("devices", 0) > 1:
        return warn(what, 'if the start fails, lower capacity_bytes, or use backend "memory"')
    return ok(what)
