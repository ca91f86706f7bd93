# SPDX-License-Identifier: Apache-2.0
"""An earlier name of ``umbp.backends.host.options``."""

from umbp.backends.host.options import (
    DEFAULT_TOTAL_CAPACITY_BYTES,
    PoolOptions,
    dedup_option,
    queue_limit_option,
    transfer_threads_option,
)

__all__ = [
    "DEFAULT_TOTAL_CAPACITY_BYTES",
    "PoolOptions",
    "dedup_option",
    "queue_limit_option",
    "transfer_threads_option",
]
