# SPDX-License-Identifier: Apache-2.0
"""Checks the settings of each kind of server, and runs it. Each function returns the exit status.

Status 2 ends the restarts of a service, so only a wrong flag may cause it. Each server checks its
flags first. Whatever fails later, such as a busy address, may pass by itself, and has status 1.
"""

import contextlib
import os
import re
import sys
import time
from collections.abc import Callable, Iterator, Mapping
from functools import partial
from pathlib import Path
from typing import TYPE_CHECKING, Any

from umbp.errors import BackendUnavailable, ConfigError, UmbpError
from umbp.options import format_size, parse_options
from umbp.serve.foreground import run_in_foreground, stop_on_signals
from umbp.utils.console import progress_line, say
from umbp.utils.text import one_line

if TYPE_CHECKING:
    from umbp.backends.host.servers import UnixAddress
    from umbp.backends.mori.child_process import ChildProcess
    from umbp.backends.mori.master.process import MasterSettings
    from umbp.backends.mori.server.process import ServerSettings


def serve_shared(address: str, raw: Mapping[str, Any]) -> int:
    """Runs umbp's own server. ``raw`` has its flags, under the names of options."""
    from umbp.backends.cache.store.url import StoreUrl
    from umbp.backends.sharing.address import parse_address
    from umbp.backends.sharing.options import SharedOptions
    from umbp.backends.sharing.server import PoolServer, logging_to_stderr
    from umbp.backends.sharing.settings import UnservedDisk

    parsed = parse_address(address, "--address")
    with _naming_flags():
        (options,) = parse_options({"address": address, **raw}, SharedOptions)
        settings = options.own_settings()
        settings.require_plausible()
        if settings.store_url:
            StoreUrl.parse(settings.store_url).check()
        _require_possible(
            parsed,
            raw["capacity_bytes"],
            is_huge=raw["use_hugepages"],
            is_mapped=True,
            has_disk=bool(settings.below),
        )

    def run() -> int:
        status = 0
        with (
            logging_to_stderr(),
            _naming_flags(),
            stop_on_signals(),
            contextlib.closing(PoolServer(parsed, settings, outlives_engines=True)) as server,
        ):
            with progress_line(sys.stdout) as show:
                server.allocate(lambda work: show(f"the server {work}"))
            what = f"process {os.getpid()} serves {server.summary} at {parsed}"
            say(f"{what}; Ctrl-C ends it")
            status = 1 if server.run() else 0
        return status

    return _status_of(run, lasting=(UnservedDisk,))


def serve_standalone(settings: "ServerSettings", log_file: str, startup_timeout_ms: int) -> int:
    from umbp.backends.mori.server.process import require_plausible

    require_plausible(settings)
    _require_possible(
        settings.address,
        settings.capacity_bytes,
        is_huge=settings.asks_for_huge_pages,
        is_mapped=False,
    )
    log_path = Path(log_file) if log_file else settings.address.beside(".log")
    return _status_of(
        lambda: _run_server(settings, None if log_file == "-" else log_path, startup_timeout_ms)
    )


def _run_server(settings: "ServerSettings", log_path: Path | None, startup_timeout_ms: int) -> int:
    from umbp.backends.mori.library import load_mori
    from umbp.backends.mori.server import process
    from umbp.backends.mori.server.client_ids import release_dead_clients
    from umbp.backends.mori.server.facts import ServerFacts
    from umbp.machine import limits

    def await_ready(server: "ChildProcess") -> None:
        give_up_s = time.monotonic() + startup_timeout_ms / 1000
        process.wait_until_listening(settings.address, give_up_s, server.require_running)
        ServerFacts.bind(settings.address)
        remaining_ms = max(1000, int((give_up_s - time.monotonic()) * 1000))
        process.shake_hands(load_mori(), settings.address, remaining_ms)

    def release() -> None:
        # The server must go on. The next engine that starts tries again, and logs a failure.
        with contextlib.suppress(BackendUnavailable, OSError):
            if count := release_dead_clients(settings.address):
                say(f"freed the memory of workers that have died: {count}")

    with process.claimed(settings.address, time.monotonic()):
        with _naming_flags():
            if settings.use_hugepages and (problem := settings.huge_page_shortage):
                raise ConfigError(problem)
            memory = None if settings.gets_huge_pages else limits.memory_limits()
            if memory and (problem := memory.shortage(settings.capacity_bytes)):
                raise ConfigError(problem)
        return run_in_foreground(
            f"start the server at {settings.address}",
            lambda: process.ServerProcess(settings, log_path),
            await_ready,
            describe=lambda server: (
                f"process {server.process_id} serves {format_size(settings.capacity_bytes)}, read"
                f" lease {settings.read_lease_ms} ms, log {log_path or 'here'}"
            ),
            tend=release,
        )


def serve_master(settings: "MasterSettings", log_file: str, startup_timeout_ms: int) -> int:
    from umbp.backends.mori.master.node import wait_for_master
    from umbp.backends.mori.master.process import require_trust, start_master

    require_trust(settings)
    port = settings.metrics_port
    run = partial(
        run_in_foreground,
        f"start the master at {settings.address}",
        lambda: start_master(settings, None if log_file == "-" else Path(log_file)),
        lambda master: wait_for_master(
            settings.address,
            time.monotonic() + startup_timeout_ms / 1000,
            master.require_running,
        ),
        describe=lambda master: (
            f"process {master.process_id} lists objects at {settings.address}, "
            f"{f'metrics at port {port}' if port else 'no metrics'}, "
            f"log {'here' if log_file == '-' else log_file}"
        ),
    )
    return _status_of(run)


def _require_possible(
    address: "UnixAddress",
    capacity_bytes: int,
    *,
    is_huge: bool,
    is_mapped: bool,
    has_disk: bool = False,
) -> None:
    """Raises ``ConfigError`` for what no later start on this host would find changed.

    ``is_mapped``: engines register the pool with the driver of their GPUs.
    """
    from umbp.machine import limits
    from umbp.machine.amd_driver import Registrations, amd_driver

    if memory := limits.memory_limits():
        driver = amd_driver(memory)
        counted = driver.on_each_gpu() if is_mapped else Registrations()
        # If a container's limit of memory counts huge pages, their own check names it.
        total = memory.host_bytes if is_huge else memory.total_bytes
        if capacity_bytes > total:
            most = driver.capped(total * 3 // 4 if is_huge else memory.advised_bytes, counted)
            raise ConfigError(
                f"option capacity_bytes is {format_size(capacity_bytes)}, but this machine has "
                f"{format_size(total)} in all{memory.outside_gpus}; set it to at most "
                f"{format_size(most)}"
            )
        dangers = memory.dangers_of_placement(capacity_bytes, is_huge=is_huge)
        if danger := driver.danger(capacity_bytes, counted, "--capacity-bytes"):
            dangers.append(danger)
        if memory.has_integrated_gpu and not has_disk:
            dangers.append(
                (limits.NO_ROOM, "give `umbp serve shared` a small pool and --disk-path")
            )
        for danger in dangers:
            say(f"warning: {'; '.join(danger)}", file=sys.stderr)
    if os.path.lexists(address.path.parent):
        address.check_private()


def _status_of(run: Callable[[], int], lasting: tuple[type[UmbpError], ...] = ()) -> int:
    """Runs a server whose flags are right. Only errors of the kinds in ``lasting`` escape."""
    try:
        return run()
    except lasting:
        raise
    except UmbpError as error:
        say(f"umbp serve: {one_line(error)}", file=sys.stderr)
        return 1


@contextlib.contextmanager
def _naming_flags() -> Iterator[None]:
    """Makes errors about the options of an engine name the flags of the same meaning."""
    try:
        yield
    except ConfigError as error:
        names = r"options? (\w+)|\b(disk_path|store_url)\b"
        text = re.sub(names, lambda one: f"--{(one[1] or one[2]).replace('_', '-')}", str(error))
        raise type(error)(text) from error
