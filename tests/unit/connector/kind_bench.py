# SPDX-License-Identifier: Apache-2.0
"""A cache group of each class that decides a group's kind in the installed vLLM."""

import dataclasses
import inspect

import torch
from vllm.v1 import kv_cache_interface as interface
from vllm.v1.core import single_type_kv_cache_manager as managers

from lab.releases import vllm_is_before

from .group_bench import full, spec_of, state

HAS_MANAGERS = not vllm_is_before(0, 35)
_VALUES = {
    "block_size": 16,
    "num_kv_heads": 1,
    "head_size": 8,
    "dtype": torch.float32,
    "shapes": ((1,),),
    "dtypes": (torch.float32,),
    "mamba_cache_mode": "align",
    "enable_prefix_caching": True,
    "sliding_window": 40,  # Full attention has this field too, before 0.35.
    "extra_retained_tokens": 3,
    "attention_chunk_size": 32,
    "rswa_window": 32,
    "sink_len": 16,
    "page_size": 64,
    "blocks_per_request": 2,
}


def classes():
    """Returns vLLM's cache managers by name. Before 0.35, it returns vLLM's specs."""
    base = managers.SingleTypeKVCacheManager if HAS_MANAGERS else interface.KVCacheSpec
    containers = ("KVCacheSpec", "AttentionSpec", "UniformTypeKVCacheSpecs")
    return {
        name: one
        for name, one in vars(managers if HAS_MANAGERS else interface).items()
        if inspect.isclass(one) and issubclass(one, base) and not inspect.isabstract(one)
        if name not in containers and not name.startswith("_")
    }


def plugin_of(base):
    return type("Plugin", (base,), {})


def group_of(cls, spec=None):
    """Returns a group with this manager, or before 0.35 with this spec."""
    fields = dataclasses.fields(cls.Params if HAS_MANAGERS else cls)
    values = {one.name: _VALUES[one.name] for one in fields if one.name in _VALUES}
    if not HAS_MANAGERS:
        return interface.KVCacheGroupSpec(["l"], cls(**values))
    spec = spec or spec_of(state() if issubclass(cls, managers.MambaManager) else full())
    layers = {"l": cls.layer_config(spec, **values)}
    is_on_host = any(base.__name__.startswith("HiSparse") for base in cls.__mro__)
    return interface.KVCacheGroup.from_layers(layers, host_resident=is_on_host)
