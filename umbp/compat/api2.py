# SPDX-License-Identifier: Apache-2.0
"""What api 2 consisted of when it was released. Later names must not break a backend."""

from typing import Final

FIRST_OPTIONAL_NAMES: Final = frozenset(
    {
        *("api", "options_type", "pool_in_worker", "hit_source", "load_failure_quarantine_ms"),
        *("follows_sleep_mode", "kv_cache_access", "restores_canonical_kv", "contains_is_local"),
        *("check_available", "stages_kv", "keeps_one_copy", "is_lasting", "open_epoch"),
        *("wait", "take_evictions", "counters"),
    }
)
"""umbp refuses a name that is similar to one of these. Of any other similar name it only warns."""
