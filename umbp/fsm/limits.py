# SPDX-License-Identifier: Apache-2.0
"""Timeouts and other limits of ``Core``."""

from typing import Any, Final

import attrs

from umbp.errors import UsageError

PATIENCE_S: Final = 0.05
"""Seconds before a transfer can count as slow. They allow for threads and messages."""


def _positive(_: object, attribute: "attrs.Attribute[Any]", value: float) -> None:
    if value <= 0:
        raise UsageError(f"{attribute.name} must be positive, got {value!r}")


@attrs.frozen(kw_only=True)
class CoreLimits:
    """Limits of the core. Times are seconds on the caller's clock.

    Attributes:
        hash_tokens: Number of tokens in one hash block.
        blocks_per_unit: Blocks that one hash block fills in all groups. May be a fraction.
        rank_count: Number of workers. Each must report a result for every transfer.
        lookup_timeout_s: A lookup without an answer becomes a miss after this time.
        lookup_block_s: A new lookup gets at least this time for each block of all open ones,
            because a pool answers in order.
        answer_lifetime_s: How long the answer to a lookup stays valid.
        transfer_timeout_s: The core cancels a transfer that is still open after this time.
        idle_timeout_s: The core drops a request that the engine has not mentioned for this long.
        quarantine_s: A key that failed to load counts as a miss for this long. 0: no quarantine.
        open_leases_max: No store begins while this many transfers are open.
        pinned_blocks_max: No store is sent if running transfers would pin more blocks than this.
        lazy_blocks_max: Like ``pinned_blocks_max``, but for deferred stores. 0: no lazy offload.
        store_wait_s: How long a request waits for the store of blocks that it would overwrite.
    """

    hash_tokens: int = attrs.field(validator=_positive)
    blocks_per_unit: float = attrs.field(default=1.0, validator=_positive)
    rank_count: int = attrs.field(default=1, validator=_positive)
    lookup_timeout_s: float = attrs.field(default=0.1, validator=_positive)
    lookup_block_s: float = attrs.field(default=0.0, validator=attrs.validators.ge(0))
    answer_lifetime_s: float = attrs.field(default=5.0, validator=_positive)
    transfer_timeout_s: float = attrs.field(default=30.0, validator=_positive)
    idle_timeout_s: float = attrs.field(default=3600.0, validator=_positive)
    quarantine_s: float = 0.0
    open_leases_max: int = attrs.field(default=4096, validator=_positive)
    pinned_blocks_max: int = attrs.field(default=1 << 40, validator=_positive)
    lazy_blocks_max: int = attrs.field(default=0, validator=attrs.validators.ge(0))
    store_wait_s: float = attrs.field(default=1.0, validator=_positive)
