# SPDX-License-Identifier: Apache-2.0
"""Asks NVML about the first visible NVIDIA GPU, if the package ``nvidia-ml-py`` is installed."""

import functools
import importlib
import os
from typing import Any

from umbp.machine.rocm import is_rocm


@functools.cache
def _open() -> tuple[Any, object] | None:
    if is_rocm():
        return None
    try:
        nvml = importlib.import_module("pynvml")
    except ImportError:
        return None
    first = os.environ.get("CUDA_VISIBLE_DEVICES", "0").split(",")[0]
    try:
        nvml.nvmlInit()
        if first.isdigit():
            return nvml, nvml.nvmlDeviceGetHandleByIndex(int(first))
        return nvml, nvml.nvmlDeviceGetHandleByUUID(first)
    except nvml.NVMLError:
        return None


def ask_gpu(what: str) -> Any:
    """Returns the GPU's ``Name``, ``UUID``, ``MemoryInfo`` or ``UtilizationRates``, or None."""
    if (opened := _open()) is None:
        return None
    nvml, handle = opened
    try:
        return getattr(nvml, f"nvmlDeviceGet{what}")(handle)
    except nvml.NVMLError:
        return None
