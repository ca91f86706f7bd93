# SPDX-License-Identifier: Apache-2.0
"""Finds the layers whose KV head vLLM repeats, because the engine has more ranks than heads.

vLLM's cache specs do not say this. Neither does a model's configuration, because layers and
drafters may have their own numbers of heads. But the projection that computes a layer's KV does.
"""

from collections.abc import Iterable, Iterator
from typing import TYPE_CHECKING, Any, Final

if TYPE_CHECKING:
    from torch.nn import Module

_WHOLE_INDEXES: Final = frozenset({"QSACompressedKeyCache", "MiniMaxM3IndexerCache"})
"""Indexes of sparse attention that every rank computes whole. Other models split theirs."""


def planned_copies(vllm_config: Any) -> int | None:
    """Estimates how many ranks hold the same KV, before the model loads. None: it is unknown."""
    parallel, model = vllm_config.parallel_config, vllm_config.model_config
    try:
        # With context parallelism, each rank has different tokens.
        if parallel.decode_context_parallel_size * parallel.prefill_context_parallel_size > 1:
            return 1
        heads = 1 if model.use_mla else model.get_total_num_kv_heads()
        return max(int(parallel.tensor_parallel_size // max(heads, 1)), 1)
    except AttributeError:  # The doctor has only a part of the configuration.
        return None


def head_copies(models: Iterable["Module"]) -> dict[str, int]:
    """Returns how many neighbouring ranks hold the same KV, for the layers where several do."""
    return {
        name: copies
        for model in models
        for module in model.modules()
        if (copies := _copies(module)) > 1
        for name in _cache_names(module)
    }


def _copies(module: "Module") -> int:
    children = (getattr(one, "base_layer", one) for one in module.children())  # Inside LoRA.
    projections = [one for one in children if hasattr(one, "num_kv_head_replicas")]
    if len(projections) != 1:
        return 1
    (projection,) = projections
    # A rank that quantizes while it loads may take its scale from its own query heads, too.
    if getattr(projection.quant_method, "uses_meta_device", False):
        return 1
    # With this, the ranks split the blocks of MiniMax M3's index.
    if getattr(projection, "replicate_index_q", False):
        return 1
    return int(vars(projection)["num_kv_head_replicas"])


def _cache_names(module: "Module") -> Iterator[str]:
    """Yields the names of the caches that a module fills from its projection."""
    from vllm.model_executor.layers.attention import Attention

    inner = [one for one in module.children() if isinstance(one, Attention)]
    for layer in inner or [module]:
        if getattr(layer, "num_kv_heads", None) == 1 and hasattr(layer, "layer_name"):
            yield str(layer.layer_name)
    yield from (str(one.prefix) for one in module.modules() if type(one).__name__ in _WHOLE_INDEXES)
