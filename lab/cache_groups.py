# SPDX-License-Identifier: Apache-2.0
"""Describes the KV cache groups of simulated models in the form that the installed vLLM uses."""

import copy
import dataclasses
from collections.abc import Collection, Sequence
from typing import Any

import attrs
import torch
from vllm.v1 import kv_cache_interface as interface

from lab.releases import vllm_is_before

_IS_NEW = not vllm_is_before(0, 35)


@attrs.frozen
class Layer:
    """A layer with a KV cache.

    Attributes:
        block_size: Tokens in a block.
        sliding_window: How many tokens a token reads, counting itself; None: all before it.
        is_state: The layer keeps recurrent state, one per block, that covers all tokens so far.
        is_latent: The layer keeps one latent vector for each token (MLA).
        tokens_per_state: How many tokens share one entry.
        state_items: Size of the recurrent state.
        is_scratch: Requests never share blocks of this layer.
        is_draft: Only a drafter reads the window, at the end of the request. Since vLLM 0.35.
        margin_tokens: Tokens below the window that vLLM keeps for a drafter.
        checkpoint_tokens: See ``EngineOptions``.
        aligned_tokens: See ``EngineOptions``.
    """

    block_size: int
    sliding_window: int | None = None
    is_state: bool = False
    is_latent: bool = False
    tokens_per_state: int = 1
    state_items: int = 1
    is_scratch: bool = False
    is_draft: bool = False
    margin_tokens: int = 0
    checkpoint_tokens: int = 0
    aligned_tokens: int = 0

    @property
    def page_bytes(self) -> int:
        """Bytes of a block."""
        return int(Layer(self.block_size)._spec().page_size_bytes)

    def _spec(self) -> Any:
        size: dict[str, Any] = {"block_size": self.block_size}
        if self.is_state:
            size |= {"shapes": ((self.state_items,),), "dtypes": (torch.float32,)}
            size["page_size_padded"] = self.page_bytes
            if not _IS_NEW:
                size["mamba_cache_mode"] = "align"
            return interface.MambaSpec(**size)
        size |= {"num_kv_heads": 1, "head_size": 1, "dtype": torch.float32}
        if self.is_latent:
            if _IS_NEW:
                size["max_tp_shards"] = 1
            return interface.MLAAttentionSpec(**size, tokens_per_state=self.tokens_per_state)
        if _IS_NEW:
            return interface.AttentionSpec(**size)
        if self.sliding_window is not None:
            return interface.SlidingWindowSpec(**size, **self._window())
        return (_Scratch if self.is_scratch else interface.FullAttentionSpec)(**size)

    def _window(self) -> dict[str, int | None]:
        return {"sliding_window": self.sliding_window, "extra_retained_tokens": self.margin_tokens}

    def _state(self) -> dict[str, int]:
        fields: dict[str, int] = {"enable_prefix_caching": True}
        if self.checkpoint_tokens:
            fields["num_prefill_checkpoint_blocks"] = 1
            fields["prefill_checkpoint_alignment"] = self.checkpoint_tokens
        if self.aligned_tokens:
            fields["prefill_chunk_alignment"] = self.aligned_tokens
        return fields

    def group(self, *names: str, is_eagle: bool = False) -> Any:
        """Returns vLLM's description of a group of layers like this one."""
        if not _IS_NEW:
            return interface.KVCacheGroupSpec(list(names), self._spec(), is_eagle_group=is_eagle)
        from vllm.v1.core import single_type_kv_cache_manager as managers

        if self.is_state:
            one = managers.MambaManager.layer_config(self._spec(), **self._state())
        elif self.sliding_window is not None:
            windows = managers.SlidingWindowManager
            manager = managers.DFlashSlidingWindowManager if self.is_draft else windows
            one = manager.layer_config(self._spec(), **self._window())
        elif self.is_scratch:
            one = managers.CircularBufferManager.layer_config(self._spec())
        else:
            one = managers.FullAttentionManager.layer_config(self._spec())
        return interface.KVCacheGroup.from_layers(dict.fromkeys(names, one))


if not _IS_NEW:

    class _Scratch(interface.FullAttentionSpec):
        @property
        def prefix_cacheable(self) -> bool:
            return False


def cache_config(num_blocks: int, groups: list[Any], vllm_config: Any = None) -> Any:
    """Returns vLLM's ``KVCacheConfig``.

    Args:
        num_blocks: KV blocks.
        groups: KV cache groups.
        vllm_config: Says which states and windows vLLM keeps. None: vLLM keeps all.
    """
    name = "prefix_cache_retention_interval"
    kept = getattr(getattr(vllm_config, "cache_config", None), name, None)
    # Before 0.33 vLLM keeps all.
    fields = {name: kept} if kept is not None else {}
    config = interface.KVCacheConfig(
        num_blocks=num_blocks, kv_cache_tensors=[], kv_cache_groups=groups, **fields
    )
    if vllm_is_before(0, 36):
        return config
    # vLLM's planner sets this, and no longer the class.
    zeroes = config.has_mamba_layers or config.has_mixed_precision_kv_cache
    return dataclasses.replace(config, needs_kv_cache_zeroing=zeroes)


def project(whole: Any, layers: Sequence[Collection[str]]) -> list[Any]:
    """Takes the layers of each pipeline stage, by name. Returns its ``KVCacheConfig``."""
    if not vllm_is_before(0, 36):
        return _project_whole_groups(whole, layers)
    try:
        from vllm.v1.core.kv_cache_planning import _project_kv_cache_groups_to_worker
    except ImportError:  # Older releases.
        from vllm.v1.core.kv_cache_utils import _project_kv_cache_groups_to_worker

    configs = []
    for names in layers:
        config = copy.copy(whole)
        config.kv_cache_groups = _project_kv_cache_groups_to_worker(whole.kv_cache_groups, names)
        configs.append(config)
    return configs


def _project_whole_groups(whole: Any, layers: Sequence[Collection[str]]) -> list[Any]:
    whole = dataclasses.replace(whole, global_kv_cache_groups=tuple(whole.kv_cache_groups))
    groups = [whole.stage_groups(names) for names in layers]
    stages = tuple(
        interface.KVCacheStage(max(one.page_size_bytes for one in own), frozenset(names))
        for own, names in zip(groups, layers, strict=True)
    )
    return [
        dataclasses.replace(whole, kv_cache_groups=own, pipeline_stages=stages) for own in groups
    ]


def scheduler_config(of_first_rank: Any) -> Any:
    """Returns the scheduler's ``KVCacheConfig``. Since vLLM 0.36, it has all layers."""
    if vllm_is_before(0, 36):
        return of_first_rank
    groups = list(of_first_rank.global_kv_cache_groups)
    return dataclasses.replace(of_first_rank, kv_cache_groups=groups, kv_cache_tensors=[])
