# SPDX-License-Identifier: Apache-2.0
"""Patches vLLM where its connector interface lacks a hook, and hides how its releases differ.

``hooks.py`` lists every patch, and says what is at stake without it. ``patching.py`` replaces the
methods. umbp patches no release that ``release.py`` refuses.

No code outside this package asks which release it runs on. If only some releases need a piece of
code, a comment names these releases. Delete the code when umbp no longer supports them.

The modules that this file imports load vLLM only inside functions, because ``umbp doctor`` also
runs without vLLM.
"""

from umbp.connector.vllm_compat.engine import (
    announces_sleep,
    check_each_engine_config,
    hit_source,
    hub_commit,
    kv_cache_access,
    may_change_weights,
    may_read_external_kv,
    model_runner,
)
from umbp.connector.vllm_compat.events import event_fields, hash_extra_keys, lookahead_fields
from umbp.connector.vllm_compat.free_queue import can_insert_free_blocks, insert_free_blocks
from umbp.connector.vllm_compat.groups import (
    GroupKind,
    block_bytes,
    block_tokens,
    blocks_of_longest_request,
    group_copies,
    group_kind,
    is_cacheable,
    is_sparse,
    layer_specs,
    manager_config,
    own_groups,
    ranks_hold_equal_kv,
    replicated_groups,
    retention_interval,
    state_modes,
    tokens_per_block,
    whole_groups,
    why_not_storable,
)
from umbp.connector.vllm_compat.manager import (
    KeptState,
    find_hit,
    groups_that_drop_a_unit,
    keep_uncached,
    kept_state,
    last_chunk_tokens,
    reachable_blocks,
    reachable_share,
    search_margins,
    share_prefix,
)
from umbp.connector.vllm_compat.release import (
    ALLOW_ANY,
    NEWEST,
    OLDEST,
    SUPPORTED,
    VLLM_DISTRIBUTIONS,
    check_release,
    is_released,
    release_of,
    release_text,
    why_unsupported,
)

__all__ = [
    "ALLOW_ANY",
    "NEWEST",
    "OLDEST",
    "SUPPORTED",
    "VLLM_DISTRIBUTIONS",
    "GroupKind",
    "KeptState",
    "announces_sleep",
    "block_bytes",
    "block_tokens",
    "blocks_of_longest_request",
    "can_insert_free_blocks",
    "check_each_engine_config",
    "check_release",
    "event_fields",
    "find_hit",
    "group_copies",
    "group_kind",
    "groups_that_drop_a_unit",
    "hash_extra_keys",
    "hit_source",
    "hub_commit",
    "insert_free_blocks",
    "is_cacheable",
    "is_released",
    "is_sparse",
    "keep_uncached",
    "kept_state",
    "kv_cache_access",
    "last_chunk_tokens",
    "layer_specs",
    "lookahead_fields",
    "manager_config",
    "may_change_weights",
    "may_read_external_kv",
    "model_runner",
    "own_groups",
    "ranks_hold_equal_kv",
    "reachable_blocks",
    "reachable_share",
    "release_of",
    "release_text",
    "replicated_groups",
    "retention_interval",
    "search_margins",
    "share_prefix",
    "state_modes",
    "tokens_per_block",
    "whole_groups",
    "why_not_storable",
    "why_unsupported",
]
