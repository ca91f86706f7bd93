# SPDX-License-Identifier: Apache-2.0
"""``umbp serve``: runs a server that engines share, in the foreground.

Status 2 ends the restarts of a service, so only a wrong flag may cause it. Each command checks its
flags first. Whatever fails later, such as a busy address, may pass by itself, and has status 1.
"""

import contextlib
import os
import re
import sys
import time
from collections.abc import Callable, Iterator
from functools import partial
from pathlib import Path
from typing import TYPE_CHECKING, Annotated, Final, Literal

import typer

from umbp.cli.console import progress_line, say
from umbp.cli.foreground import run_in_foreground, stop_on_signals
from umbp.errors import BackendUnavailable, ConfigError, UmbpError
from umbp.options import format_size, parse_options, parse_size
from umbp.utils.values import parse_rate

if TYPE_CHECKING:
    from umbp.backends.host.servers import UnixAddress
    from umbp.backends.mori.child_process import ChildProcess
    from umbp.backends.mori.server.process import ServerSettings

_Address = Annotated[
    str,
    typer.Option(
        help="Where to listen: unix:///absolute/path, in a directory that only this user"
        " can enter. Default: server.grpc.sock in umbp's temporary directory."
    ),
]
_ReadLease = Annotated[
    int,
    typer.Option(
        min=1,
        metavar="N",
        help="How long a load protects its objects from eviction.",
    ),
]
_HighWatermark = Annotated[
    float | None,
    typer.Option(
        metavar="SHARE",
        help="Evict when this share of the pool is full. The rest must hold the largest object: one"
        " block of one group on one rank. The default keeps 1 GiB free, but from 1 to 10 %.",
    ),
]
_HugePages = Annotated[
    bool,
    typer.Option(
        "--use-hugepages",
        help="Put the pool into reserved huge pages of 2 MiB. If too few are free, the server does"
        " not start.",
    ),
]
_PageSize = Annotated[
    int | None,
    typer.Option(
        parser=parse_size,
        metavar="SIZE",
        help="How much KV a page of the pool holds. Objects take whole pages. Default: 64KiB.",
    ),
]
_LogLevel = Annotated[
    Literal["debug", "info", "warn", "error", "critical"] | None,
    typer.Option(help="Log level of MORI. Default: MORI_UMBP_LOG_LEVEL, or error."),
]
_StartupTimeout = Annotated[
    int, typer.Option(min=1, metavar="N", help="How long the server may take to start.")
]

serve: Final = typer.Typer(help="Run a server that several engines share.", rich_markup_mode=None)


@serve.command()
def shared(
    address: Annotated[
        str,
        typer.Option(
            help="Where to listen: unix:///absolute/path, in a directory that only this user can"
            " enter. Engines set option address to the same."
        ),
    ],
    capacity_bytes: Annotated[
        int,
        typer.Option(parser=parse_size, metavar="SIZE", help="Size of the pool, such as 32GiB."),
    ],
    disk_path: Annotated[
        str,
        typer.Option(
            metavar="DIR",
            help="Directory for KV that outlasts the pool and the server.",
        ),
    ] = "",
    disk_capacity_bytes: Annotated[
        int | None,
        typer.Option(
            parser=parse_size, metavar="SIZE", help="Disk space for KV. Required with --disk-path."
        ),
    ] = None,
    disk_write_bytes_per_s: Annotated[
        int | None,
        typer.Option(
            parser=parse_rate,
            metavar="RATE",
            help="Write at most this much to disk per second. This lifts the write budget."
            " Default: 1GiB/s, and a budget of three times the volume's size a day.",
        ),
    ] = None,
    use_hugepages: _HugePages = False,
) -> int:
    """Run umbp's own server for the engines of this host (backend shared).

    The server outlives its engines. The first of them decides which sizes of KV blocks and how many
    ranks it holds. Exit status 0: Ctrl-C or SIGTERM stopped the server; 1: it cannot start now, or
    ended by itself; 2: a flag is wrong.
    """
    from umbp.backends.sharing.address import parse_address
    from umbp.backends.sharing.options import SharedOptions
    from umbp.backends.sharing.server import PoolServer, logging_to_stderr
    from umbp.backends.sharing.settings import ForeignDisk

    parsed = parse_address(address, "--address")
    given = {
        "capacity_bytes": capacity_bytes,
        "disk_path": disk_path,
        "disk_capacity_bytes": disk_capacity_bytes,
        "disk_write_bytes_per_s": disk_write_bytes_per_s,
        "use_hugepages": use_hugepages,
    }
    with _naming_flags():
        raw = {name: value for name, value in given.items() if value is not None}
        (options,) = parse_options({"address": address, **raw}, SharedOptions)
        settings = options.own_settings()
        settings.require_plausible()
        _require_possible(
            parsed, capacity_bytes, is_huge=use_hugepages, is_mapped=True, has_disk=bool(disk_path)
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

    return _status_of(run, lasting=(ForeignDisk,))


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
    from umbp.backends.host import limits
    from umbp.backends.host.amd_driver import Registrations, amd_driver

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
        say(f"umbp serve: {' '.join(str(error).split())}", file=sys.stderr)
        return 1


@contextlib.contextmanager
def _naming_flags() -> Iterator[None]:
    """Makes errors about the options of an engine name the flags of the same meaning."""
    try:
        yield
    except ConfigError as error:
        text = re.sub(r"option (\w+)", lambda name: f"--{name[1].replace('_', '-')}", str(error))
        raise type(error)(text) from error


@serve.command()
def standalone(
    capacity_bytes: Annotated[
        int,
        typer.Option(parser=parse_size, metavar="SIZE", help="Size of the pool, such as 32GiB."),
    ],
    address: _Address = "",
    read_lease_ms: _ReadLease = 5000,  # Ten times MORI's default, for loads on busy machines.
    high_watermark: _HighWatermark = None,
    low_watermark: Annotated[
        float | None,
        typer.Option(metavar="SHARE", help="Evict until this share of the pool is full."),
    ] = None,
    page_size_bytes: _PageSize = None,
    prefault: Annotated[
        bool, typer.Option("--prefault", help="Touch the whole pool at start.")
    ] = False,
    log_level: _LogLevel = None,
    log_file: Annotated[
        str,
        typer.Option(
            metavar="FILE", help="Where to log; - for the terminal. Default: beside the socket."
        ),
    ] = "",
    startup_timeout_ms: _StartupTimeout = 30_000,
    use_hugepages: _HugePages = False,
) -> int:
    """Run MORI's server for the engines of this host (backend standalone).

    The server keeps one pool of host memory for all engines that use its address. Exit status 0:
    Ctrl-C or SIGTERM stopped the server; 1: it failed or ended by itself; 2: a flag is wrong.
    """
    from umbp.backends.mori.pages import SERVER_ROOM
    from umbp.backends.mori.server.address import parse_address
    from umbp.backends.mori.server.process import ServerSettings, require_plausible

    high, low = SERVER_ROOM.watermarks(capacity_bytes, high_watermark, low_watermark)
    settings = ServerSettings(
        address=parse_address(address),
        capacity_bytes=capacity_bytes,
        read_lease_ms=read_lease_ms,
        high_watermark=high,
        low_watermark=low,
        page_size_bytes=page_size_bytes,
        prefault=prefault,
        use_hugepages=use_hugepages,
        log_level=log_level,
    )
    require_plausible(settings)
    _require_possible(
        settings.address, capacity_bytes, is_huge=settings.asks_for_huge_pages, is_mapped=False
    )
    log_path = Path(log_file) if log_file else settings.address.beside(".log")
    return _status_of(
        lambda: _run_server(settings, None if log_file == "-" else log_path, startup_timeout_ms)
    )


def _run_server(settings: "ServerSettings", log_path: Path | None, startup_timeout_ms: int) -> int:
    from umbp.backends.host import limits
    from umbp.backends.mori.library import load_mori
    from umbp.backends.mori.server import process
    from umbp.backends.mori.server.client_ids import release_dead_clients
    from umbp.backends.mori.server.facts import ServerFacts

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


@serve.command()
def master(
    address: Annotated[str, typer.Option(metavar="HOST:PORT", help="Where to listen.")],
    trust_network: Annotated[
        bool,
        typer.Option(
            "--trust-network",
            help="Allow an address that other hosts can reach. The master has no authentication.",
        ),
    ] = False,
    metrics_port: Annotated[
        int,
        typer.Option(min=0, metavar="N", help="Port of the metrics, on every interface. 0: none."),
    ] = 0,
    heartbeat_ttl_s: Annotated[
        int, typer.Option(min=1, metavar="N", help="Nodes report their objects twice in this time.")
    ] = 10,
    missed_heartbeats: Annotated[
        int, typer.Option(min=1, metavar="N", help="Drop a node after this many missed reports.")
    ] = 3,
    eviction_interval_s: Annotated[
        int, typer.Option(min=1, metavar="N", help="How often to look for full pools.")
    ] = 1,
    log_level: _LogLevel = None,
    log_file: Annotated[
        str, typer.Option(metavar="FILE", help="Where to log. Default: the terminal.")
    ] = "-",
    startup_timeout_ms: _StartupTimeout = 30_000,
) -> int:
    """Run MORI's master, which lists the objects of all nodes (backend distributed).

    The master holds no objects itself. It tells nodes with a full pool which objects to evict. Exit
    status 0: Ctrl-C or SIGTERM stopped the master; 1: it failed or ended by itself; 2: a flag is
    wrong.
    """
    from umbp.backends.mori.master.address import parse_master_address
    from umbp.backends.mori.master.node import wait_for_master
    from umbp.backends.mori.master.process import MasterSettings, require_trust, start_master

    settings = MasterSettings(
        address=parse_master_address(address, "--address"),
        trust_network=trust_network,
        metrics_port=metrics_port,
        heartbeat_ttl_s=heartbeat_ttl_s,
        missed_heartbeats=missed_heartbeats,
        eviction_interval_s=eviction_interval_s,
        log_level=log_level,
    )
    require_trust(settings)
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
            f"{f'metrics at port {metrics_port}' if metrics_port else 'no metrics'}, "
            f"log {'here' if log_file == '-' else log_file}"
        ),
    )
    return _status_of(run)
