# SPDX-License-Identifier: Apache-2.0
"""vLLM's attention backends for ROCm choose a layout and make views. umbp copies through them."""

import importlib
import itertools
import sys

import numpy as np
import pytest
import torch
from vllm.config import KVTransferConfig, VllmConfig, set_current_vllm_config
from vllm.platforms import current_platform

from lab.releases import vllm_is_before
from umbp.backends.copying.device import DeviceCopier
from umbp.backends.copying.host import HostCopier
from umbp.connector.kv.layout import kv_memory
from umbp.connector.vllm_compat.running import attention_kernels

from .namespace_bench import ns

pytestmark = pytest.mark.skipif(vllm_is_before(0, 35), reason="plans a cache as vLLM 0.35 does")

BLOCKS = 6
LAYERS = ["layers.0.attn", "layers.1.attn"]


@pytest.fixture
def plan(monkeypatch):
    """Returns a function that plans and allocates the KV cache as an engine on ROCm does."""
    from vllm._aiter_ops import rocm_aiter_ops
    from vllm.v1.attention.backends import utils
    from vllm.v1.attention.backends.registry import AttentionBackendEnum
    from vllm.v1.core.kv_cache_planning import get_kv_cache_config_from_groups
    from vllm.v1.core.single_type_kv_cache_manager import FullAttentionManager
    from vllm.v1.kv_cache_interface import AttentionSpec, KVCacheGroup, MLAAttentionSpec
    from vllm.v1.worker.utils import AttentionGroup, allocate_kv_cache, select_common_block_size

    with monkeypatch.context() as patch:
        # vLLM asks the GPU for its architecture when it imports this module.
        patch.setattr(torch.cuda, "get_device_properties", lambda _: ns(gcnArchName="gfx942"))
        # It also loads the kernels for AVX-512. On a processor for which vLLM has loaded others,
        # PyTorch then aborts.
        patch.setitem(sys.modules, "vllm._C", None)
        importlib.import_module("vllm.platforms.rocm")

    def make(name, *, shuffled=False, dtype=torch.bfloat16, options=None):
        monkeypatch.setenv("VLLM_ROCM_SHUFFLE_KV_CACHE_LAYOUT", str(int(shuffled)))
        # vLLM follows this variable only if it finds AITER and an AMD GPU.
        monkeypatch.setattr(rocm_aiter_ops, "is_shuffle_kv_cache_enabled", lambda: shuffled)
        backend, config = AttentionBackendEnum[name].get_class(), rocm_config(options or {})
        tokens = 32 if shuffled else 64  # vLLM cannot split shuffled blocks.
        with set_current_vllm_config(config):
            kind, heads, size = (
                (MLAAttentionSpec, 1, 576) if backend.is_mla() else (AttentionSpec, 8, 64)
            )
            spec = backend.customize_spec(
                kind(block_size=tokens, num_kv_heads=heads, head_size=size, dtype=dtype)
            )
            layer = FullAttentionManager.layer_config(spec)
            supported = [one.name for one in utils.get_supported_kv_cache_layouts([backend])]
            layout = utils.resolve_kv_cache_layout(config, [supported], [layer])
            group = KVCacheGroup.from_layers(dict.fromkeys(LAYERS, layer))
            cache = get_kv_cache_config_from_groups(config, [group], BLOCKS)
            sizes = [select_common_block_size(tokens, [backend], [spec])]
            views = allocate_kv_cache(cache, torch.device("cpu"), layout, sizes)
        groups = [[AttentionGroup(backend, LAYERS, spec, 0)]]
        return ns(
            cache=cache,
            views=views,
            layout=layout.name,
            attn_groups=groups,
            kernel_block_sizes=sizes,
        )

    return make


def rocm_config(options):
    """Returns a configuration in which vLLM has decided on its extensible cache as on ROCm."""
    config = VllmConfig()
    config.kv_transfer_config = KVTransferConfig(
        kv_connector="UMBPConnector",
        kv_connector_module_path="umbp.connector",
        kv_role="kv_both",
        kv_connector_extra_config=options,
    )
    config.cache_config = type(config.cache_config)()
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(torch.version, "hip", "7.2")
        for question in ("is_cuda_alike", "is_rocm"):
            patch.setattr(type(current_platform), question, lambda _: True)
        config._resolve_extensible_kv_cache()
    return config


@pytest.mark.parametrize(
    ("name", "shuffled"),
    [
        ("ROCM_AITER_FA", False),
        ("ROCM_AITER_FA", True),
        ("ROCM_AITER_UNIFIED_ATTN", False),
        ("ROCM_AITER_MLA", False),
        ("ROCM_AITER_MLA_SPARSE", False),
        ("TRITON_ATTN", False),
    ],
)
@pytest.mark.parametrize("dtype", [torch.bfloat16, torch.uint8])
def test_blocks_come_back_in_other_places_and_no_others_change(plan, name, shuffled, dtype):
    planned = plan(name, shuffled=shuffled, dtype=dtype)
    memory = kv_memory(planned.views, planned.cache)
    size = memory.layouts[0].object_bytes
    pool, offsets = torch.zeros(2 * size, dtype=torch.uint8), np.array([size, 0])
    blocks = [view.view(torch.uint8).unflatten(0, (BLOCKS, -1)) for view in planned.views.values()]
    for storing, loading in itertools.permutations(
        (HostCopier(memory, pool), DeviceCopier(memory, pool))
    ):
        expected = [layer.random_()[[0, 1, 4, 3, 4, 1]] for layer in blocks]
        storing.store(0, np.array([1, 4]), offsets)
        loading.load(0, np.array([5, 2]), offsets)
        assert all(map(torch.equal, blocks, expected))


@pytest.mark.parametrize("options", [{}, {"backend": "embedded", "device_staging": True}])
def test_shuffled_keys_and_values_are_the_dense_planes_that_aiter_needs(plan, options):
    keys = plan("ROCM_AITER_FA", shuffled=True, options=options).views[LAYERS[0]][:, 0]
    assert keys.is_contiguous()


def test_backends_that_split_equal_blocks_differently_do_not_share(plan):
    split, whole = plan("ROCM_AITER_FA"), plan("ROCM_AITER_UNIFIED_ATTN")
    assert split.layout == whole.layout
    (first,), (second,) = attention_kernels(split), attention_kernels(whole)
    assert (first["kernel_block_size"], second["kernel_block_size"]) == (32, 64)
    assert first["backends"] != second["backends"]
