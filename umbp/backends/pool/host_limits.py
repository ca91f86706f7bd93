# SPDX-License-Identifier: Apache-2.0
"""An earlier name of ``umbp.backends.host.limits``."""

from umbp.backends.host.limits import MemoryLimits, memory_limits

__all__ = ["MemoryLimits", "memory_limits"]
