# SPDX-License-Identifier: Apache-2.0
"""Starts ``umbp_standalone_server`` with a private socket, a log and this process's HIP runtime.

How umbp works around problems of MORI 1.2.4:

* A second server takes over the socket of a running server. Clients of the two servers then share
  no objects. Before umbp starts a server, it locks the address and checks that no server listens.
* A server leaves its socket files when it ends. umbp removes these files before it starts a server,
  and after it stops a server.
* Environment variables change a server, even against its settings. umbp passes on only a few.

From MORI 1.2.5 on, a server offers metrics on all interfaces. umbp turns that off by default.
"""

import contextlib
import os
import subprocess
import sys
from collections.abc import Callable, Iterator, Mapping
from pathlib import Path
from typing import Final

import attrs

from umbp.backends.host.servers import detached
from umbp.backends.lookup.sockets import lock_file
from umbp.backends.mori.checksums import CHECKSUM_ROOM_BYTES
from umbp.backends.mori.child_process import (
    ChildProcess,
    add_library_directories,
    log_tail,
    open_log,
)
from umbp.backends.mori.client import MoriClient, server_config
from umbp.backends.mori.core_dumps import undumped_program
from umbp.backends.mori.library import (
    READ_LEASE_VARIABLE,
    MoriLibrary,
    hip_bus_ids,
    load_mori,
    parse_read_lease_ms,
    runtime_directories,
    server_binary,
)
from umbp.backends.mori.master.address import PORT_MAX
from umbp.backends.mori.pages import SERVER_ROOM
from umbp.backends.mori.server import facts, watch
from umbp.backends.mori.server.address import ServerAddress, how_to_start
from umbp.backends.mori.variables import program_environment
from umbp.errors import BackendUnavailable, ConfigError
from umbp.machine import huge_pages
from umbp.machine.limits import memory_limits
from umbp.options import format_size
from umbp.utils.timeouts import wait_until_solved

_METRICS_PORT_VARIABLE: Final = "UMBP_STANDALONE_METRICS_PORT"
_WATCH: Final = (sys.executable, "-I", "-S", watch.__file__)
_PAGE_BYTES: Final = 64 << 10
_CAPACITY_BYTES_MIN: Final = _PAGE_BYTES + CHECKSUM_ROOM_BYTES


@attrs.frozen(kw_only=True)
class ServerSettings:
    """Settings of a server.

    Attributes:
        high_watermark: Eviction starts when this share of the pool is in use. The rest of the pool
            must have room for one object.
        page_size_bytes: How much KV a page holds. An object takes whole pages. None: 64 KiB.
    """

    address: ServerAddress
    capacity_bytes: int
    read_lease_ms: int
    high_watermark: float = attrs.field()
    low_watermark: float = attrs.field()
    page_size_bytes: int | None = None
    prefault: bool = False
    log_level: str | None = None
    use_hugepages: bool = False

    @high_watermark.default
    def _usual_high(self) -> float:
        return SERVER_ROOM.watermarks(self.capacity_bytes)[0]

    @low_watermark.default
    def _usual_low(self) -> float:
        return SERVER_ROOM.watermarks(self.capacity_bytes, self.high_watermark)[1]

    @property
    def asks_for_huge_pages(self) -> bool:
        return self.use_hugepages or inherits_huge_pages()

    @property
    def huge_page_shortage(self) -> str:
        return huge_pages.shortage(huge_pages.huge_pages_of([self.capacity_bytes]))

    @property
    def gets_huge_pages(self) -> bool:
        """Whether the pool would take no normal memory now. MORI takes that if it must."""
        return self.asks_for_huge_pages and not self.huge_page_shortage


def inherits_huge_pages() -> bool:
    """Returns whether MORI's variable asks for huge pages. A new server would inherit it."""
    return facts.asks_for_huge_pages(os.environ)


def require_plausible(settings: ServerSettings) -> None:
    """Raises ``ConfigError`` if no host can run a server with these settings."""
    low, high = settings.low_watermark, settings.high_watermark
    if not 0 < low < high <= 1:
        raise ConfigError(
            f"option low_watermark is {low} and option high_watermark is {high}, expected "
            "0 < low_watermark < high_watermark <= 1"
        )
    if settings.capacity_bytes < _CAPACITY_BYTES_MIN:
        raise ConfigError(
            f"option capacity_bytes is {format_size(settings.capacity_bytes)}, too little for any "
            "KV block; give it with a unit, such as 32GiB"
        )


def check_settings(settings: ServerSettings) -> None:
    """Raises ``ConfigError`` if a server cannot work with these settings."""
    require_plausible(settings)
    limits = None if settings.gets_huge_pages else memory_limits()
    if limits is not None and settings.capacity_bytes > limits.available_bytes:
        raise ConfigError(
            f"option capacity_bytes is {format_size(settings.capacity_bytes)}, but "
            f"{format_size(limits.available_bytes)} are available; set it to at most "
            f"{format_size(limits.advised_bytes)}"
        )


def server_environment(
    settings: ServerSettings, inherited: Mapping[str, str], library_directories: list[str]
) -> dict[str, str]:
    """Returns the environment for a server: its settings, and the safe part of ``inherited``."""
    result = {facts.CAPACITY_VARIABLE: str(settings.capacity_bytes)}
    result["UMBP_DRAM_HIGH_WM"] = str(settings.high_watermark)
    result[facts.LOW_WATERMARK_VARIABLE] = str(settings.low_watermark)
    result["UMBP_DRAM_PREFAULT"] = "1" if settings.prefault else "0"
    result[READ_LEASE_VARIABLE] = str(settings.read_lease_ms)
    result["UMBP_SSD_ENABLED"] = "0"
    port = inherited.get(_METRICS_PORT_VARIABLE, "")
    is_port = port.isascii() and port.isdecimal() and int(port) <= PORT_MAX
    result[_METRICS_PORT_VARIABLE] = port if is_port else "0"
    if settings.use_hugepages:
        result[facts.HUGE_PAGES_VARIABLE] = "1"
        result["UMBP_DRAM_HUGEPAGE_SIZE"] = str(huge_pages.PAGE_BYTES)
        result["UMBP_DRAM_PREFAULT"] = "1"  # A page that Linux refuses later would kill the server.
    page_bytes = (settings.page_size_bytes or _PAGE_BYTES) + CHECKSUM_ROOM_BYTES
    result["UMBP_EMBEDDED_DRAM_PAGE_SIZE"] = str(page_bytes)
    if settings.log_level is not None:
        result["MORI_UMBP_LOG_LEVEL"] = settings.log_level
    result = program_environment(inherited, result, what="the server")
    add_library_directories(result, library_directories)
    return result


@contextlib.contextmanager
def claimed(address: ServerAddress, give_up_s: float) -> Iterator[None]:
    """Locks an address for a new server. Raises ``ConfigError`` if the address stays locked."""
    address.make_private()
    descriptor = lock_file(
        address.beside(".lock"),
        "server lock",
        lambda process_id: ConfigError(
            f"process {process_id} has started or is starting the server at {address}; end it, or "
            "set option address to another one"
        ),
        give_up_s,
    )
    try:
        yield
    finally:
        os.close(descriptor)


def remove_sockets(address: ServerAddress) -> None:
    """Removes the socket files of a server that has ended."""
    for path in address.socket_files:
        if path.exists() and not path.is_socket():
            raise ConfigError(f"server socket {path} is another kind of file; move it away")
        path.unlink(missing_ok=True)


class ServerProcess(ChildProcess):
    """A server that is a child of this process. Create it inside ``with claimed(...)``.

    If ``log_path`` is None, the server logs to this process's output. Raises ``ConfigError`` if
    another process listens at the address.
    """

    def __init__(self, settings: ServerSettings, log_path: Path | None) -> None:
        self._address = settings.address
        process_id = self._address.listener()
        if process_id is not None:
            raise ConfigError(
                f"process {process_id} listens at {self._address}; end it, or set option address "
                "to another one"
            )
        command, environment = _command(settings)
        _clear_address(settings)
        self._watch = watch.SocketWatch(self._address.socket_files)
        super().__init__(command, environment, log_path, what=f"the server at {self._address}")

    def require_running(self) -> None:
        """Raises ``BackendUnavailable`` if the server has ended, or has lost one of its sockets."""
        super().require_running()
        if loss := self._watch.loss():
            raise BackendUnavailable(loss)

    def stop(self) -> None:
        """Ends the server, even if it is suspended, and removes its sockets. Idempotent."""
        # If its socket is gone, the files at the address may be those of a server that starts.
        is_ours = self._process.poll() is not None or not self._watch.loss()
        if not is_ours:
            self._process.kill()
        super().stop()
        if is_ours and self._address.listener() is None:
            remove_sockets(self._address)
            self._address.beside(facts.SUFFIX).unlink(missing_ok=True)


def ensure_started(settings: ServerSettings, give_up_s: float) -> None:
    """Starts a server that outlives this process, unless a server already listens.

    Raises ``BackendUnavailable`` if the server does not listen when ``time.monotonic()`` reaches
    ``give_up_s``. The error contains the end of the server's log.
    """
    if settings.address.listener() is not None:
        return
    check_settings(settings)
    with claimed(settings.address, give_up_s):
        if settings.address.listener() is not None:
            return  # Another rank or engine was first.
        command, environment = _command(settings)
        _clear_address(settings)
        log_path = settings.address.beside(".log")
        with open_log(log_path) as log:
            subprocess.run(
                detached([*_WATCH, str(settings.address.path), *command]),
                env=environment,
                stdin=subprocess.DEVNULL,
                stdout=log,
                stderr=log,
                start_new_session=True,
                check=True,
            )
        try:
            wait_until_listening(settings.address, give_up_s)
        except BackendUnavailable as error:
            raise BackendUnavailable(f"{error}{log_tail(log_path)}") from error
        facts.ServerFacts.bind(settings.address)


def wait_until_listening(
    address: ServerAddress, give_up_s: float, check: Callable[[], None] = lambda: None
) -> None:
    """Waits until a server listens. See ``wait_until_solved`` for ``give_up_s`` and ``check``."""

    def problem() -> str | None:
        if address.listener() is not None:
            return None
        return f"no server at {address}: {how_to_start(address)}"

    wait_until_solved(problem, give_up_s, check)


def server_read_lease_ms(address: ServerAddress) -> int | None:
    """Returns how long a load protects its objects from eviction on the running server.

    Returns None if the server's process is not visible, for example in another container.
    """
    variables = facts.server_variables(address)
    if variables is None:
        return None
    return parse_read_lease_ms(variables.get(READ_LEASE_VARIABLE, ""))


def shake_hands(library: MoriLibrary, address: ServerAddress, timeout_ms: int) -> None:
    """Raises ``BackendUnavailable`` unless a MORI server answers at this address."""
    config = server_config(library, str(address), timeout_ms=timeout_ms)
    MoriClient(library, config, put_retries=0, is_shared=True).close()


def _clear_address(settings: ServerSettings) -> None:
    """Removes the last server's sockets, and writes the new one's pool size and GPUs to a file."""
    remove_sockets(settings.address)
    known = facts.ServerFacts(
        settings.capacity_bytes,
        settings.read_lease_ms,
        hip_bus_ids(),
        settings.gets_huge_pages,
        load_mori().version,
    )
    known.write(settings.address)


def _command(settings: ServerSettings) -> tuple[list[str], dict[str, str]]:
    """Returns the command line and the environment of a server."""
    load_mori(settings.log_level)
    directories = runtime_directories()
    environment = server_environment(settings, os.environ, directories)
    command = [str(server_binary(facts.PROGRAM)), str(settings.address)]
    return undumped_program(command), environment
