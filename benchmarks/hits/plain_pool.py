# SPDX-License-Identifier: Apache-2.0
"""A backend that stands for MORI's pools where MORI cannot run: LRU, with refreshes and no holds.

It promises umbp no more than a backend of another package does by default.
"""

from typing import ClassVar, Final

from umbp.backends.base import BACKEND_API, Backend, WorkerSite
from umbp.backends.host.options import PoolOptions
from umbp.backends.memory import MemoryPool
from umbp.connector import UMBPConnector

USED_SHARE: Final = 0.985
"""A pool of ``embedded`` of real size evicts from 99 % down to 98 %."""


class PlainBackend(Backend):
    """Opens the pool of the backend ``memory`` with the policy ``lru``."""

    api = BACKEND_API
    options_type = PoolOptions
    # This changes no answer of a lookup, and saves the time for sockets.
    contains_is_local: ClassVar[bool] = True

    @classmethod
    def open_worker(cls, options: PoolOptions, site: WorkerSite) -> MemoryPool:
        """See ``Backend``."""
        return MemoryPool(options, site)


class PlainConnector(UMBPConnector):
    """A ``UMBPConnector`` with ``PlainBackend``."""

    @staticmethod
    def _find_backend(name: str) -> type[PlainBackend]:
        return PlainBackend
