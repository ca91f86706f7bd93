# SPDX-License-Identifier: Apache-2.0
"""Options of the ``shared`` backend."""

import os
from pathlib import Path

import attrs

from umbp.backends.cache.store.url import StoreUrl
from umbp.backends.host import disk, store
from umbp.backends.host.options import (
    DEFAULT_TOTAL_CAPACITY_BYTES,
    queue_limit_option,
    transfer_threads_option,
)
from umbp.backends.sharing.address import (
    Address,
    default_address,
    default_epoch_path,
    parse_address,
)
from umbp.backends.sharing.settings import PoolSettings
from umbp.errors import ConfigError
from umbp.machine.huge_pages import huge_pages_option
from umbp.options import option


@attrs.frozen(kw_only=True)
class SharedOptions:
    """Options of the ``shared`` backend."""

    capacity_bytes: int | None = option(
        None,
        help="The size of the pool that all engines of this host with the same model and settings "
        "share. The first engine starts a server of this size. If you give neither this nor an "
        "address, umbp chooses the size as for total_capacity_bytes, for the GPUs of the first "
        "command.",
        unit="bytes",
        minimum=1,
    )
    address: str = option(
        "",
        help="Where the server listens: unix:///absolute/path. Without capacity_bytes, the engine "
        "joins the server of `umbp serve shared` there. Default: a socket for each model and its "
        "settings, in the system's folder for temporary files.",
    )
    use_hugepages: bool | None = huge_pages_option(
        " A server that runs already keeps the pages that it has."
    )
    disk_path: str = disk.path_option()
    disk_capacity_bytes: int | None = disk.capacity_option("engines and ranks")
    disk_write_bytes_per_s: int | None = disk.write_rate_option("engines and ranks")
    store_url: str = store.url_option()
    store_capacity_bytes: int | None = store.capacity_option()
    transfer_threads: int = transfer_threads_option()
    queue_limit: int = queue_limit_option()

    def __attrs_post_init__(self) -> None:
        self.address_for(b"")
        if self.starts_server:
            store.require_valid(self.store_url, self.store_capacity_bytes, self.disk_path)
            disk.require_both(self.disk_path, self.disk_capacity_bytes)
            return
        for field in attrs.fields(SharedOptions):
            tier, value = field.name.partition("_")[0], getattr(self, field.name)
            if tier in ("disk", "store") and value != field.default:
                shown = "set" if field.name == "store_url" else repr(value)
                raise ConfigError(
                    f"option {field.name} is {shown}, but the server at {self.address} has the "
                    f"{tier} that it was started with; remove the option, and "
                    f"give `umbp serve shared` the flag --{field.name.replace('_', '-')}"
                )

    @property
    def starts_server(self) -> bool:
        """Whether the engine starts a server if none runs."""
        return self.capacity_bytes is not None or not self.address

    @property
    def has_write_budget(self) -> bool:
        """Whether the disk of a server with these options also has a daily limit on writes."""
        return self.disk_write_bytes_per_s is None

    def address_for(self, namespace: bytes) -> Address:
        """Returns the address of the server for an engine with this namespace."""
        if self.address:
            return parse_address(self.address)
        return default_address(namespace, self._absolute_disk_path or self._plain_store_url)

    @property
    def epoch_path(self) -> Path:
        """The epoch file that the engine follows."""
        if self.address:
            return parse_address(self.address).beside("epoch")
        return default_epoch_path(self._absolute_disk_path or self._plain_store_url)

    def own_settings(self) -> PoolSettings | None:
        """Returns the settings of the server that the engine starts, if it starts one."""
        if not self.starts_server:
            return None
        return PoolSettings(
            capacity_bytes=self.capacity_bytes or DEFAULT_TOTAL_CAPACITY_BYTES,
            use_hugepages=self.use_hugepages,
            disk_path=self._absolute_disk_path,
            disk_capacity_bytes=self.disk_capacity_bytes,
            disk_write_bytes_per_s=self.disk_write_bytes_per_s or disk.DEFAULT_WRITE_BYTES_PER_S,
            has_write_budget=self.has_write_budget,
            store_url=self._plain_store_url,
            store_capacity_bytes=self.store_capacity_bytes,
        )

    def server_settings(self) -> PoolSettings | None:
        """Returns the settings of the running server, else of the one that this engine would start.

        If it starts none, they are those that the last server left at the address, if any.
        """
        found = self.find_server() or self.own_settings()
        return found or PoolSettings.read(parse_address(self.address))

    def find_server(self) -> PoolSettings | None:
        """Returns the settings of the server that listens at ``address``, if there is one."""
        if not self.address or (address := parse_address(self.address)).listener() is None:
            return None
        return PoolSettings.read(address)

    @property
    def _absolute_disk_path(self) -> str:
        return self.disk_path and os.path.abspath(self.disk_path)

    @property
    def _plain_store_url(self) -> str:
        return self.store_url and str(StoreUrl.parse(self.store_url))
