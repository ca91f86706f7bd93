# SPDX-License-Identifier: Apache-2.0
"""``umbp serve``: runs a server that engines share, in the foreground."""

from typing import Annotated, Final, Literal

import typer

from umbp.options import parse_size
from umbp.utils.values import parse_rate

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
    store_url: Annotated[
        str,
        typer.Option(
            metavar="URL",
            help="Where hosts share KV, in place of a disk: file:///folder or s3://bucket/prefix."
            " Only the server needs the volume, or AWS's variables.",
        ),
    ] = "",
    store_capacity_bytes: Annotated[
        int | None,
        typer.Option(
            parser=parse_size,
            metavar="SIZE",
            help="Space for the KV of all hosts and models in the store. Required with"
            " --store-url.",
        ),
    ] = None,
    use_hugepages: _HugePages = False,
) -> int:
    """Run umbp's own server for the engines of this host (backend shared).

    The server outlives its engines. The first of them decides which sizes of KV blocks and how many
    ranks it holds. Exit status 0: Ctrl-C or SIGTERM stopped the server; 1: it cannot start now, or
    ended by itself; 2: a flag is wrong.
    """
    from umbp.serve.servers import serve_shared

    given = {
        "capacity_bytes": capacity_bytes,
        "disk_path": disk_path,
        "disk_capacity_bytes": disk_capacity_bytes,
        "disk_write_bytes_per_s": disk_write_bytes_per_s,
        "store_url": store_url,
        "store_capacity_bytes": store_capacity_bytes,
        "use_hugepages": use_hugepages,
    }
    return serve_shared(address, {name: one for name, one in given.items() if one is not None})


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
    from umbp.backends.mori.server.process import ServerSettings
    from umbp.serve.servers import serve_standalone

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
    return serve_standalone(settings, log_file, startup_timeout_ms)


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
    from umbp.backends.mori.master.process import MasterSettings
    from umbp.serve.servers import serve_master

    settings = MasterSettings(
        address=parse_master_address(address, "--address"),
        trust_network=trust_network,
        metrics_port=metrics_port,
        heartbeat_ttl_s=heartbeat_ttl_s,
        missed_heartbeats=missed_heartbeats,
        eviction_interval_s=eviction_interval_s,
        log_level=log_level,
    )
    return serve_master(settings, log_file, startup_timeout_ms)
