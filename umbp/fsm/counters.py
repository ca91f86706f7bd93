# SPDX-License-Identifier: Apache-2.0
"""Counters of the core. If umbp declines a store, it counts the reason instead of logging it."""

import operator
from typing import Final, Literal, TypeAlias

import attrs

Decline: TypeAlias = Literal[
    "declined_sync_load",
    "declined_lease_limit",
    "declined_pin_limit",
    "declined_boundary",
    "declined_stale_epoch",
]
"""Why a store cannot begin now. Each reason is also the name of its counter."""


@attrs.define
class CoreCounters:
    """Counters that start at 0 and only rise. docs/metrics.md says what they mean."""

    lookups: int = 0
    # A hit finds at least one hash block to load.
    lookup_hits: int = 0
    lookup_misses: int = 0
    lookups_expired: int = 0
    loads_started: int = 0
    loads_settled: int = 0
    loads_failed: int = 0
    # No rank had begun the load.
    loads_not_attempted: int = 0
    loads_stalled: int = 0
    loads_arriving: int = 0
    loads_in_step: int = 0
    loads_head_start: int = 0
    loads_shared: int = 0
    admissions_put_off: int = 0
    lookups_put_off: int = 0
    requests_set_aside: int = 0
    tokens_restored: int = 0
    stores_started: int = 0
    stores_settled: int = 0
    stores_failed: int = 0
    # Stores of free blocks do not count here.
    tokens_stored: int = 0
    tokens_deferred: int = 0
    lazy_stores_started: int = 0
    lazy_blocks_stored: int = 0
    leases_stalled: int = 0
    # Lookup answers and ranks' reports that match no open lookup or transfer.
    answers_unknown: int = 0
    preemptions: int = 0
    requests_forgotten: int = 0
    epochs_raised: int = 0
    declined_lease_limit: int = 0
    declined_pin_limit: int = 0
    declined_stale_epoch: int = 0
    declined_barred: int = 0
    declined_sync_load: int = 0
    declined_boundary: int = 0

    def count(self, decline: Decline) -> None:
        """Adds 1 to the counter of the reason why a store did not begin."""
        setattr(self, decline, getattr(self, decline) + 1)

    def as_dict(self) -> dict[str, int]:
        return dict(zip(_NAMES, _VALUES(self), strict=True))


_NAMES: Final = tuple(field.name for field in attrs.fields(CoreCounters))
_VALUES: Final = operator.attrgetter(*_NAMES)
