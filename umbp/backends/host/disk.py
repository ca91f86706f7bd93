# SPDX-License-Identifier: Apache-2.0
"""The options of a disk below a pool in host memory, and their checks."""

from collections.abc import Iterable
from typing import Any, Final

from umbp.backends.cache.disk.formats import HEADER_BYTES, PAGE_BYTES, Shape
from umbp.errors import ConfigError
from umbp.options import format_size, option

DEFAULT_WRITE_BYTES_PER_S: Final = 1 << 30


def path_option() -> Any:
    """Declares the option ``disk_path``."""
    return option(
        "",
        help="A directory for KV that outlasts the pool and the engine. umbp makes a private "
        "folder in it. If this is empty, umbp uses no disk.",
        unit="path",
    )


def capacity_option(users: str = "ranks") -> Any:
    """Declares the option ``disk_capacity_bytes``."""
    return option(
        None,
        help=f"The disk space for KV, summed over all {users}. It is required with disk_path.",
        unit="bytes",
        minimum=1,
    )


def write_rate_option(users: str = "ranks") -> Any:
    """Declares the option ``disk_write_bytes_per_s``."""
    return option(
        None,
        help=f"umbp writes at most this much to disk per second, summed over all {users}. Setting "
        "it lifts the write budget. Default: 1 GiB, and a budget of three times the volume's size "
        "a day.",
        unit="bytes",
        minimum=1,
    )


def require_both(path: str, capacity_bytes: int | None) -> None:
    """Raises ``ConfigError`` if a disk has only a path, or only a capacity."""
    if path and capacity_bytes is None:
        raise ConfigError(
            f"option disk_path is {path!r} and needs option disk_capacity_bytes; set "
            'it to a size such as "500GiB"'
        )
    if capacity_bytes is not None and not path:
        raise ConfigError(
            f"option disk_capacity_bytes is {format_size(capacity_bytes)} and needs "
            "option disk_path; set it to a directory"
        )


def require_plausible(capacity_bytes: int | None, rank_count: int) -> None:
    """Raises ``ConfigError`` if a capacity is obviously a mistake, such as 500 bytes."""
    if capacity_bytes and capacity_bytes <= PAGE_BYTES * rank_count:
        raise ConfigError(
            f"option disk_capacity_bytes is {format_size(capacity_bytes)}, which "
            'holds no KV; write a size such as "500GiB"'
        )


def require_room(share_bytes: int, object_sizes: Iterable[int]) -> None:
    """Raises ``ConfigError`` unless one pool's share of the disk holds each of its objects."""
    largest = HEADER_BYTES + max(Shape.of(size).disk_bytes for size in object_sizes)
    if largest > share_bytes:
        raise ConfigError(
            f"option disk_capacity_bytes gives each rank {format_size(share_bytes)}, less than one "
            f"KV block, {format_size(largest, round_up=True)}; raise it"
        )
