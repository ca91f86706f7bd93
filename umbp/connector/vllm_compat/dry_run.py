# SPDX-License-Identifier: Apache-2.0
"""Lets vLLM plan the KV caches of a model, without weights, memory or other ranks.

vLLM's own code builds rank 0 of the model on PyTorch's meta device. Call ``pretend_gpu`` first, and
plan only one model in a process.
"""

import functools
import types
from typing import Any, Final
from unittest import mock

import torch

from umbp.connector.vllm_compat.pretend_gpu import OnMeta

_MEMORY_BYTES: Final = 1 << 42
"""Enough for the longest request of any model."""


def plan_kv_caches(vllm_config: Any) -> Any:
    """Returns the ``KVCacheConfig`` that a worker would get."""
    from vllm.config import set_current_vllm_config
    from vllm.platforms import current_platform
    from vllm.v1.engine.core import EngineCore
    from vllm.v1.worker.gpu import attn_utils
    from vllm.v1.worker.worker_base import WorkerBase

    with set_current_vllm_config(vllm_config):
        _pretend_ranks(vllm_config.parallel_config)
        _build_layers(vllm_config, vllm_config.model_config)
        drafter = getattr(vllm_config.speculative_config, "draft_model_config", None)
        if drafter is not None and drafter is not vllm_config.model_config:
            _build_layers(vllm_config, drafter, prefix="draft_model")
        current_platform.update_block_size_for_backend(vllm_config)
        # Such a cache would measure the GPU's free memory.
        vllm_config.cache_config.enable_extensible_kv_cache = False
        engine, worker = mock.MagicMock(), types.SimpleNamespace(vllm_config=vllm_config)
        ranks = vllm_config.parallel_config.world_size
        engine.model_executor.configure_mock(
            # The first is for 0.35, the second for the releases before it.
            get_kv_cache_layer_configs=lambda: (
                [attn_utils.get_kv_cache_layer_configs(vllm_config)] * ranks
            ),
            get_kv_cache_specs=lambda: [attn_utils.get_kv_cache_spec(vllm_config)] * ranks,
            get_supported_kv_cache_layouts=lambda: [
                WorkerBase.get_supported_kv_cache_layouts(worker)
            ],
            determine_available_memory=lambda: [_MEMORY_BYTES] * ranks,
        )
        EngineCore._initialize_kv_caches(engine, vllm_config)
        return engine.model_executor.initialize_from_config.call_args.args[0][0]


def empty_kv_caches(kv_cache_config: Any) -> dict[str, torch.Tensor]:
    """Returns the tensors that a worker would register, without their memory."""
    from vllm.v1.worker import utils

    layout = utils.KVCacheLayout[kv_cache_config.kv_cache_layout]
    return dict(utils.allocate_kv_cache(kv_cache_config, torch.device("meta"), layout))


def hit_unit_tokens(vllm_config: Any, kv_cache_config: Any) -> int | None:
    """Returns the tokens between two positions where a hit may end. None: one whole block."""
    unit = getattr(kv_cache_config, "cache_hit_alignment_tokens", None)  # Since 0.35.
    return unit or getattr(vllm_config.cache_config, "prefix_match_unit", None)


def keeps_answer_states() -> bool:
    """Returns whether this release keeps the state that ``KeptState`` finds."""
    from vllm.v1.core.single_type_kv_cache_manager import MambaManager

    return "cache_blocks_on_free" in vars(MambaManager)


def _pretend_ranks(parallel: Any) -> None:
    """Makes this process rank 0 of groups that never communicate."""
    from torch.testing._internal.distributed.fake_pg import FakeStore
    from vllm.distributed import parallel_state

    ranks = parallel.world_size
    torch.distributed.init_process_group("fake", store=FakeStore(), rank=0, world_size=ranks)
    new_group = functools.partial(torch.distributed.new_group, backend="fake")
    coordinator = parallel_state.GroupCoordinator
    alone = {"use_device_communicator": False, "use_message_queue_broadcaster": False}
    with (
        mock.patch("torch.distributed.new_group", lambda members, **_: new_group(members)),
        mock.patch.object(
            parallel_state, "GroupCoordinator", lambda **kw: coordinator(**kw | alone)
        ),
        mock.patch.object(parallel_state, "_node_count", return_value=1),
    ):
        parallel_state.init_distributed_environment(ranks, 0, local_rank=0, backend="fake")
        parallel_state.initialize_model_parallel(
            parallel.tensor_parallel_size,
            prefill_context_model_parallel_size=parallel.prefill_context_parallel_size,
            decode_context_model_parallel_size=parallel.decode_context_parallel_size,
        )


def _build_layers(vllm_config: Any, model_config: Any, prefix: str = "") -> None:
    """Each layer with a cache adds itself to ``vllm_config``."""
    from vllm.model_executor.model_loader.utils import get_model_architecture, initialize_model
    from vllm.utils.torch_utils import set_default_torch_dtype

    get_model_architecture(model_config)  # Imports the module, which must not happen on meta.
    with set_default_torch_dtype(model_config.dtype), torch.device("meta"), OnMeta():
        initialize_model(vllm_config, model_config=model_config, prefix=prefix)
