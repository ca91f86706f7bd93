# SPDX-License-Identifier: Apache-2.0
"""Tells the kinds of vLLM's KV cache groups apart. The doctor imports this without vLLM."""

from typing import Any, Final

from umbp.connector.vllm_compat import (
    is_cacheable,
    is_sparse,
    layer_specs,
    manager_config,
    whole_groups,
)

NO_PREFIX_CACHING: Final = (
    "enable_prefix_caching is False, and a restored prompt continues like a hit in vLLM's prefix "
    "cache; set --enable-prefix-caching, or remove --kv-transfer-config if vLLM switches prefix "
    "caching off for this model"
)
"""vLLM disables prefix caching for some models, such as models with MLA on most CPUs."""


def has_state(kv_cache_config: Any) -> bool:
    """Returns whether the model has recurrent state that umbp stores."""
    return any(_is_state(spec) for group in whole_groups(kv_cache_config) for spec in _specs(group))


def keeps_blocks(group: Any) -> bool:
    """Returns whether a running request keeps all its blocks, as with full attention."""
    # Compare names, because subclasses of these classes drop blocks.
    managed = manager_config(group)
    if managed is not None:
        return bool(managed.manager_cls.__name__ == "FullAttentionManager")
    names = {type(spec).__name__ for spec in layer_specs(group)}
    return names <= {"FullAttentionSpec", "MLAAttentionSpec"}


def sparse_groups(kv_cache_config: Any, unit_tokens: int = 1) -> frozenset[int]:
    """Returns the indexes of the groups that cannot resume at every multiple of ``unit_tokens``."""
    return frozenset(
        index
        for index, group in enumerate(whole_groups(kv_cache_config))
        if any(is_sparse(spec, unit_tokens) for spec in _specs(group))
    )


def _specs(group: Any) -> list[Any]:
    """Returns the specs of a cacheable group's layers, or an empty list for other groups."""
    return layer_specs(group) if is_cacheable(group) else []


def _is_state(spec: Any) -> bool:
    return type(spec).__name__ == "MambaSpec"
