# SPDX-License-Identifier: Apache-2.0
"""What umbp reads from vLLM's platform and configuration only on a GPU."""

from types import SimpleNamespace

import pytest
import torch
import vllm.platforms
from vllm.config import CUDAGraphMode

from umbp.connector.identity.settings import hardware
from umbp.connector.overlap.engine import full_graph_tokens

GPUS = {
    "cuda": [
        SimpleNamespace(name="H100", major=9, minor=0),
        SimpleNamespace(name="H200", major=9, minor=0),
        SimpleNamespace(name="A100", major=8, minor=0),
    ],
    "rocm": [
        SimpleNamespace(name="MI300X", gcnArchName="gfx942:sramecc+:xnack-"),
        SimpleNamespace(name="MI325X", gcnArchName="gfx942:sramecc-:xnack+"),
        SimpleNamespace(name="MI355X", gcnArchName="gfx950:sramecc+:xnack-"),
    ],
}


@pytest.mark.parametrize("maker", GPUS)
def test_gpus_share_kv_only_within_one_architecture(monkeypatch, maker):
    platform = SimpleNamespace(
        device_name=maker,
        is_cpu=lambda: False,
        is_cuda=lambda: maker == "cuda",
        is_rocm=lambda: maker == "rocm",
        fp8_dtype=lambda: torch.float8_e4m3fn,
    )
    monkeypatch.setattr(vllm.platforms, "current_platform", platform, raising=False)
    driver = SimpleNamespace(get_device_properties=GPUS[maker].__getitem__)
    monkeypatch.setattr(torch, "get_device_module", lambda: driver)

    def of_worker(index):
        monkeypatch.setattr(torch.accelerator, "current_device_index", lambda: index)
        return hardware()

    assert of_worker(0) == of_worker(1) != of_worker(2)


@pytest.mark.parametrize(
    ("mode", "draft_tokens", "tokens"),
    [
        (CUDAGraphMode.FULL_AND_PIECEWISE, None, 1),
        (CUDAGraphMode.FULL_AND_PIECEWISE, 3, 4),
        (CUDAGraphMode.FULL, None, 512),
    ],
)
def test_a_prompt_starts_in_a_full_graph_only_if_vllm_has_one_for_it(mode, draft_tokens, tokens):
    config = SimpleNamespace(
        compilation_config=SimpleNamespace(cudagraph_mode=mode, max_cudagraph_capture_size=512),
        speculative_config=draft_tokens and SimpleNamespace(num_speculative_tokens=draft_tokens),
    )
    assert full_graph_tokens(config) == tokens
