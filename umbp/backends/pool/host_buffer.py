# SPDX-License-Identifier: Apache-2.0
"""An earlier name of ``umbp.backends.host.buffer``."""

from umbp.backends.host.buffer import open_buffer, pin

__all__ = ["open_buffer", "pin"]
