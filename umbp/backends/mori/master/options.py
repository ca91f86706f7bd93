# SPDX-License-Identifier: Apache-2.0
"""Options of the ``distributed`` backend."""

from typing import Final

import attrs

from umbp.backends.base import Footprint, HostSite
from umbp.backends.host.options import PoolOptions, dedup_option
from umbp.backends.mori.master.address import PORT_MAX, MasterAddress, parse_master_address
from umbp.backends.mori.options import (
    log_level_option,
    put_retries_option,
    unused_device_staging_option,
    with_mori_pages,
)
from umbp.errors import ConfigError
from umbp.options import REQUIRED, format_size, option

SCRATCH_BYTES: Final = 16 << 20
_STAGING_BYTES: Final = 64 << 20
"""Memory that a node of MORI 1.2.4 always takes for transfers. No setting changes it."""


@attrs.frozen(kw_only=True)
class DistributedOptions(PoolOptions):
    """Options of the ``distributed`` backend."""

    master_address: str = option(
        REQUIRED, help="Where the master listens, HOST:PORT (`umbp serve master`)."
    )
    trust_network: bool = option(
        False,
        help="Set this to true to confirm that you trust the network. Otherwise the engine does "
        "not start. MORI opens a port on every network interface of this host, and anyone who can "
        "reach it can read, replace and evict KV without authentication.",
    )
    node_address: str = option(
        "",
        help="The IP address or name by which other hosts reach this host. The default is the "
        "address from which this host reaches the master.",
    )
    peer_service_port: int | None = option(
        None,
        help="The first port on which the ranks of this host listen for other workers. The rank on "
        "device N uses this port plus N, where N is the device's index on the host. On a CPU, N is "
        "the rank. With null, the system chooses the ports.",
        minimum=1,
        maximum=PORT_MAX,
    )
    io_engine_host: str = option(
        "",
        help="The IP address of the RDMA interface through which workers exchange KV. If this is "
        "empty, workers exchange no KV, and each engine restores only its own.",
    )
    io_engine_port: int | None = option(
        None,
        help="The first port on which the ranks of this host accept RDMA connections, counted as "
        "for `peer_service_port`. It applies only with `io_engine_host`. With null, the system "
        "chooses the ports.",
        minimum=1,
        maximum=PORT_MAX,
    )
    page_size_bytes: int | None = option(
        None,
        help="The page size of the pool. Each rank's KV of a block takes whole pages. The default "
        "is the largest size that wastes at most 5 % of any block.",
        unit="bytes",
        minimum=64,
    )
    use_hugepages: bool = option(
        False,
        help="Use huge pages of 2 MiB for the pool. AMD's RDMA cards need them if the pools of a "
        "host take 2 GiB or more. If too few are free, MORI uses normal pages, and umbp warns.",
    )
    ranged_scratch_bytes: int | None = option(
        None,
        help="The size of each of the two buffers through which a rank exchanges KV with other "
        "workers. It must hold that rank's KV of one block. The default is 16 MiB, or one block if "
        "that is larger. MORI takes another 64 MiB on each rank.",
        unit="bytes",
        minimum=1,
    )
    dedup_tp_replicated_kv: bool = dedup_option(
        " Ranks then load from each other's pools, so it has no effect without `io_engine_host`."
    )
    startup_timeout_ms: int = option(
        10_000,
        help="How long an engine waits for the master when it starts.",
        unit="ms",
        minimum=100,
    )
    device_staging: bool | None = unused_device_staging_option()
    put_retries: int = put_retries_option()
    log_level: str | None = log_level_option()

    def __attrs_post_init__(self) -> None:
        super().__attrs_post_init__()
        self.master()
        if not self.trust_network:
            raise ConfigError(
                "option trust_network is false, but MORI opens a port on every network interface "
                "of this host, and anyone who can reach it can read, replace and evict objects "
                "without authentication; set it to true if you trust the network"
            )
        if self.ranged_scratch_bytes is not None and not self.io_engine_host:
            raise ConfigError(
                f"option ranged_scratch_bytes is {format_size(self.ranged_scratch_bytes)}, but "
                "has no effect without option io_engine_host; set io_engine_host, or remove "
                "ranged_scratch_bytes"
            )

    def footprint(self, site: HostSite) -> Footprint:
        pools = with_mori_pages(super().footprint(site), use_hugepages=self.use_hugepages)
        uses_rdma = bool(self.io_engine_host)
        return attrs.evolve(pools, buffer_bytes=self.transfer_bytes(), uses_rdma=uses_rdma)

    def transfer_bytes(self) -> int:
        """Returns the size of a rank's buffers for exchanging objects with other nodes."""
        if not self.io_engine_host:
            return 0
        return _STAGING_BYTES + 2 * (self.ranged_scratch_bytes or SCRATCH_BYTES)

    def master(self) -> MasterAddress:
        """Returns the master's address."""
        return parse_master_address(self.master_address)
