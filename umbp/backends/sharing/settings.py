# SPDX-License-Identifier: Apache-2.0
"""The settings of a server, and whether this host can run it."""

import contextlib
import logging
import time
from functools import partial
from pathlib import Path
from typing import Final

import attrs
import msgspec

from umbp.backends.cache.disk import segments
from umbp.backends.cache.disk.folder import DiskFolder, open_folder, own_folder
from umbp.backends.cache.disk.volume import check_volume
from umbp.backends.cache.store.url import StoreUrl
from umbp.backends.host import disk
from umbp.backends.host.memory_volume import growth_bytes
from umbp.backends.sharing.address import Address
from umbp.errors import ConfigError
from umbp.machine import checks, huge_pages, limits
from umbp.machine.footprint import SET_HUGE_PAGES, Footprint
from umbp.machine.machine import Machine
from umbp.machine.site import HostSite
from umbp.options import format_size
from umbp.utils.private_files import replace_file

logger = logging.getLogger(__name__)

_CAPACITY_BYTES_MIN: Final = 64 << 10
_RELEASE_S: Final = 120.0
_LOOK_S: Final = 0.2


class UnservedDisk(ConfigError):
    """Raised if a disk has KV of several data-parallel engines, which no server can use."""


@attrs.frozen(kw_only=True)
class PoolSettings:
    """What a server is started with. It leaves them beside its socket, for engines to read.

    Attributes:
        use_hugepages: None: if enough are free.
        disk_path: Absolute, or empty.
        has_write_budget: Whether the disk's writes also have a daily limit.
        disk_inode: Tells the server's disk from another one that an engine has at the same path.
        history_bytes: The size of the server's ``History``. 0: it has none.
    """

    capacity_bytes: int
    disk_path: str = ""
    disk_capacity_bytes: int | None = None
    disk_write_bytes_per_s: int = disk.DEFAULT_WRITE_BYTES_PER_S
    has_write_budget: bool = True
    store_url: str = ""
    store_capacity_bytes: int | None = None
    disk_inode: int = attrs.field(default=0, eq=False)
    history_bytes: int = attrs.field(default=0, eq=False)
    use_hugepages: bool | None = attrs.field(default=False, eq=lambda wish: wish is not False)

    def require_plausible(self) -> None:
        """Raises ``ConfigError`` if a size is obviously a mistake, such as 32 bytes."""
        if self.capacity_bytes < _CAPACITY_BYTES_MIN:
            raise ConfigError(
                f"option capacity_bytes is {format_size(self.capacity_bytes)}, which holds no KV; "
                'write a size such as "32GiB"'
            )
        disk.require_plausible(self.disk_capacity_bytes, 1)

    def __str__(self) -> str:
        below = f" and {format_size(self.below_bytes)} in {self.below}"
        kind = {False: "memory", True: "huge pages", None: "huge or normal pages"}
        size = format_size(self.capacity_bytes)
        return f"{size} of {kind[self.use_hugepages]}{below if self.below else ''}"

    @property
    def below(self) -> str:
        """The path of the disk, or the URL of the store, or ""."""
        return self.disk_path or self.store_url

    @property
    def below_bytes(self) -> int:
        return self.disk_capacity_bytes or self.store_capacity_bytes or 0

    @property
    def huge_page_count(self) -> int:
        return huge_pages.whole_pages(self.capacity_bytes)

    def gets_huge_pages(self, root: Path | None = None, *, may_run: bool = False) -> bool:
        """Returns ``use_hugepages``, or if that is None, whether the host has enough huge pages.

        With ``may_run``, pages in use count, too, because the server may have taken them.
        """
        if self.use_hugepages is None:
            return not huge_pages.shortage(self.huge_page_count, root, may_have_them=may_run)
        return self.use_hugepages

    def footprint(self, site: HostSite) -> Footprint:
        """Returns what a new server with these settings takes."""
        return Footprint(
            site,
            self.capacity_bytes,
            in_server=True,
            is_mapped=True,
            use_hugepages=self.use_hugepages,
            to_huge_pages=SET_HUGE_PAGES,
            huge_page_count=self.huge_page_count,
            disk_growth=partial(growth_bytes, self.disk_path, self.disk_capacity_bytes or 0),
        )

    def check_tiers(self, *, needs_disk: bool = True) -> list[str]:
        """Returns warnings, or raises ``ConfigError`` if the server cannot use its disk or store.

        Without ``needs_disk``, an unusable disk is only a warning.
        """
        if self.store_url:
            StoreUrl.parse(self.store_url).check()
        try:
            warnings = self._check_disk()
        except ConfigError as error:
            if needs_disk:
                raise
            return [str(error)]
        _require_one_engine(self.disk_path)
        return warnings

    def open_disk(self) -> tuple[list[str], DiskFolder | None]:
        """Checks the host for a new server, and opens its disk. Returns warnings and the folder.

        The folder is None without a usable disk. No engine starts without the server, so the server
        starts without a disk that it cannot use.
        """
        pools, machine = self.footprint(HostSite(rank_count=1)), Machine.here()
        for problem in checks.check_room(pools, machine, pools.new_bytes(machine.root)):
            raise ConfigError(str(problem))
        try:
            warnings = [*self._check_disk(), *map(str, checks.check_disk(pools, machine))]
            folder = open_folder(self.disk_path) if self.disk_path else None
        except ConfigError as error:
            return [f"the disk is off until the server restarts: {error}"], None
        _require_one_engine(self.disk_path)
        return warnings, folder

    def _check_disk(self) -> list[str]:
        return list(check_volume(self.disk_path).flaws) if self.disk_path else []

    def wait_for_memory(self, address: Address) -> None:
        """Waits until the host has the pool's memory, which the last server's engines may map.

        Raises ``ConfigError`` after ``_RELEASE_S``, or at once if no server has left its settings
        here.
        """
        give_up_s, has_said = time.monotonic() + _RELEASE_S, False
        while problem := self._shortage():
            if not address.beside("json").exists() or time.monotonic() >= give_up_s:
                raise ConfigError(problem)
            if not has_said:
                has_said = True
                logger.info("waiting up to %g s for the last server's memory", _RELEASE_S)
            time.sleep(_LOOK_S)

    def _shortage(self) -> str:
        """Says what memory the host lacks for the pool now, or returns "".

        Raises ``ConfigError`` if required huge pages would be missing even if engines freed theirs.
        """
        if self.use_hugepages:
            for check in (huge_pages.shortage, huge_pages.shortage_of_memory):
                lasting = check(self.huge_page_count, may_have_them=True)
                huge_pages.refuse_or_warn(lasting, is_required=True)
            return huge_pages.shortage(self.huge_page_count)
        memory = limits.memory_limits()
        return memory.shortage(self.capacity_bytes) if memory else ""

    def write(self, address: Address) -> None:
        replace_file(address.beside("json"), msgspec.json.encode(self).decode())

    @classmethod
    def read(cls, address: Address) -> "PoolSettings | None":
        """Returns the settings of the last server at an address, which may have ended."""
        with contextlib.suppress(OSError, msgspec.MsgspecError):
            return msgspec.json.decode(address.beside("json").read_bytes(), type=cls)
        return None


def _require_one_engine(disk_path: str) -> None:
    """Raises ``UnservedDisk`` if the disk has KV of data-parallel engines beyond the first.

    A server uses only the first engine's folders. The others would keep their space forever.
    """
    if not disk_path:
        return
    with contextlib.suppress(OSError):
        own = own_folder(disk_path)
        folders = own.rank_folders().items()
        if indexes := {dp for (dp, _), path in folders if dp and segments.stems(path)}:
            raise UnservedDisk(
                f"option disk_path is {disk_path!r}, where {len(indexes) + 1} data-parallel "
                'engines of backend "memory" have their KV, and backend "shared" cannot join their '
                f"folders; set another disk_path, or delete that KV: {own.removal_command}"
            )
