# SPDX-License-Identifier: Apache-2.0
"""Makes an installed MORI usable, and says what it still lacks."""

import sys
from typing import Final

from umbp.backends.mori import install
from umbp.backends.mori.library import load_mori
from umbp.backends.mori.machines import why_no_mori
from umbp.errors import BackendUnavailable
from umbp.utils.console import open_console, say, step
from umbp.utils.text import one_line

_UBUNTU: Final = {(3, 10): "Ubuntu 22.04", (3, 12): "Ubuntu 24.04"}
"""Where MORI's wheel for each Python was built."""


def set_up() -> int:
    """Returns 0 if MORI loads, and otherwise 1."""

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
        say(one_line(error))
        return 1
    return 0
