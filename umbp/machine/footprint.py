# SPDX-License-Identifier: Apache-2.0
"""What the pools of one command's engines take from a host."""

from collections.abc import Callable
from fractions import Fraction
from pathlib import Path
from typing import Any, Final

import attrs

from umbp.machine import huge_pages
from umbp.machine.amd_driver import AmdDriver, Registrations
from umbp.machine.site import HostSite

BYTES_PER_TABLE_BYTE: Final = 512
"""A page table has an entry of 8 bytes for each page of 4 KiB."""

SET_HUGE_PAGES: Final = "set option use_hugepages"


@attrs.frozen
class Footprint:
    """The pools that the engines of ``site`` use on its host. Sizes of 0 are unknown.

    Attributes:
        size_bytes: The size of all these pools together.
        option: The name of what sizes them, for advice.
        scale: How many of ``size_bytes`` each byte of that option makes.
        option_bytes: The option's value.
        total: Says how the option's value adds up to ``size_bytes``, if the two differ.
        resize: Returns the backend's options for a size of the engine's whole pool.
        needs_size: Whether the user has given no size. umbp then chooses one, and calls ``resize``.
        is_new: Whether the engines take this memory. False if a server has it.
        may_run: Whether one of the servers that run may turn out to have these pools.
        others_bytes: The size of the pools of those servers, which may not have taken it yet.
        in_server: Whether a server has one pool for all the engines.
        is_mapped: Whether each rank maps that server's pool, and registers it with its GPU.
        registrations: How many ranks register each byte of a pool that is in no server.
        use_hugepages: What the options ask for. None: huge pages if enough are free.
        has_huge_pages: Whether a server that runs has huge pages.
        to_huge_pages: What the user must do to get them. Empty if the backend cannot use them.
        huge_page_count: How many the pools would take.
        numa_node: The NUMA node that the pools prefer.
        needs_node: Whether their huge pages must all be on that node.
        buffer_bytes: What each rank takes beside its pool.
        uses_rdma: Whether pools and buffers are registered with RDMA cards.
        exports_gpu_memory: Whether the ranks share GPU memory with a server.
        disk_growth: Returns how much more memory a disk on a tmpfs takes as it fills. It gets the
            ``root`` of the machine.
    """

    site: HostSite
    size_bytes: int = 0
    option: str = "capacity_bytes"
    scale: Fraction = Fraction(1)
    option_bytes: int = attrs.field()
    total: str = ""
    resize: Callable[[int], Any] | None = None
    needs_size: bool = False
    is_new: bool = True
    may_run: bool = False
    others_bytes: int = 0
    in_server: bool = False
    is_mapped: bool = False
    registrations: Registrations = attrs.Factory(Registrations)
    use_hugepages: bool | None = False
    has_huge_pages: bool = False
    to_huge_pages: str = ""
    huge_page_count: int = attrs.field()
    numa_node: int | None = None
    needs_node: bool = False
    buffer_bytes: int = 0
    uses_rdma: bool = False
    exports_gpu_memory: bool = False
    disk_growth: Callable[[Path], int] = lambda _: 0

    @option_bytes.default
    def _unscaled(self) -> int:
        return int(self.size_bytes / self.scale)

    @huge_page_count.default
    def _rounded_up(self) -> int:
        return huge_pages.huge_pages_of([self.size_bytes])

    @property
    def engine_bytes(self) -> int:
        """The size of the pool that one engine uses, on all its hosts."""
        return self.size_bytes if self.in_server else int(self.size_bytes / self.site.pool_share)

    @property
    def expects_huge_pages(self) -> bool:
        return self.use_hugepages is not False if self.is_new else self.has_huge_pages

    @property
    def buffers_bytes(self) -> int:
        return self.buffer_bytes * self.site.worker_count

    @property
    def table_share(self) -> Fraction:
        """What the ranks take to map each byte of a server's pool. With MLA, each maps all."""
        steps = 2 if self.expects_huge_pages else 1  # A huge page has 512 normal ones.
        return Fraction(self.site.worker_count * self.is_mapped, BYTES_PER_TABLE_BYTE**steps)

    @property
    def is_file(self) -> bool:
        """Whether the pools are in a memory file that processes share."""
        return self.is_mapped or self.registrations.processes > 1

    def counted(self, driver: AmdDriver) -> Registrations:
        """Returns how many processes register each byte with the driver of the GPUs."""
        return driver.of_shared_pool(self.site) if self.is_mapped else self.registrations

    def gets_huge_pages(self, root: Path) -> bool:
        """Returns whether the pools take huge pages, and so no other memory."""
        if not self.is_new:
            return self.has_huge_pages
        if self.use_hugepages is not None:
            return self.use_hugepages
        count = self.huge_page_count
        if self.needs_node and huge_pages.free_huge_pages(self.numa_node, root) < count:
            return False
        return not huge_pages.shortage(count, root, may_have_them=self.may_run)

    def new_bytes(self, root: Path) -> int:
        """Returns the normal memory that the pools will surely take."""
        is_taken = self.is_new and not self.may_run and not self.gets_huge_pages(root)
        return self.size_bytes if is_taken else 0
