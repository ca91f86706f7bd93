# SPDX-License-Identifier: Apache-2.0
"""What the engine and the doctor learn of the server of backend ``standalone``."""

import contextlib
import tempfile
from pathlib import Path

import attrs

from umbp.backends.mori.pages import SERVER_ROOM
from umbp.backends.mori.server.address import how_to_start
from umbp.backends.mori.server.facts import (
    CAPACITY_VARIABLE,
    DEFAULT_CAPACITY_BYTES,
    LOW_WATERMARK_VARIABLE,
    ServerFacts,
    server_variables,
)
from umbp.backends.mori.server.options import StandaloneOptions
from umbp.backends.mori.server.process import ServerProcess, ServerSettings, inherits_huge_pages
from umbp.errors import BackendUnavailable, ConfigError
from umbp.machine.finding import Finding, fail, ok, warn
from umbp.machine.footprint import Footprint
from umbp.machine.site import HostSite
from umbp.options import format_size


def footprint(options: StandaloneOptions, site: HostSite) -> Footprint:
    address = options.server_address()
    is_new = options.auto_start and address.listener() is None
    return Footprint(
        site,
        options.pool_bytes(),
        resize=lambda size: attrs.evolve(options, capacity_bytes=size),
        needs_size=is_new and options.capacity_bytes is None,
        is_new=is_new,
        in_server=True,
        use_hugepages=None if is_new and inherits_huge_pages() else False,
        has_huge_pages=not is_new and ServerFacts.read(address).use_hugepages,
        to_huge_pages="run `umbp serve standalone` with --use-hugepages",
        exports_gpu_memory=True,
    )


def try_server(
    options: StandaloneOptions, size_bytes: int, stack: contextlib.ExitStack
) -> StandaloneOptions:
    """See ``HasServer``."""
    if options.auto_start and options.server_address().listener() is None:
        folder = stack.enter_context(tempfile.TemporaryDirectory(prefix="umbp-"))
        options = attrs.evolve(
            options, address=f"unix://{folder}/s.grpc.sock", capacity_bytes=size_bytes
        )
        settings = ServerSettings(
            address=options.server_address(),
            capacity_bytes=size_bytes,
            read_lease_ms=options.read_lease_ms,
        )
        stack.callback(ServerProcess(settings, Path(folder, "log")).stop)
    # The check of the server says what is wrong with its size.
    known_bytes = options.pool_bytes() or DEFAULT_CAPACITY_BYTES
    return attrs.evolve(options, auto_start=False, capacity_bytes=known_bytes)


def check_server(options: StandaloneOptions) -> Finding:
    """See ``HasServer``."""
    address = options.server_address()
    try:
        address.require_private()
    except BackendUnavailable:
        listener = None
    except ConfigError as error:
        return fail(str(error))
    else:
        listener = address.listener()
    if listener is not None:
        return _running_server(options, f"process {listener}" if listener else "a process")
    if options.auto_start:
        return ok(f"none at {address}: the engine starts one")
    return fail(f"no server listens at {address}", how_to_start(address))


def _running_server(options: StandaloneOptions, who: str) -> Finding:
    address = options.server_address()
    if problem := options.size_problem(ServerFacts.read(address)):
        return warn(*problem)
    size_bytes = options.pool_bytes()
    what = f"{who} listens at {address}, with a pool of {format_size(size_bytes)}"
    variables = server_variables(address) or {}
    if CAPACITY_VARIABLE in variables and LOW_WATERMARK_VARIABLE not in variables:
        high, low = SERVER_ROOM.watermarks(size_bytes)
        return warn(
            f"{what}, of which MORI's default watermarks leave up to 30 % empty",
            f"start it with UMBP_DRAM_HIGH_WM={high} {LOW_WATERMARK_VARIABLE}={low}, or with "
            "`umbp serve standalone`",
        )
    return ok(what)
