# SPDX-License-Identifier: Apache-2.0
"""The environment variables under which a profile's programs run."""

from __future__ import annotations

import os
from typing import TYPE_CHECKING

from setup_env import layout, vllm_release

if TYPE_CHECKING:
    from collections.abc import Mapping
    from pathlib import Path

PROFILES = ("mori", "plain", "newest")
"""In the order of their vLLM's age. Together, they run every test."""

# Defaults for variables that the caller has not set.
DEFAULTS = {
    "VLLM_NO_USAGE_STATS": "1",
    # In GiB. Without it, each engine would take a share of the machine's memory.
    "VLLM_CPU_KVCACHE_SPACE": "1",
}

MORI_SETTINGS = {
    # The stand-in HIP runtime cannot run MORI's gather kernel. Without it, MORI copies each range.
    "UMBP_DRAM_GATHER_KERNEL": "0",
    # Tests that need MORI fail without it instead of being skipped.
    "UMBP_REQUIRE_MORI": "1",
}


def profile_environment(profile: str, folder: Path, inherited: Mapping[str, str]) -> dict[str, str]:
    """Returns the environment variables for a profile's programs.

    Args:
        profile: "mori", "plain" or "newest".
        folder: The profile's virtual environment.
        inherited: The variables to start from.
    """
    result = {**DEFAULTS, **inherited}
    result.pop("PYTHONHOME", None)
    if result.pop("PYTHONDONTWRITEBYTECODE", ""):
        # Otherwise, each process would compile PyTorch and vLLM, which takes ten seconds.
        result["PYTHONPYCACHEPREFIX"] = str(layout.ENVS / "bytecode")
    result["UMBP_REQUIRE_ENGINES"] = "1"  # Tests of engines fail instead of being skipped.
    result["VIRTUAL_ENV"] = str(folder)
    result["PATH"] = _prepend(str(folder / "bin"), inherited.get("PATH", ""))
    if profile == "mori":
        result.update(MORI_SETTINGS)
        result["LD_LIBRARY_PATH"] = _prepend(
            layout.library_path(), inherited.get("LD_LIBRARY_PATH", "")
        )
        # The tests between hosts find the stand-in for RDMA here.
        result.setdefault("UMBP_VERBS_TCP", str(layout.VERBS_TCP_LIBRARIES))
    else:
        for name in (*MORI_SETTINGS, "UMBP_REQUIRE_HOSTS"):
            result.pop(name, None)
    if profile == "newest":
        result = in_front(layout.release_folder(vllm_release.pinned()), result)
    return result


def in_front(folder: Path, variables: Mapping[str, str]) -> dict[str, str]:
    """Returns the variables with `folder` at the front of `PYTHONPATH`."""
    return {**variables, "PYTHONPATH": _prepend(str(folder), variables.get("PYTHONPATH", ""))}


def _prepend(first: str, rest: str) -> str:
    return f"{first}{os.pathsep}{rest}" if rest else first
