# SPDX-License-Identifier: Apache-2.0
"""How much of a GPU's memory vLLM takes, and when."""

import re
from collections.abc import Mapping
from typing import Any, Final

from umbp.connector.vllm_compat.groups import largest_block_bytes
from umbp.connector.vllm_compat.release import release_of
from umbp.connector.vllm_compat.running import calling_worker

_USUAL_UTILIZATION: Final = 0.92
"""vLLM's default share of a GPU. With an extensible KV cache, it takes all that is free."""

_NOT_EXTENSIBLE: Final = (
    "no-enable-extensible-kv-cache",
    "kv-cache-memory-bytes",
    "num-gpu-blocks-override",
    "enable-elastic-ep",
)


def is_cuda() -> bool:
    """Returns whether PyTorch is built for NVIDIA's GPUs."""
    import torch

    return torch.version.cuda is not None


def utilization(vllm_config: Any) -> float:
    """Returns the share of each GPU that vLLM may fill."""
    cache = vllm_config.cache_config
    # Since 0.34, the flag's own value may be None.
    return float(getattr(cache, "resolved_gpu_memory_utilization", cache.gpu_memory_utilization))


def share_of_gpu(vllm_config: Any, kv_cache_config: Any) -> float:
    """Returns the part of a whole GPU's memory that a worker takes."""
    share, cache = utilization(vllm_config), vllm_config.cache_config
    if vllm_config.device_config.device_type != "cuda":
        return share
    import torch

    index = torch.accelerator.current_device_index()
    device = torch.cuda.get_device_properties(index)
    if cache.kv_cache_memory_bytes or cache.num_gpu_blocks_override:  # vLLM then ignores its share.
        taken_bytes = torch.cuda.memory_reserved(index) + untaken_cache_bytes(kv_cache_config)
        share = taken_bytes / device.total_memory
    # The name of a MIG device says how many of the GPU's seven slices it has.
    found = re.search(r"MIG .*?(\d)g\.", device.name)
    return float(share * (int(found[1]) / 7 if found else 1))


def default_utilization(version: str, flags: Mapping[str, Any]) -> float:
    """Returns the ``--gpu-memory-utilization`` that a release uses if ``flags`` do not set it."""
    release = release_of(version)
    is_off = flags.get("enable-extensible-kv-cache") is False or any(
        map(flags.get, _NOT_EXTENSIBLE)
    )
    return _USUAL_UTILIZATION if is_off or (release and release < (0, 34)) else 1.0


def total_bytes() -> int | None:
    """Returns the memory of the first GPU, or None if this process cannot see one."""
    from vllm.platforms import current_platform

    try:
        return int(current_platform.get_device_total_memory())
    except Exception:  # NVML has errors of its own, and this is only for a warning.
        return None


def is_integrated(vllm_config: Any) -> bool:
    """Returns whether a worker's GPU has no memory of its own."""
    if vllm_config.device_config.device_type != "cuda":
        return False
    import torch
    from vllm.platforms import current_platform

    return bool(current_platform.is_integrated_gpu(torch.accelerator.current_device_index()))


def untaken_cache_bytes(kv_cache_config: Any) -> int:
    """Returns what a worker that opens the connector has yet to take for its KV cache.

    Each supported release takes that memory later. An extensible cache has a part from its warm-up.
    """
    runner = getattr(calling_worker(), "model_runner", None)
    extensible = getattr(runner, "extensible_kv_cache", None)  # Since 0.34.
    planned_bytes = kv_cache_config.num_blocks * largest_block_bytes(kv_cache_config)
    return int(max(planned_bytes - (0 if extensible is None else extensible.physical_bytes), 0))
