# SPDX-License-Identifier: Apache-2.0
"""Finds out whether engines on this host use ROCm, and which of its GPUs they see."""

import importlib.util
import os
import runpy
import sys
from pathlib import Path


def is_rocm() -> bool:
    """Returns whether PyTorch is built for ROCm. Does not import it, which takes seconds."""
    if "torch.version" in sys.modules:
        return sys.modules["torch.version"].hip is not None
    torch = importlib.util.find_spec("torch")
    if torch is None or torch.origin is None:
        return False
    return runpy.run_path(str(Path(torch.origin).with_name("version.py"))).get("hip") is not None


def index_on_host(index: int) -> int:
    """Returns a GPU's index on the host, given its ``index`` in ``ROCR_VISIBLE_DEVICES``.

    That variable hides GPUs before ``HIP_VISIBLE_DEVICES`` does. Without it, returns ``index``.
    """
    visible = os.environ.get("ROCR_VISIBLE_DEVICES", "").split(",")
    is_listed = index < len(visible) and visible[index].strip().isdecimal()
    return int(visible[index]) if is_listed and is_rocm() else index
