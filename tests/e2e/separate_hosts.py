# SPDX-License-Identifier: Apache-2.0
"""A process that imports this module reads a new boot id each time, as if on another host."""

from pathlib import Path

from umbp.connector.start import hosts

hosts._BOOT_ID = Path("/proc/sys/kernel/random/uuid")


class Extension:
    """Name this as ``worker_extension_cls``, so that each worker imports the module."""
