# SPDX-License-Identifier: Apache-2.0
"""The workers tell the scheduler what their KV is called, and where they answer lookups.

The scheduler cannot compute either: vLLM edits the workers' copy of the configuration while it
builds the model. So each rank prepares a ``Greeting`` when it has registered its GPU KV cache.
vLLM creates the scheduler later, which asks every rank, over vLLM's own channel. It then asks those
whose Unix socket it cannot reach to open a port.
"""

import functools
import logging
from collections.abc import Callable, Mapping, Sequence
from pathlib import Path
from typing import Final, TypeVar

import attrs

from umbp.backends.lookup.ports import KeyPair, Port, RemoteSocket
from umbp.backends.lookup.server import SERVERS
from umbp.backends.lookup.sockets import listener
from umbp.connector.identity.engine import Identity
from umbp.connector.kv.topology import Topology
from umbp.connector.metadata import DiskSpeed
from umbp.connector.start.config import STALL_LIMIT_MS, Addresses, ConnectorConfig
from umbp.connector.start.hosts import HostId, require_one_host, this_host
from umbp.connector.start.pool_size import with_size
from umbp.connector.vllm_compat.network import host_address
from umbp.connector.vllm_compat.running import calling_executor
from umbp.errors import ConfigError
from umbp.machine.pool_size import Size

logger = logging.getLogger(__name__)

T = TypeVar("T")

_TIMEOUT_S: Final = STALL_LIMIT_MS // 1000
"""How long the scheduler waits for the workers' greetings.

The workers have warmed up and are idle. But they read weights, and their GPU may pause.
"""


@attrs.frozen(kw_only=True)
class Greeting:
    """What a rank tells the scheduler at the start: its host, sockets and the engine's identity.

    A socket is None if this rank does not serve it.
    """

    rank: int
    host: HostId
    lookup_socket: Path | None
    pin_socket: Path | None
    block_bytes: int | None = None
    disks: tuple[DiskSpeed, ...] = ()
    # False if umbp has not found vLLM's worker. Nothing would then watch the weights.
    has_worker: bool = True
    # The rest is equal on all ranks.
    identity: Identity
    topology: Topology
    instance: str
    chosen_size: Size | None = None


_offered: Final[dict[str, Greeting]] = {}
"""The greetings of the worker in this process, by the name of their connector."""

_when_asked: Final[dict[str, Callable[[], None] | None]] = {}


def offer(
    config: ConnectorConfig, greeting: Greeting, when_asked: Callable[[], None] | None = None
) -> None:
    """Keeps a worker's greeting for ``ask_workers``. ``when_asked`` runs after vLLM's warm-up."""
    _offered[_name(config)], _when_asked[_name(config)] = greeting, when_asked


def ask_workers(config: ConnectorConfig) -> Sequence[Greeting | None] | None:
    """Returns each worker's greeting, or None if no engine is creating this scheduler."""
    if calling_executor() is None:
        return None
    return _call_workers(functools.partial(_answer, _name(config)))


def _call_workers(function: Callable[[object], T]) -> list[T]:
    try:
        return list(calling_executor().collective_rpc(function, _TIMEOUT_S))
    except TimeoutError as error:
        raise ConfigError(
            f"a worker has not answered umbp's scheduler within {_TIMEOUT_S} s; look for its error "
            "above, and start the engine again"
        ) from error


def _answer(name: str, worker: object) -> Greeting | None:
    greeting = _offered.get(name)
    if (when_asked := _when_asked.pop(name, None)) is not None:
        when_asked()
    # A program that has made the connectors itself has no worker to find.
    return attrs.evolve(greeting, has_worker=True) if greeting and worker is None else greeting


def _name(config: ConnectorConfig) -> str:
    """Returns a name that tells the connectors of a ``MultiConnector`` apart, from a few options.

    Other options may differ between hosts, such as the address of a node. ``ranks.py`` refuses
    a difference in these before the workers start umbp.
    """
    backend, options, own = config.backend, config.options, config.backend_options
    folder = options.socket_dir if backend.pool_in_worker else ""
    kind = backend.is_lasting(own), backend.keeps_one_copy(own)
    return repr((options.backend, options.key_namespace, folder, kind))


def accept(
    config: ConnectorConfig, answers: Sequence[Greeting | None]
) -> tuple[ConnectorConfig, Identity]:
    """Returns ``config`` with the workers' addresses and topology, and the engine's identity.

    Ranks whose lookup socket is out of reach are asked to open a port. Raises ``ConfigError`` if a
    rank's greeting is missing, or disagrees with the others.
    """
    greetings = _of_every_rank(answers, config.rank_count)
    first, host = greetings[0], this_host()
    if config.needs_one_host:
        require_one_host(config, [host, *(one.host for one in greetings)])
    for one in greetings:
        if not one.has_worker:
            raise ConfigError(
                f"umbp has not found vLLM's worker on rank {one.rank}, and would miss new weights; "
                "derive the class of --worker-cls from vLLM's WorkerBase, with a model_runner, or "
                "install a release of vLLM that umbp supports"
            )
        if (one.identity.keyspace, one.topology) != (first.identity.keyspace, first.topology):
            raise ConfigError(
                f"rank {one.rank} names its KV differently from rank 0; give all ranks the same "
                "--kv-transfer-config"
            )
    paths = {one.rank: one.lookup_socket for one in greetings if one.lookup_socket}
    # Without an engine, a program has made the workers itself, and their hosts mean nothing.
    has_engine = calling_executor() is not None
    distant = {
        rank: path
        for rank, path in paths.items()
        # On this host, the path of another host's socket may belong to another engine.
        if (has_engine and greetings[rank].host != host) or listener(path) is None
    }
    ports = _open_ports(config, distant) if distant and config.options.enable_lookup else {}
    pins = tuple(one.pin_socket for one in greetings if one.pin_socket and one.host == host)
    addresses = Addresses(
        instance=first.instance,
        lookups=tuple(ports.get(rank, path) for rank, path in paths.items()),
        pins=pins if len(pins) == len(greetings) and not distant else (),
        lookup_ranks=tuple(paths),
    )
    heard = attrs.evolve(
        config, topology=first.topology, addresses=addresses, block_bytes=first.block_bytes
    )
    return with_size(heard, first.chosen_size), first.identity


def _open_ports(config: ConnectorConfig, paths: Mapping[int, Path]) -> dict[int, RemoteSocket]:
    """Has each rank in ``paths`` open a lookup port for this scheduler alone, and returns them."""
    keys, sockets = KeyPair.new(), {}
    call = functools.partial(_open_port, _name(config), paths, keys.public)
    answers = dict(filter(None, _call_workers(call))) if calling_executor() else {}
    for rank, path in paths.items():
        if rank not in answers:
            raise ConfigError(
                f"rank {rank} does not answer at its lookup socket {path}; set option socket_dir "
                "to a directory that scheduler and workers share"
            )
        if isinstance(port := answers[rank], str):
            raise ConfigError(f"rank {rank}: {port}")
        sockets[rank] = RemoteSocket(port, keys)
    logger.info(
        "lookups go over the network to %s",
        ", ".join(f"rank {rank} at {one}" for rank, one in sockets.items()),
    )
    return sockets


def _open_port(
    name: str, paths: Mapping[int, Path], client_key: bytes, _worker: object
) -> tuple[int, Port | str] | None:
    """Opens a lookup port if ``paths`` has this worker's rank. Returns the rank and the port.

    It runs in every worker. An error comes back as text, because vLLM would bury it in a traceback.
    """
    rank = _offered[name].rank
    if rank not in paths:
        return None
    try:
        return rank, SERVERS[paths[rank]].open_port(host_address(), client_key)
    except ConfigError as error:
        return rank, str(error)


def _of_every_rank(answers: Sequence[Greeting | None], rank_count: int) -> list[Greeting]:
    if len(answers) != rank_count:
        raise ConfigError(
            f"vLLM's executor reaches {len(answers)} of {rank_count} ranks, and umbp needs one "
            "scheduler for all; set --distributed-executor-backend mp"
        )
    by_rank = {one.rank: one for one in answers if one is not None}
    if silent := [str(rank) for rank in range(rank_count) if rank not in by_rank]:
        raise ConfigError(
            f"umbp has not started on rank {', '.join(silent)}; give all ranks the same "
            "--kv-transfer-config, and a release of vLLM that umbp supports"
        )
    return [by_rank[rank] for rank in range(rank_count)]
