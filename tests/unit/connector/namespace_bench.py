# SPDX-License-Identifier: Apache-2.0
"""Configurations with all fields that the namespace reads."""

import types
from typing import Any

from lab.releases import vllm_is_before
from umbp.connector.identity.namespace import digest, manifest

HAS_TWO_RUNNERS = vllm_is_before(0, 34)
RUNNER = {"use_v2_model_runner": False} if HAS_TWO_RUNNERS else {}
"""The fields of a ``VllmConfig`` that choose the first model runner, where vLLM still has it."""


class HfConfig:
    """A Hugging Face configuration."""

    def __init__(self, **values: Any) -> None:
        self.values = values

    def to_dict(self) -> dict[str, Any]:
        return dict(self.values)


def ns(**fields: Any) -> types.SimpleNamespace:
    return types.SimpleNamespace(**fields)


def engine_config() -> Any:
    """A ``VllmConfig`` with all fields that the namespace reads."""
    model = ns(
        model="org/model",
        revision=None,
        dtype="bfloat16",
        quantization=None,
        quantization_config=None,
        hf_config=HfConfig(rope_theta=1e4, hidden_size=128, transformers_version="5"),
    )
    return ns(
        model_config=model,
        cache_config=ns(cache_dtype="auto", prefix_caching_hash_algo="sha256"),
        parallel_config=ns(
            tensor_parallel_size=1,
            pipeline_parallel_size=1,
            decode_context_parallel_size=1,
            prefill_context_parallel_size=1,
            enable_expert_parallel=False,
        ),
        speculative_config=None,
        device_config=ns(device_type="cpu"),
        attention_config=ns(backend=None, backend_per_kind={}),
        **RUNNER,
    )


def engine() -> tuple[Any, Any]:
    """``engine_config``, and a ``KVCacheConfig`` with one group of two layers."""
    from lab.cache_groups import Layer, cache_config  # It imports vLLM, which takes seconds.

    kv_cache_config = cache_config(8, [Layer(16).group("l0", "l1")])
    kv_cache_config.kv_cache_layout = "LBHNC"
    return engine_config(), kv_cache_config


def of(vllm_config: Any, kv_cache_config: Any, key_namespace: str = "") -> bytes:
    return digest(manifest(vllm_config, kv_cache_config, key_namespace=key_namespace))
