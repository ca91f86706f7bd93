# SPDX-License-Identifier: Apache-2.0
"""Finds out how far an engine lets loads overlap: its settings, its layers and its graphs."""

from collections.abc import Hashable, Iterable
from typing import Final

from vllm.config import VllmConfig
from vllm.forward_context import get_forward_context, is_forward_context_available
from vllm.v1.kv_cache_interface import KVCacheConfig

from umbp.connector.config import ConnectorOptions
from umbp.connector.support import has_state, why_load_async
from umbp.connector.vllm_compat import is_cacheable
from umbp.connector.vllm_compat.engine import announces_end_of_forward, has_auxiliary_outputs

_LAYERS: Final = "vllm.model_executor.layers.attention"
_HOOKED_CLASSES: Final = frozenset(
    {
        f"{_LAYERS}.attention.Attention",
        f"{_LAYERS}.chunked_local_attention.ChunkedLocalAttention",
        f"{_LAYERS}.mla_attention.MLAAttention",
    }
)
"""These read KV only after the hook. Their subclasses may not."""

_PLAIN_MODELS: Final = ("vllm.model_executor.models.", "vllm.models.qwen3_5.")
"""These leave KV to their attention layers. Others have kernels that read it, for some batches."""


def wants_overlap(
    options: ConnectorOptions, vllm_config: VllmConfig, kv_cache_config: KVCacheConfig
) -> bool:
    """Returns whether the options and the engine allow overlap."""
    parallel = vllm_config.parallel_config
    # Microbatches run on streams of their own. Data-parallel engines would all wait for one load.
    if parallel.use_ubatching or parallel.data_parallel_size > 1:
        return False
    # vLLM polls no transfers between the steps of a pipeline, and its stages run different steps.
    if parallel.pipeline_parallel_size > 1:
        return False
    if not options.load_async and why_load_async(vllm_config, kv_cache_config) is None:
        return False
    if options.load_overlap is None:
        return bool(vllm_config.device_config.device_type == "cuda")
    return options.load_overlap


def allows_in_step(vllm_config: VllmConfig, kv_cache_config: KVCacheConfig) -> bool:
    """Returns whether a request may run in the step that starts its load.

    vLLM copies recurrent state before it calls a connector. With scratch groups or auxiliary
    outputs, vLLM may shorten a hit after umbp has pinned it.
    """
    return (
        not has_state(kv_cache_config)
        and all(map(is_cacheable, kv_cache_config.kv_cache_groups))
        and not has_auxiliary_outputs(vllm_config)
    )


def hooked_layers(vllm_config: VllmConfig, names: Iterable[str]) -> list[str]:
    """Returns the layers that are known to call ``wait_for_layer_load`` before they read KV."""
    from vllm.model_executor.model_loader.utils import get_model_cls

    layers = vllm_config.compilation_config.static_forward_context
    hides_drafter = vllm_config.speculative_config is not None and not announces_end_of_forward(
        vllm_config
    )
    if not layers or hides_drafter or vllm_config.cache_config.kv_sharing_fast_prefill:
        return []
    if not get_model_cls(vllm_config.model_config).__module__.startswith(_PLAIN_MODELS):
        return []
    return [name for name in names if _is_hooked(layers.get(name))]


def _is_hooked(layer: object) -> bool:
    name = f"{type(layer).__module__}.{type(layer).__name__}"
    return name in _HOOKED_CLASSES and not getattr(layer, "use_sparse", False)


def pass_kind() -> Hashable:
    """Returns the graph mode of the coming forward pass. None: a full graph, which has no hooks."""
    if not is_forward_context_available():
        return None
    context = get_forward_context()
    mode: str = context.cudagraph_runtime_mode.name
    return None if context.attn_metadata is None or mode == "FULL" else mode
