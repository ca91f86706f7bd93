# SPDX-License-Identifier: Apache-2.0
"""Refuses an engine that spans several hosts if its backend works only within one.

Such an engine would start, but no lookup could ever hit.
"""

import contextlib
import functools
import socket
from collections.abc import Sequence
from pathlib import Path
from typing import Any, Final

import attrs

from umbp.connector.config import ConnectorConfig
from umbp.connector.vllm_compat.running import calling_executor, calling_worker, gather

_BOOT_ID: Final = Path("/proc/sys/kernel/random/boot_id")


@attrs.frozen
class _Host:
    """Where a process runs. Containers on one kernel are one host if they share the sockets."""

    name: str = attrs.field(eq=False)
    boot_id: str
    socket_folder: tuple[int, int] | None


def check_hosts(config: ConnectorConfig, *, is_scheduler: bool) -> None:
    """Compares where the engine's processes run. With Ray, the configuration does not say it.

    Workers compare first, because those that share a pool would otherwise wait for rank 0.
    """
    if not config.needs_one_host:
        return
    folder = config.socket_directory if config.backend.pool_in_worker else None
    if not is_scheduler and calling_worker() is not None:
        _require_one(config, gather(_this_host(folder)))
    elif is_scheduler and (executor := calling_executor()) is not None:
        workers = executor.collective_rpc(functools.partial(_host_of_worker, folder))
        _require_one(config, [_this_host(folder), *workers])


def _host_of_worker(folder: Path | None, _worker: Any) -> _Host:
    return _this_host(folder)


def _this_host(folder: Path | None) -> _Host:
    name = boot_id = socket.gethostname()
    place = None
    with contextlib.suppress(OSError):
        boot_id = _BOOT_ID.read_text()
    if folder is not None and folder.is_dir():
        status = folder.stat()
        place = status.st_dev, status.st_ino
    return _Host(name, boot_id, place)


def _require_one(config: ConnectorConfig, hosts: Sequence[_Host]) -> None:
    names = [host.name for host in dict.fromkeys(hosts)]
    if len(names) > 1:
        raise config.refusal_of_hosts(f"this engine runs on {' and '.join(names)}")
