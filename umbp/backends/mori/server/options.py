# SPDX-License-Identifier: Apache-2.0
"""Options of the ``standalone`` backend."""

import attrs

from umbp.backends.host.options import dedup_option, queue_limit_option, transfer_threads_option
from umbp.backends.mori.library import DEFAULT_READ_LEASE_MS
from umbp.backends.mori.options import device_staging_option, log_level_option, put_retries_option
from umbp.backends.mori.server.address import ServerAddress, parse_address
from umbp.errors import ConfigError
from umbp.options import format_size, option


@attrs.frozen(kw_only=True)
class StandaloneOptions:
    """Options of the ``standalone`` backend."""

    address: str = option(
        "",
        help="Where the server listens: unix:///absolute/path.grpc.sock. Default: "
        "umbp-UID/server.grpc.sock in the system's folder for temporary files.",
    )
    auto_start: bool = option(
        False,
        help="Start a server with capacity_bytes if none is running. It outlives the engine.",
    )
    capacity_bytes: int | None = option(
        None,
        help="The size of the pool that all engines share. It applies only with auto_start.",
        unit="bytes",
        minimum=1,
    )
    read_lease_ms: int = option(
        DEFAULT_READ_LEASE_MS,
        help="The server keeps a block for this long after an engine starts to load it. A load "
        "fails if one of its calls to the server takes this long. The value must not exceed the "
        "one that the server was started with.",
        unit="ms",
        minimum=1,
        maximum=600_000,
    )
    startup_timeout_ms: int = option(
        10_000,
        help="How long an engine waits for the server when it starts.",
        unit="ms",
        minimum=100,
    )
    transfer_threads: int = transfer_threads_option()
    queue_limit: int = queue_limit_option()
    device_staging: bool | None = device_staging_option()
    put_retries: int = put_retries_option()
    dedup_tp_replicated_kv: bool = dedup_option()
    log_level: str | None = log_level_option(" With auto_start, also for the server.")

    def __attrs_post_init__(self) -> None:
        self.server_address()
        if self.auto_start and self.capacity_bytes is None:
            raise ConfigError("option auto_start is true and needs option capacity_bytes; set it")
        if self.capacity_bytes is not None and not self.auto_start:
            raise ConfigError(
                f"option capacity_bytes is {format_size(self.capacity_bytes)}, but the "
                "server's pool has the size that it was started with; remove it, or set option "
                "auto_start"
            )

    def server_address(self) -> ServerAddress:
        """Returns the server's address."""
        return parse_address(self.address)
