# SPDX-License-Identifier: Apache-2.0
"""The workers tell the scheduler what their KV is called, and where they answer questions.

The scheduler cannot compute either: vLLM edits the workers' copy of the configuration while it
builds the model. So each rank prepares a ``Greeting`` when it has registered its KV memory. vLLM
creates the scheduler later, which asks every rank once, over vLLM's own channel.
"""

import functools
from collections.abc import Sequence
from pathlib import Path
from typing import Final

import attrs

from umbp.backends.lookup.sockets import listener
from umbp.connector.config import Addresses, ConnectorConfig
from umbp.connector.hosts import Host, require_one_host, this_host
from umbp.connector.identity.engine import Identity
from umbp.connector.topology import Topology
from umbp.connector.vllm_compat.running import calling_executor
from umbp.errors import ConfigError

_TIMEOUT_S: Final = 120
"""The workers have warmed up and are idle, so they answer at once unless one hangs."""


@attrs.frozen(kw_only=True)
class Greeting:
    """What one rank tells the scheduler. A socket is None if this rank does not serve it."""

    rank: int
    host: Host
    lookup_socket: Path | None
    pin_socket: Path | None
    # The rest is equal on all ranks.
    identity: Identity
    topology: Topology
    instance: str


_offered: Final[dict[str, Greeting]] = {}
"""The greetings of the worker in this process, by the name of their connector."""


def offer(config: ConnectorConfig, greeting: Greeting) -> None:
    """Keeps a worker's greeting for ``ask_workers``."""
    _offered[_name(config)] = greeting


def ask_workers(config: ConnectorConfig) -> Sequence[Greeting | None] | None:
    """Returns the answers of the workers, or None if no engine is creating this scheduler."""
    if (executor := calling_executor()) is None:
        return None
    try:
        return list(executor.collective_rpc(functools.partial(_answer, _name(config)), _TIMEOUT_S))
    except TimeoutError as error:
        raise ConfigError(
            f"a worker has not answered umbp's scheduler within {_TIMEOUT_S} s; look for its error "
            "above, and start the engine again"
        ) from error


def _answer(name: str, _worker: object) -> Greeting | None:
    return _offered.get(name)


def _name(config: ConnectorConfig) -> str:
    """Tells the connectors of a ``MultiConnector`` apart, by the options that change a greeting.

    Other options may differ between hosts, such as the address of a node.
    """
    backend, options, own = config.backend, config.options, config.backend_options
    folder = options.socket_dir if backend.pool_in_worker else ""
    kind = backend.is_lasting(own), backend.keeps_one_copy(own)
    return repr((options.backend, options.key_namespace, folder, kind))


def accept(
    config: ConnectorConfig, answers: Sequence[Greeting | None]
) -> tuple[ConnectorConfig, Identity]:
    """Completes the scheduler's configuration. Raises ``ConfigError`` if no lookup could hit."""
    greetings = _of_every_rank(answers, config.rank_count)
    first, host = greetings[0], this_host()
    if config.needs_one_host:
        require_one_host(config, [host, *(one.host for one in greetings)])
    for one in greetings:
        if (one.identity.keyspace, one.topology) != (first.identity.keyspace, first.topology):
            raise ConfigError(
                f"rank {one.rank} names its KV differently from rank 0; give all ranks the same "
                "--kv-transfer-config"
            )
        if one.lookup_socket and listener(one.lookup_socket) is None:
            raise ConfigError(
                f"rank {one.rank} does not answer at its lookup socket {one.lookup_socket}; set "
                "option socket_dir to a directory that scheduler and workers share"
            )
    pins = tuple(one.pin_socket for one in greetings if one.pin_socket and one.host == host)
    addresses = Addresses(
        instance=first.instance,
        lookups=tuple(one.lookup_socket for one in greetings if one.lookup_socket),
        pins=pins if len(pins) == len(greetings) else (),
        lookup_ranks=tuple(one.rank for one in greetings if one.lookup_socket),
    )
    return attrs.evolve(config, topology=first.topology, addresses=addresses), first.identity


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
