# SPDX-License-Identifier: Apache-2.0
"""``umbp mori-setup``: makes an installed MORI usable."""

import sys
from typing import Final

from umbp.cli.console import open_console, say, step
from umbp.errors import BackendUnavailable

_UBUNTU: Final = {(3, 10): "Ubuntu 22.04", (3, 12): "Ubuntu 24.04"}
"""Where MORI's wheel for each Python was built."""


def mori_setup() -> int:
    """Build what MORI needs on NVIDIA GPUs, and list missing system packages.

    umbp then finds the built library by itself. With a PyTorch for ROCm, this command builds
    nothing. Exit status 0: MORI loads; 1: something is missing.
    """
    from umbp.backends.mori import install
    from umbp.backends.mori.library import load_mori
    from umbp.backends.mori.machines import why_no_mori

    found = install.missing_libraries()
    if found is None and (reason := why_no_mori()):
        say(reason)
        return 1
    libraries = [name for name in found or () if name not in install.HIP_LIBRARIES]
    needs_build = not install.has_rocm()
    tools = install.missing_build_packages() if needs_build else []
    if tools or libraries:
        system = _UBUNTU.get(sys.version_info[:2], "Ubuntu")
        say(f"missing: {', '.join(tools + libraries)}")
        say(f"on {system}: apt-get install {' '.join(tools + install.packages_of(libraries))}")
    try:
        if needs_build and not tools:
            with step(open_console(sys.stdout), "build the HIP runtime on CUDA"):
                folder = install.build_hip_cuda()
            say(f"it is in {folder}")
        if (tools or libraries) and found is not None:
            say("install what is missing, and run this command again")
            return 1
        say(f"MORI {load_mori().version} loads; `umbp doctor --gpu` tests a backend")
    except BackendUnavailable as error:
        say(" ".join(str(error).split()))
        return 1
    return 0
