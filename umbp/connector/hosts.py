# SPDX-License-Identifier: Apache-2.0
"""Refuses an engine that spans several hosts if its backend works only within one.

Such an engine would start, but no lookup could ever hit.
"""

import contextlib
import socket
from collections.abc import Sequence
from pathlib import Path
from typing import Final

import attrs

from umbp.connector.config import ConnectorConfig
from umbp.connector.vllm_compat.running import calling_worker, gather

_BOOT_ID: Final = Path("/proc/sys/kernel/random/boot_id")


@attrs.frozen
class Host:
    """Where a process runs. Containers on one kernel are one host if they share the sockets."""

    name: str = attrs.field(eq=False)
    boot_id: str
    socket_folder: tuple[int, int] | None


def check_hosts(config: ConnectorConfig) -> None:
    """Compares where the workers run. With Ray, the configuration does not say it.

    This cannot wait for the handshake, because workers that share a pool would wait for rank 0.
    """
    if config.needs_one_host and calling_worker() is not None:
        folder = config.socket_directory if config.backend.pool_in_worker else None
        require_one_host(config, gather(this_host(folder)))


def this_host(folder: Path | None = None) -> Host:
    name = boot_id = socket.gethostname()
    place = None
    with contextlib.suppress(OSError):
        boot_id = _BOOT_ID.read_text()
    if folder is not None and folder.is_dir():
        status = folder.stat()
        place = status.st_dev, status.st_ino
    return Host(name, boot_id, place)


def require_one_host(config: ConnectorConfig, hosts: Sequence[Host]) -> None:
    names = [host.name for host in dict.fromkeys(hosts)]
    if len(names) > 1:
        raise config.refusal_of_hosts(f"this engine runs on {' and '.join(names)}")
