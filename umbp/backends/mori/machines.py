# SPDX-License-Identifier: Apache-2.0
"""Keeps messages from advising MORI on machines for which it has no wheel, such as Arm hosts."""

import platform


def if_mori_runs(advice: str, otherwise: str = "") -> str:
    """Returns advice that needs MORI or one of its backends, if this machine can install MORI."""
    return advice if platform.machine() == "x86_64" else otherwise
