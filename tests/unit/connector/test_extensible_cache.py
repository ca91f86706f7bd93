# SPDX-License-Identifier: Apache-2.0
"""vLLM's extensible KV cache, with host memory in place of the driver's mappings.

vLLM makes it larger or smaller after warm-up, and makes the connector only then. Each layer's view
has a storage of its own that ends with the last block.
"""

import copy
import ctypes
from collections.abc import Sequence
from itertools import accumulate
from typing import Any

import numpy as np
import pytest
import torch

from lab.cache_groups import Layer, cache_config
from lab.releases import vllm_is_before
from umbp.backends.copying.device import DeviceCopier
from umbp.connector.kv.layout import kv_memory

pytestmark = pytest.mark.skipif(
    vllm_is_before(0, 35), reason="the configuration below is that of vLLM 0.35"
)

CAPACITY_BLOCKS = 9
BLOCKS = 5
LAYERS = ["a", "b", "c"]


class HostTensor:
    """vLLM's ``ExtensibleTensor`` in host memory."""

    physical_bytes = 0

    def __init__(self, size: int, *, segment_capacities: Sequence[int], **_: Any) -> None:
        self._memory = torch.zeros(size, dtype=torch.uint8)
        self._offsets = [0, *accumulate(segment_capacities)]
        self._committed: Sequence[int] = ()

    def segments_backed_by_one_chunk(self, sizes: Sequence[int]) -> list[bool]:
        return [True] * len(sizes)

    def resize_segments_(self, sizes: Sequence[int], zero_new: bool) -> None:
        self._committed = sizes

    def segment_view(self, index: int) -> torch.Tensor:
        address = self._memory.data_ptr() + self._offsets[index]
        return torch.frombuffer(
            (ctypes.c_uint8 * self._committed[index]).from_address(address), dtype=torch.uint8
        )


@pytest.mark.parametrize(("layout", "regions"), [("LBHNC", len(LAYERS)), ("BLHNC", 1)])
def test_blocks_of_a_cache_that_was_sized_after_warm_up_are_restored(
    monkeypatch: pytest.MonkeyPatch, layout: str, regions: int
) -> None:
    from vllm.v1.kv_cache_interface import KVCacheTensor
    from vllm.v1.kv_cache_layout import KVCacheLayout
    from vllm.v1.worker import extensible_kv_cache

    monkeypatch.setattr(extensible_kv_cache, "ExtensibleTensor", HostTensor)
    page = Layer(16).page_bytes
    by_layer = layout == "LBHNC"
    placed = KVCacheTensor(
        size=len(LAYERS) * CAPACITY_BLOCKS * page,
        layers=LAYERS,
        layer_stride=CAPACITY_BLOCKS * page if by_layer else page,
        block_stride=page if by_layer else len(LAYERS) * page,
    )
    reserved = cache_config(CAPACITY_BLOCKS, [Layer(16).group(*LAYERS)])
    reserved.kv_cache_tensors = [placed]
    cache = extensible_kv_cache.ExtensibleKVCache(
        reserved, torch.device("cpu"), KVCacheLayout[layout]
    )
    cache.commit(BLOCKS)
    final = copy.copy(reserved)
    final.num_blocks = BLOCKS
    views = cache.committed_views(final, KVCacheLayout[layout])
    assert views is not None

    memory = kv_memory(views, final)
    assert len(memory.regions) == regions
    assert sum(region.size_bytes for region in memory.regions) == len(LAYERS) * BLOCKS * page
    pool = torch.zeros(BLOCKS * len(LAYERS) * page, dtype=torch.uint8)
    copier = DeviceCopier(memory, pool)
    for index, view in enumerate(views.values()):
        view.copy_(torch.arange(view.numel()).view(view.shape) + 1000 * index)
    before = {name: view.clone() for name, view in views.items()}
    blocks = np.arange(BLOCKS)
    copier.store(0, blocks, blocks * len(LAYERS) * page)
    for view in views.values():
        view.zero_()
    copier.load(0, blocks[::-1].copy(), blocks * len(LAYERS) * page)
    for name, view in views.items():
        assert torch.equal(view, before[name].flip(0))
