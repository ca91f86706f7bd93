"""The memory through which a thread passes a store's blocks."""

import threading

from umbp.backends.cache.disk.segments import new_pages


class ThreadBuffer(threading.local):
    """Gives each thread its own pages, and ``least_bytes`` of them or more."""

    def __init__(self, least_bytes: int) -> None:
        self._least_bytes = least_bytes
        self._pages = memoryview(b"")

    def get(self, size: int) -> memoryview:
        """Returns at least ``size`` bytes, which this thread's next call reuses."""
        if len(self._pages) < size:
            self._pages = new_pages(max(self._least_bytes, size))
        return self._pages
