# SPDX-License-Identifier: Apache-2.0
"""The reasons why a request gets no more tokens from umbp. ``umbp.explain.causes`` words them."""

import enum


class MissCause(str, enum.Enum):
    """Why a hit ends, or why there is none. Lookup logs have the values, so these never change."""

    # umbp skips the lookup.
    LOOKUPS_OFF = "lookups_off"
    FOREIGN_SCHEDULER = "foreign_scheduler"
    FOREIGN_SCHEDULER_LORA = "foreign_scheduler_lora"
    UNKNOWN_MANAGER = "unknown_manager"
    EARLIER_LOAD_FAILED = "earlier_load_failed"
    SKIPS_PREFIX_CACHE = "skips_prefix_cache"
    TOO_MANY_LOOKUPS = "too_many_lookups"
    PROMPT_TOO_SHORT = "prompt_too_short"
    GPU_HIT = "gpu_hit"

    # A limit cuts the hit, or leaves nothing to look up.
    MAX_LOAD_TOKENS = "max_load_tokens"
    NOT_REUSABLE = "not_reusable"

    # The lookup has no result.
    LOOKUP_FAILED = "lookup_failed"
    LOOKUP_TIMEOUT = "lookup_timeout"
    LOOKUP_CANCELLED = "lookup_cancelled"

    # The pool has the blocks.
    FULL_HIT = "full_hit"
    SLOW_DISK = "slow_disk"
    QUARANTINED = "quarantined"
    EPOCH_UNKNOWN = "epoch_unknown"

    # The pool lacks a block.
    EVICTED = "evicted"
    EVICTED_OR_DROPPED = "evicted_or_dropped"
    RESET = "reset"
    NO_CHECKPOINT = "no_checkpoint"
    NOT_STORED_YET = "not_stored_yet"
    PREFIX_CHANGED = "prefix_changed"
    DISK_UNAVAILABLE = "disk_unavailable"
    NEW_TURN = "new_turn"
    NEVER_STORED = "never_stored"
    NOT_IN_POOL = "not_in_pool"

    # The request does not get the hit that its lookup has found.
    OTHER_CONNECTOR = "other_connector"
    HIT_UNUSED = "hit_unused"
    LOAD_NOT_STARTED = "load_not_started"
    LOAD_FAILED = "load_failed"
    LOAD_TIMEOUT = "load_timeout"
