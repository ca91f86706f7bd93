# SPDX-License-Identifier: Apache-2.0
"""Cache groups of vLLM's own classes, and lookups in them; no model is run."""

import dataclasses
from typing import Any

import attrs
import numpy as np
from vllm.v1 import kv_cache_interface as interface
from vllm.v1.core.kv_cache_manager import KVCacheManager

from lab.cache_groups import Layer, cache_config
from lab.releases import vllm_is_before
from umbp.connector.kv.groups import GroupRules
from umbp.connector.kv.hits import Group, Hit
from umbp.connector.vllm_compat import group_kind, layer_specs

from .fakes import block_hash

DROPS = vllm_is_before(0, 35)
"""vLLM before 0.35 looks one unit past a hit for a drafter, and drops it."""


def full(block: int = 16) -> Layer:
    return Layer(block)


def window(tokens: int, block: int = 16) -> Layer:
    return Layer(block, sliding_window=tokens)


def state(block: int = 16) -> Layer:
    return Layer(block, is_state=True)


def record_of(index: int, layer: Layer, **fields: Any) -> Group:
    """umbp's record of a group of such layers."""
    kind = attrs.asdict(group_kind(layer.group("layer")), recurse=False)
    return Group(index, layer.block_size, **kind | {"is_fine": False, "drops_unit": False} | fields)


def spec_of(layer: Layer, **fields: Any) -> Any:
    """vLLM's spec of a layer, with these fields changed."""
    (spec,) = layer_specs(layer.group("layer"))
    return dataclasses.replace(spec, **fields)


def group_with(layer: Layer, *specs: Any) -> Any:
    """A group that vLLM manages like ``layer``, with one layer for each spec."""
    by_name = {f"l{index}": spec for index, spec in enumerate(specs)}
    if not vllm_is_before(0, 35):
        return dataclasses.replace(layer.group("layer"), kv_cache_specs=by_name)
    spec = specs[0]
    if len(set(specs)) > 1:
        spec = interface.UniformTypeKVCacheSpecs(layer.block_size, by_name)
    return interface.KVCacheGroupSpec(list(by_name), spec)


def config_of(*layers: Layer, eagle: tuple[int, ...] = ()) -> Any:
    groups = [
        layer.group(f"layer{index}", is_eagle=index in eagle) for index, layer in enumerate(layers)
    ]
    return cache_config(64, groups)


def make_manager(
    *layers: Layer,
    block: int,
    unit: int,
    eagle: tuple[int, ...] = (),
    use_eagle: bool = False,
    **arguments: Any,
) -> Any:
    return KVCacheManager(
        kv_cache_config=config_of(*layers, eagle=eagle),
        scheduler_block_size=block,
        hash_block_size=unit,
        **{"max_model_len": 1024, "max_in_flight_tokens": 1024, "enable_caching": True} | arguments,
        **({"use_eagle": use_eagle} if DROPS else {}),
    )


HASHES = [block_hash(index) for index in range(64)]


def find(
    rules: GroupRules,
    hashes: list[bytes],
    stored: dict[int, set[bytes]],
    *,
    local: int = 0,
    limit: int,
    tokens: int | None = None,
) -> Hit:
    """Asks, answers from ``stored``, and finds the hit."""
    asked = rules.ask(hashes, local)
    present = [
        np.array([hash_ in stored[part.group_index] for hash_ in part.hashes], dtype=bool)
        for part in asked
    ]
    return rules.hit(
        present,
        hashes,
        local_tokens=local,
        limit_tokens=limit,
        request_tokens=tokens or limit + 1,
    )
