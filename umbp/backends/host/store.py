# SPDX-License-Identifier: Apache-2.0
"""The options of a store below a pool in host memory, and their checks."""

from collections.abc import Iterable
from typing import Any, Final

from umbp.backends.cache.store.url import StoreUrl
from umbp.errors import ConfigError
from umbp.options import format_size, option

_CAPACITY_BYTES_MIN: Final = 64 << 10


def url_option() -> Any:
    """Declares the option ``store_url``."""
    return option(
        "",
        help="Where hosts share KV: `file:///folder` on a volume that all of them mount, or "
        "`s3://bucket/prefix`. umbp uses only a folder or a prefix of its own there. If this is "
        "empty, umbp uses no store.",
    )


def capacity_option() -> Any:
    """Declares the option ``store_capacity_bytes``."""
    return option(
        None,
        help="The space for KV in the store, summed over all hosts and models that use its URL. It "
        "is required with store_url.",
        unit="bytes",
        minimum=1,
    )


def require_valid(url: str, capacity_bytes: int | None, disk_path: str) -> None:
    """Raises ``ConfigError`` if a store's options are incomplete, or stand beside a disk's."""
    if url and disk_path:
        raise ConfigError(
            "options store_url and disk_path are both set, but a pool has one tier below it; "
            "remove disk_path to share KV between hosts, or store_url to keep it on this one"
        )
    if url:
        StoreUrl.parse(url)
    if url and capacity_bytes is None:
        raise ConfigError(
            'option store_url needs option store_capacity_bytes; set it to a size such as "1TiB"'
        )
    if capacity_bytes is not None and not url:
        raise ConfigError(
            f"option store_capacity_bytes is {format_size(capacity_bytes)} and needs option "
            "store_url; set it to file:///folder or s3://bucket/prefix"
        )
    if capacity_bytes is not None and capacity_bytes < _CAPACITY_BYTES_MIN:
        raise ConfigError(
            f"option store_capacity_bytes is {format_size(capacity_bytes)}, which holds no KV; "
            'write a size such as "1TiB"'
        )


def require_room(capacity_bytes: int, object_sizes: Iterable[int]) -> None:
    """Raises ``ConfigError`` unless the store holds a few of a pool's largest objects."""
    if (least := 4 * max(object_sizes)) > capacity_bytes:
        raise ConfigError(
            f"option store_capacity_bytes is {format_size(capacity_bytes)}, less than four KV "
            f"blocks, {format_size(least, round_up=True)}; raise it"
        )
