# SPDX-License-Identifier: Apache-2.0
"""Starts ``umbp_master`` with checked settings and a log.

How umbp works around problems of MORI 1.2.4:

* By default, a master may choose any node for a new object. Without RDMA, storing it on another
  node fails. So umbp sets ``UMBP_ROUTE_PUT_NODE_AFFINITY=local``. Then a node uses its own pool,
  unless the pool is full.
* The master has no authentication. So umbp requires ``trust_network`` for an address that other
  hosts can reach.
* By default, the master offers its metrics on every interface. umbp opens that port only if asked.
"""

import errno
import os
from collections.abc import Mapping
from pathlib import Path
from typing import Final

import attrs

from umbp.backends.mori.child_process import ChildProcess, add_library_directories
from umbp.backends.mori.library import load_mori, runtime_directories, server_binary
from umbp.backends.mori.master.address import MasterAddress, bind_error
from umbp.backends.mori.variables import program_environment
from umbp.errors import ConfigError

DEFAULT_HEARTBEAT_TTL_S: Final = 10
DEFAULT_MISSED_HEARTBEATS: Final = 3
DEFAULT_EVICTION_INTERVAL_S: Final = 1
"""Time between the master's checks for full pools, which refuse stores until then. MORI's own
default is 5 s."""

_BINARY: Final = "umbp_master"


@attrs.frozen(kw_only=True)
class MasterSettings:
    """Settings of a master.

    Attributes:
        trust_network: Whether to allow an address that other hosts can reach.
        metrics_port: Port on which the master serves its metrics, on every interface. 0: none.
        heartbeat_ttl_s: Nodes send two heartbeats in this time.
        missed_heartbeats: Silent nodes count as dead after ``heartbeat_ttl_s * missed_heartbeats``.
        eviction_interval_s: Time between two checks for full pools.
    """

    address: MasterAddress
    trust_network: bool = False
    metrics_port: int = 0
    heartbeat_ttl_s: int = DEFAULT_HEARTBEAT_TTL_S
    missed_heartbeats: int = DEFAULT_MISSED_HEARTBEATS
    eviction_interval_s: int = DEFAULT_EVICTION_INTERVAL_S
    log_level: str | None = None


def require_trust(settings: MasterSettings) -> None:
    """Raises ``ConfigError`` if the address is not loopback, and ``trust_network`` is off."""
    address = settings.address
    if not (address.is_loopback or settings.trust_network):
        raise ConfigError(
            f"address {address} can be reached by other hosts, and a master has no authentication; "
            "listen at 127.0.0.1, or add --trust-network if you trust everyone who can reach it to "
            "read, replace and evict objects"
        )


def check_master_settings(settings: MasterSettings) -> None:
    """Raises ``ConfigError`` if a port is unusable, or ``trust_network`` is needed but not set."""
    require_trust(settings)
    address = settings.address
    _require_free(address.host, address.port, "address", "choose another by --address")
    if settings.metrics_port:
        _require_free("", settings.metrics_port, "metrics port", "choose another by --metrics-port")


def master_environment(
    settings: MasterSettings, inherited: Mapping[str, str], library_directories: list[str]
) -> dict[str, str]:
    """Returns the environment for a master: its settings, and the safe part of ``inherited``."""
    result = {"UMBP_ROUTE_PUT_NODE_AFFINITY": "local"}
    result["UMBP_HEARTBEAT_TTL_SEC"] = str(settings.heartbeat_ttl_s)
    result["UMBP_MAX_MISSED_HEARTBEATS"] = str(settings.missed_heartbeats)
    result["UMBP_REAPER_INTERVAL_SEC"] = str(max(1, settings.heartbeat_ttl_s // 2))
    result["UMBP_EVICTION_CHECK_INTERVAL_SEC"] = str(settings.eviction_interval_s)
    if settings.log_level is not None:
        result["MORI_UMBP_LOG_LEVEL"] = settings.log_level
    result = program_environment(inherited, result, what="the master")
    add_library_directories(result, library_directories)
    return result


def start_master(settings: MasterSettings, log_path: Path | None) -> ChildProcess:
    """Starts a master. If ``log_path`` is None, the master logs to this process's output."""
    check_master_settings(settings)
    load_mori(settings.log_level)
    environment = master_environment(settings, os.environ, runtime_directories())
    command = [str(server_binary(_BINARY)), str(settings.address), str(settings.metrics_port)]
    return ChildProcess(command, environment, log_path, what=f"the master at {settings.address}")


def _require_free(host: str, port: int, what: str, advice: str) -> None:
    error = bind_error(host, port)
    if error is None:
        return
    shown = f"{host}:{port}" if host else str(port)
    if error.errno == errno.EADDRINUSE:
        raise ConfigError(f"{what} {shown} is in use; {advice}") from error
    raise ConfigError(f"{what} {shown} cannot be used: {error.strerror}") from error
