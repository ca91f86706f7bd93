# SPDX-License-Identifier: Apache-2.0
"""Checks of RDMA devices, ports and sockets."""

from typing import Final

from umbp.backends.lookup.sockets import socket_path
from umbp.backends.mori.master.address import PORT_MAX, Presence
from umbp.backends.servers import HasMaster, HasServer
from umbp.connector.start.config import ENGINE_DIGITS
from umbp.doctor.host import Host
from umbp.doctor.plan import EnginePlan
from umbp.doctor.probe import RDMA
from umbp.errors import ConfigError
from umbp.keys import NAMESPACE_BYTES
from umbp.machine.finding import Finding, Level, fail, ok, skip, warn
from umbp.utils.private_files import check_private_directory
from umbp.utils.shell import shell_word

_DEVICES: Final = "sys/class/infiniband"


def rdma(host: Host, plan: EnginePlan) -> Finding:
    """Checks that MORI can use an RDMA device, and that io_engine_host is this host's address."""
    address = plan.option("io_engine_host")
    if not address:
        shown = ", ".join(host.names(_DEVICES)) or "no device"
        return skip(f"{shown}; option io_engine_host is not set")
    probed = host.probe(RDMA)
    if probed.problem:
        return fail(probed.problem)
    devices = probed.values["devices"]
    if not devices:
        return fail(
            f"option io_engine_host is {address!r}, and this host has no RDMA device",
            "load the driver of the network card, give the container /dev/infiniband, or remove "
            "io_engine_host (nodes then exchange no KV)",
        )
    reason = host.why_not_bound(address, 0)
    if reason is not None:
        advice = "name the IP address of this host's RDMA interface"
        what = f"option io_engine_host is {address!r}, not an address of this host ({reason})"
        return fail(what, advice)
    active = [name for name in devices if _is_active(host, name)]
    if not active:
        advice = "check cable and link: `ibstat`, `ip link`"
        return warn(f"no port of {', '.join(devices)} is active", advice)
    return ok(f"{', '.join(active)} active")


def _is_active(host: Host, device: str) -> bool:
    ports = f"{_DEVICES}/{device}/ports"
    states = [host.read(f"{ports}/{port}/state") or "" for port in host.names(ports)]
    # A state is text such as "4: ACTIVE". The tests' stand-in for RDMA has no state files.
    return not states or any(state.endswith("ACTIVE") for state in states)


def node_ports(host: Host, plan: EnginePlan) -> Finding:
    """Checks that each rank's ports are free. Rank 0 gets an option's port, rank 1 the next one."""
    names = [name for name in ("peer_service_port", "io_engine_port") if plan.option(name)]
    found = [_ports(host, plan, name) for name in names]
    if not found:
        return skip("option peer_service_port is not set")
    return next((one for one in found if one.level is Level.FAIL), found[0])


def _ports(host: Host, plan: EnginePlan, name: str) -> Finding:
    base = plan.option(name)
    ports = range(base, base + plan.local_ranks)
    if ports[-1] > PORT_MAX:
        what = f"option {name} is {base}, and rank {len(ports) - 1} would get {ports[-1]}"
        return fail(what, f"set it to at most {PORT_MAX - plan.local_ranks + 1}")
    taken = {port: reason for port in ports if (reason := host.why_not_bound("", port))}
    if taken:
        shown = ", ".join(f"{port} ({reason})" for port, reason in taken.items())
        advice = f"change option {name}; `ss -ltnp` shows what listens there"
        return fail(f"in use or not available: {shown}", advice)
    return ok(f"{ports[0]} to {ports[-1]} are free")


def master(host: Host, plan: EnginePlan) -> Finding:
    """Checks that the master of a distributed pool answers."""
    backend = plan.works.backend
    if not issubclass(backend, HasMaster):
        return skip("only backend distributed has one")
    address = backend.master_of(plan.works.backend_options)
    match host.presence(address):
        case Presence.ANSWERS:
            return ok(f"{address} answers")
        case Presence.GONE:
            start = f"run umbp serve master --address {shell_word(address)}"
            return fail(f"no master listens at {address}", f"{start}, or correct master_address")
        case Presence.SILENT:
            return fail(
                f"{address} does not answer", "restart it, or open its port in the firewall"
            )


def server(_: Host, plan: EnginePlan) -> Finding:
    """Checks that the server of a host's pool listens, or that the engine may start it."""
    backend = plan.works.backend
    if not issubclass(backend, HasServer):
        return skip("only backends shared and standalone have one")
    return backend.check_server(plan.works.backend_options)


def lookup_sockets(host: Host, plan: EnginePlan) -> Finding:
    """Checks that the engine may create its lookup sockets."""
    if not plan.works.backend.pool_in_worker:
        return skip("the backend needs none")
    directory = plan.socket_directory(host.environment)
    try:
        socket_path(
            directory.parent,
            namespace=bytes(NAMESPACE_BYTES),
            dp_index=0,
            instance="0" * ENGINE_DIGITS,
            rank=plan.rank_count - 1,
        )
        check_private_directory(directory)
    except ConfigError as error:
        return fail(str(error))
    return ok(str(directory))
