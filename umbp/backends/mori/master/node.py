# SPDX-License-Identifier: Apache-2.0
"""Joins a master, either as a node with a pool or as a client that only looks up objects.

How umbp works around problems of MORI 1.2.4:

* A master refuses a client whose identity is in use. The identity of a dead process stays in use
  until the master notices that the process is gone. So every identity has a random part.
* To make a node evict objects, the master calls the node's peer service. A node with port 0 has no
  such service, and stays full forever. So a node with a pool always has a port.
* By default, a master sends new objects to any node. ``umbp serve master`` sets
  ``UMBP_ROUTE_PUT_NODE_AFFINITY=local``. Then a node uses its own pool, unless the pool is full.
* By default, MORI has no buffer for objects from other nodes. So umbp sets the buffer's size.
* If the master hangs, the constructor of MORI's client waits without a timeout, and holds the GIL.
  So umbp first checks that the master answers.
"""

import logging
import os
import secrets
import socket
import time
from collections.abc import Callable, Sequence
from typing import Any, Final

import attrs

from umbp.backends.base import WorkerSite
from umbp.backends.mori.checksums import CHECKSUM_ROOM_BYTES, NAME_PREFIX
from umbp.backends.mori.client import MoriClient
from umbp.backends.mori.library import READ_LEASE_VARIABLE, MoriLibrary, parse_read_lease_ms
from umbp.backends.mori.master.address import PORT_MAX, MasterAddress, Presence, bind_error
from umbp.backends.mori.master.options import SCRATCH_BYTES, DistributedOptions
from umbp.backends.mori.master.rdma import usable_devices
from umbp.backends.mori.pages import WASTE_MAX, choose_page_bytes, pages_of
from umbp.backends.mori.proxy import bypass_proxy
from umbp.errors import ConfigError
from umbp.options import format_size
from umbp.utils.shell import shell_word
from umbp.utils.timeouts import wait_until_solved

logger = logging.getLogger(__name__)

READ_LEASE_MS: Final = 5000
"""How long a load protects its objects from eviction, unless ``UMBP_DRAM_READ_LEASE_MS`` is set.
This is longer than MORI's default, because a get that takes longer may fail its checksum."""

_GREETING_TIMEOUT_S: Final = 0.5
_NAME_CHARS_MAX: Final = 200


@attrs.frozen
class NodePlan:
    """Sizes of one node's pool, and of the buffer for objects from other nodes.

    They count only KV. Each page and the buffer take another ``CHECKSUM_ROOM_BYTES``.
    """

    page_bytes: int
    page_count: int
    scratch_bytes: int

    @property
    def capacity_bytes(self) -> int:
        """Total size of all pages."""
        return self.page_bytes * self.page_count


def plan_node(
    options: DistributedOptions, capacity_bytes: int, object_sizes: Sequence[int]
) -> NodePlan:
    """Plans a pool for objects of these sizes, and the buffer for objects from other nodes.

    The pool's KV takes at most ``capacity_bytes``. Raises ``ConfigError`` if the pool or the buffer
    cannot hold the largest object.
    """
    largest_bytes = max(object_sizes)
    page_bytes = options.page_size_bytes or choose_page_bytes(object_sizes)
    needed_bytes = pages_of(largest_bytes, page_bytes) * page_bytes
    if capacity_bytes < needed_bytes:
        raise ConfigError(
            f"a pool of {format_size(capacity_bytes)} per rank cannot hold one KV block; raise "
            f"option total_capacity_bytes or capacity_bytes to at least "
            f"{format_size(needed_bytes, round_up=True)} per rank"
        )
    for size in object_sizes:
        taken_bytes = pages_of(size, page_bytes) * page_bytes
        if taken_bytes > (1 + WASTE_MAX) * size:
            logger.warning(
                "KV blocks of %s take %s, because option page_size_bytes is %s; remove it",
                format_size(size),
                format_size(taken_bytes),
                format_size(page_bytes),
            )
    scratch_bytes = options.ranged_scratch_bytes
    if scratch_bytes is None:
        scratch_bytes = max(SCRATCH_BYTES if options.io_engine_host else 0, largest_bytes)
    elif scratch_bytes < largest_bytes:
        raise ConfigError(
            f"option ranged_scratch_bytes is {format_size(scratch_bytes)}, but a KV block of this "
            f"model takes {format_size(largest_bytes, round_up=True)}; set it to at least that"
        )
    # Operators reserve huge pages for the capacity, and MORI takes all that it needs or none.
    page_count = capacity_bytes // (page_bytes + CHECKSUM_ROOM_BYTES * options.use_hugepages)
    return NodePlan(page_bytes, max(page_count, needed_bytes // page_bytes), scratch_bytes)


def node_identity(role: str, instance: str) -> str:
    """Returns a new identity: host, process, role, engine and a random part."""
    name = f"{socket.gethostname()}-{os.getpid()}-{role}-{instance}"[:_NAME_CHARS_MAX]
    return f"{name}-{secrets.token_hex(4)}"


def node_read_lease_ms() -> int:
    """Returns how long a get protects objects on the node of this process."""
    return parse_read_lease_ms(os.environ.get(READ_LEASE_VARIABLE, ""))


def owner_of_objects(options: DistributedOptions, instance: str) -> str:
    """Returns the prefix for the names of an engine's objects. All engines with RDMA share one.

    Without RDMA, engines cannot load each other's objects. So each engine has its own prefix: it
    finds only objects that it can load, and stores blocks even if other engines have stored them.
    """
    return NAME_PREFIX if options.io_engine_host else f"{NAME_PREFIX}{instance}/"


def peer_service_port(options: DistributedOptions, site: WorkerSite) -> int:
    """Returns a free port on which a worker serves other nodes, or raises ``ConfigError``.

    It is option ``peer_service_port`` plus the device's index or the rank. Without that option, the
    system chooses.
    """
    base = options.peer_service_port
    if base is None:
        with socket.socket(socket.AF_INET6 if socket.has_ipv6 else socket.AF_INET) as free:
            free.bind(("", 0))
            return int(free.getsockname()[1])
    return _port_of_rank("peer_service_port", base, site)


def _port_of_rank(name: str, base: int, site: WorkerSite) -> int:
    index = site.physical_device_index
    where = f"device {index}" if index is not None else f"rank {site.rank}"
    port = base + (index if index is not None else site.rank)
    if port > PORT_MAX:
        raise ConfigError(
            f"option {name} is {base}, and the node of {where} would get {port}, more "
            f"than {PORT_MAX}; lower it"
        )
    error = bind_error("", port)
    if error is not None:
        raise ConfigError(
            f"option {name} is {base}, but port {port}, of {where}, cannot be used "
            f"({error.strerror}); choose another, or remove the option"
        ) from error
    return port


def join_as_node(
    library: MoriLibrary,
    options: DistributedOptions,
    site: WorkerSite,
    plan: NodePlan,
    identity: str,
) -> tuple[MoriClient, str]:
    """Creates the client of a node with a pool. Also returns the address of its peer service."""
    config = _base_config(library, options, identity)
    dram = config.dram
    page_bytes = plan.page_bytes + CHECKSUM_ROOM_BYTES
    dram.capacity_bytes = plan.page_count * page_bytes
    dram.prefault = options.prefault
    dram.use_hugepages = options.use_hugepages
    if options.numa_node is not None:
        dram.numa_nodes = [options.numa_node]
    node = config.distributed
    node.dram_page_size = page_bytes
    node.ranged_scratch_size = plan.scratch_bytes + CHECKSUM_ROOM_BYTES
    node.local_first = True
    # This affects only plain gets. A ranged get keeps a copy of objects from other nodes.
    node.cache_remote_fetches = False
    node.peer_service_port = port = peer_service_port(options, site)
    if options.io_engine_host:
        usable_devices()
        node.io_engine.host = options.io_engine_host
        if options.io_engine_port is not None:
            node.io_engine.port = _port_of_rank("io_engine_port", options.io_engine_port, site)
    config.distributed = node
    client = _join(library, options, config, owner_of_objects(options, site.instance))
    return client, f"127.0.0.1:{port}"


def join_to_ask(library: MoriLibrary, options: DistributedOptions, instance: str) -> MoriClient:
    """Creates a client that only looks up objects and has no pool."""
    config = _config_without_pool(library, options, node_identity("lookup", instance))
    return _join(library, options, config)


def join_as_standby(
    library: MoriLibrary,
    options: DistributedOptions,
    plan: NodePlan,
    identity: str,
    relay_address: str,
) -> MoriClient:
    """Creates a standby client, which has no pool, but exchanges objects with nodes over RDMA."""
    config = _config_without_pool(library, options, identity)
    node = config.distributed
    node.master_config.master_address = relay_address
    node.ranged_scratch_size = plan.scratch_bytes + CHECKSUM_ROOM_BYTES
    node.ranged_locality_prefetch = False
    # No node connects to this client, so it needs no port that a firewall knows.
    node.io_engine.host = options.io_engine_host
    config.distributed = node
    return _client_of(library, options, config)


def wait_for_master(
    address: MasterAddress, give_up_s: float, check: Callable[[], None] = lambda: None
) -> None:
    """Waits until a master answers. See ``wait_until_solved`` for ``give_up_s`` and ``check``."""

    def problem() -> str | None:
        presence = address.presence(_GREETING_TIMEOUT_S)
        if presence is Presence.ANSWERS:
            return None
        return (
            f"the master at {address} "
            f"{'does not answer' if presence is Presence.SILENT else 'is not there'}: start one "
            f"with `umbp serve master --address {shell_word(address)}`, or correct option "
            "master_address"
        )

    wait_until_solved(problem, give_up_s, check)


def _base_config(library: MoriLibrary, options: DistributedOptions, identity: str) -> Any:
    config = library.config_type()
    config.ssd.enabled = False
    node = library.node_config_type()
    node.master_config.master_address = str(options.master())
    node.master_config.node_id = identity
    node.master_config.node_address = options.node_address or options.master().address_towards()
    bypass_proxy(options.master().host, node.master_config.node_address)
    config.distributed = node
    return config


def _config_without_pool(library: MoriLibrary, options: DistributedOptions, identity: str) -> Any:
    config = _base_config(library, options, identity)
    config.dram.capacity_bytes = 0
    node = config.distributed
    node.local_first = False
    node.cache_remote_fetches = False
    node.peer_service_port = 0
    config.distributed = node
    return config


def _join(
    library: MoriLibrary, options: DistributedOptions, config: Any, owner: str = ""
) -> MoriClient:
    wait_for_master(options.master(), time.monotonic() + options.startup_timeout_ms / 1000)
    return _client_of(library, options, config, owner)


def _client_of(
    library: MoriLibrary, options: DistributedOptions, config: Any, owner: str = ""
) -> MoriClient:
    return MoriClient(
        library,
        config,
        put_retries=options.put_retries,
        is_shared=True,
        master=str(options.master()),
        owner=owner,
    )
