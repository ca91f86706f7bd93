# SPDX-License-Identifier: Apache-2.0
"""Options of the ``standalone`` backend."""

import attrs

from umbp.backends.host.options import dedup_option, queue_limit_option, transfer_threads_option
from umbp.backends.mori.library import DEFAULT_READ_LEASE_MS
from umbp.backends.mori.options import (
    log_level_option,
    put_retries_option,
    unused_device_staging_option,
)
from umbp.backends.mori.server.address import ServerAddress, parse_address
from umbp.backends.mori.server.facts import ServerFacts
from umbp.options import format_size, option


@attrs.frozen(kw_only=True)
class StandaloneOptions:
    """Options of the ``standalone`` backend."""

    address: str = option(
        "",
        help="Where the server listens: unix:///absolute/path. Default: "
        "umbp-UID/server.grpc.sock in the system's folder for temporary files.",
    )
    auto_start: bool = option(
        False,
        help="Start a server if none is running. It outlives the engine. Without capacity_bytes, "
        "umbp chooses its size as for total_capacity_bytes.",
    )
    capacity_bytes: int | None = option(
        None,
        help="The size of the pool that all engines share. With auto_start, a new server gets "
        "this size. Otherwise, set it only if umbp cannot find out the size, as for a server that "
        "you have started without `umbp serve` in another container.",
        unit="bytes",
        minimum=1,
    )
    read_lease_ms: int = option(
        DEFAULT_READ_LEASE_MS,
        help="The server keeps a block for this long after an engine starts to load it. With "
        "auto_start, a new server gets this value. Otherwise, set it only for a server that you "
        "have started without `umbp serve` in another container.",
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
    device_staging: bool | None = unused_device_staging_option()
    put_retries: int = put_retries_option()
    dedup_tp_replicated_kv: bool = dedup_option()
    log_level: str | None = log_level_option(" With auto_start, also for the server.")

    def __attrs_post_init__(self) -> None:
        self.server_address()

    def server_address(self) -> ServerAddress:
        """Returns the server's address."""
        return parse_address(self.address)

    def pool_bytes(self) -> int:
        """Returns the size of the running server's pool, else ``capacity_bytes``, else 0."""
        address = self.server_address()
        found = 0 if address.listener() is None else ServerFacts.read(address).capacity_bytes
        return found or self.capacity_bytes or 0

    def size_problem(self, facts: ServerFacts) -> tuple[str, str] | None:
        """Returns (problem, advice) if the pool's size is unknown, or the option has another."""
        found, given = facts.capacity_bytes, self.capacity_bytes
        server = f"the server at {self.server_address()}"
        if not (found or given):
            return (
                f"the size of the pool of {server} is unknown, so long prompts may lose their KV",
                "set option capacity_bytes to that size, or start the server with `umbp serve "
                "standalone`",
            )
        if found and given and format_size(found) != format_size(given):
            return (
                f"option capacity_bytes is {format_size(given)}, but {server} has "
                f"{format_size(found)}, and umbp goes by the server",
                "correct the option, or restart the server with that size",
            )
        return None
