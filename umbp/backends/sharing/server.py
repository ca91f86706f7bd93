# SPDX-License-Identifier: Apache-2.0
"""The server of backend ``shared``: admits ranks to its pools, and tells them how these are.

Each rank has a thread here, which holds no lock while it waits for the rank. So a stopped engine
delays no other.
"""

import contextlib
import itertools
import logging
import math
import os
import resource
import socket
import sys
import threading
import time
from collections import deque
from collections.abc import Callable, Iterator
from functools import partial
from typing import Final

import attrs
import msgspec

import umbp
from umbp.backends.cache.base import EVICTIONS_KEPT_MAX
from umbp.backends.cache.disk.folder import open_folder
from umbp.backends.cache.disk.leftovers import describe_leftovers
from umbp.backends.cache.protocol import Channel
from umbp.backends.lookup.sockets import SocketClaim, claim
from umbp.backends.sharing import messages
from umbp.backends.sharing.address import Address
from umbp.backends.sharing.messages import Join, Poll, Status, Welcome
from umbp.backends.sharing.pools import ServedPools
from umbp.backends.sharing.served import ServedPool
from umbp.backends.sharing.settings import PoolSettings
from umbp.errors import ConfigError
from umbp.options import format_size
from umbp.threads import Thread

logger = logging.getLogger(__name__)

CLOSE_S: Final = 10.0
"""How long a server that ends may write to its disk."""

_FIRST_RANK_S: Final = 30.0
"""How long a server waits for the engine that has started it."""

_RETRY_S: Final = 0.05
_SWITCH_S: Final = 0.001
"""A lookup waits this long for each busy thread. Python's default is five times as long."""

_LINES_MAX: Final = 64
_LINE_AGE_S: Final = 60.0
"""An engine that joins gets the lines of this time, such as those about a disk that opens."""


class AddressTaken(ConfigError):
    """Another server runs, starts or ends at an address."""


@attrs.define(eq=False)
class _Member:
    """A rank that has passed ``ServedPools.check``. ``pool`` is None until it has got its place."""

    join: Join
    pool: ServedPool | None = None
    heard_s: float = math.inf
    reading_share: float = 0.0
    next_line: int = 0
    evictions: deque[bytes] = attrs.field(factory=lambda: deque(maxlen=EVICTIONS_KEPT_MAX))


class _Lines(logging.Handler):
    """Keeps the last lines of the log, each with its number and time."""

    def __init__(self) -> None:
        super().__init__(logging.INFO)
        self.kept: deque[tuple[int, float, int, str]] = deque(maxlen=_LINES_MAX)
        self._numbers = itertools.count()

    def emit(self, record: logging.LogRecord) -> None:
        if record.name != __name__ or record.levelno > logging.INFO:
            line = next(self._numbers), time.monotonic(), record.levelno, record.getMessage()
            self.kept.append(line)

    def take(self, member: _Member) -> list[tuple[int, str]]:
        oldest_s = time.monotonic() - _LINE_AGE_S
        lines = [one for one in tuple(self.kept) if one[0] >= member.next_line]
        member.next_line = lines[-1][0] + 1 if lines else member.next_line
        return [(level, text) for _, at_s, level, text in lines if at_s > oldest_s]


class PoolServer:
    """Listens at ``address`` until ``close``. Raises ``ConfigError`` if it cannot.

    It is meant to have a process to itself. With ``outlives_engines``, it allocates its memory at
    once. Otherwise, the engines do that when they page-lock it, and ``run`` ends after the last.
    """

    def __init__(self, address: Address, settings: PoolSettings, *, outlives_engines: bool) -> None:
        self._address = address
        self._outlives_engines = outlives_engines
        self._lock = threading.Lock()
        self._has_news = threading.Event()
        self._members: set[_Member] = set()
        self._connections: set[socket.socket] = set()
        self._last_connection: socket.socket | None = None
        self._is_ending = False
        self._work = "starts"
        self._lines = _Lines()
        self._claim = _claim(address)
        with contextlib.ExitStack() as on_error:
            on_error.callback(self._claim.release)
            if outlives_engines:  # An engine tries again by itself, but systemd would not.
                settings.wait_for_memory(address)
            warnings = settings.check_host()
            folder = open_folder(settings.disk_path) if settings.disk_path else None
            self._pools = ServedPools(address, settings, folder)
            on_error.callback(self._pools.close, 0.0)
            inode = folder.path.stat().st_ino if folder else 0
            self._settings = attrs.evolve(settings, disk_inode=inode)
            self._settings.write(address)
            self._listener = socket.socket(socket.AF_UNIX)
            on_error.callback(self._listener.close)
            self._listener.bind(os.fspath(address.path))
            address.path.chmod(0o600)
            self._listener.listen(socket.SOMAXCONN)
            on_error.pop_all()
        # An engine that starts its own server has said this already.
        for line in warnings if outlives_engines else ():
            logger.warning("%s", line)
        logging.getLogger("umbp").addHandler(self._lines)
        for line in describe_leftovers(settings.disk_path) if folder else ():
            logger.warning("%s", line)
        Thread(self._accept, "umbp-join").start()

    def allocate(self, show: Callable[[str], None]) -> None:
        """Takes the pool's memory, and shows the progress. Ranks wait meanwhile."""
        total = format_size(self._settings.capacity_bytes)
        for done in self._pools.allocate():
            self._work = f"has allocated {format_size(done)} of {total}"
            show(self._work)

    def run(self) -> None:
        """Serves until no engine is left, or forever."""
        sys.setswitchinterval(_SWITCH_S)
        # One process has the sockets and the disk's files of all ranks.
        with contextlib.suppress(OSError, ValueError):
            most = resource.getrlimit(resource.RLIMIT_NOFILE)[1]
            resource.setrlimit(resource.RLIMIT_NOFILE, (most, most))
        self._work, is_open = "opens its pools", False
        give_up_s = time.monotonic() + _FIRST_RANK_S
        while not self._is_ending:
            if self._pools.first is not None and not is_open:
                self._pools.open()
                is_open = True
            self._has_news.wait(messages.POLL_S)
            self._has_news.clear()
            if not self._address.beside("json").exists():  # Cleaners of /tmp spare only sockets.
                with contextlib.suppress(OSError):
                    self._settings.write(self._address)
            with self._lock:
                if time.monotonic() > give_up_s:
                    self._end_if_alone()
                for member in self._members:
                    if member.pool and time.monotonic() > member.heard_s + messages.SILENT_S:
                        member.pool.forget_requests(member.join.name)
                        member.reading_share = 0.0

    def close(self) -> None:
        """Ends all connections, writes what the disk lacks, and frees the address."""
        self._is_ending = True
        # Not every kernel wakes ``accept`` at a shutdown.
        self._address.listener()
        _hang_up(self._listener)
        self._listener.close()
        for connection in tuple(self._connections):
            _hang_up(connection)
        self._pools.close(CLOSE_S)
        logging.getLogger("umbp").removeHandler(self._lines)
        for suffix in ("json", "log") if self._last_connection is not None else ():
            self._address.beside(suffix).unlink(missing_ok=True)
        self._claim.release()
        if self._last_connection is not None:
            self._last_connection.close()

    def _accept(self) -> None:
        while not self._is_ending:
            try:
                with self._listener.accept()[0] as connection:
                    Thread(partial(self._talk, connection.dup()), "umbp-member").start()
            except (OSError, RuntimeError):  # The client has left, or the process is at a limit.
                time.sleep(_RETRY_S)

    def _talk(self, connection: socket.socket) -> None:
        self._connections.add(connection)
        channel, member, has_asked = Channel(connection), None, False
        try:
            message, has_asked = channel.exchange(), True
            try:
                member = self._admit(message)
            except ConfigError as error:
                logger.info("refused an engine: %s", error)
                channel.put(Welcome(refusal=str(error)))
                channel.exchange()
            if member is not None:
                self._serve(member, channel)
        except OSError:
            pass  # The rank has left.
        except msgspec.MsgspecError as error:
            logger.info("hung up on a client whose message is unreadable: %s", error)
        finally:
            self._connections.discard(connection)
            with self._lock:
                if member is not None:
                    self._remove(member)
                if has_asked and self._end_if_alone():
                    # This rank waits for its end, or a container could end before the disk is done.
                    self._last_connection = connection
                else:
                    connection.close()

    def _admit(self, message: bytearray) -> _Member | None:
        """Returns None if the server is ending. The rank then starts another."""
        version = msgspec.msgpack.decode(message, type=messages.Versioned).version
        if version != messages.VERSION:
            raise ConfigError(
                f"the server at {self._address} is from umbp {umbp.__version__}, which cannot "
                "serve this engine's umbp; restart the server with the engine's release"
            )
        member = _Member(msgspec.msgpack.decode(message, type=Join))
        with self._lock:
            if self._is_ending:
                return None
            self._pools.check(member.join)
            self._members.add(member)
        self._has_news.set()
        logger.info("rank %d of %s has joined", member.join.rank, _engine_of(member))
        return member

    def _serve(self, member: _Member, channel: Channel) -> None:
        while True:
            with self._lock:
                member.pool = pool = self._pools.find(member.join)
            if pool is not None:
                break
            channel.put(Welcome(work=self._work))
            channel.exchange()
        channel.put(Welcome(pool.place))
        while not self._is_ending:
            poll = msgspec.msgpack.decode(channel.exchange(), type=Poll)
            with self._lock:
                status = self._status(member, pool, poll)
            channel.put(status)

    def _status(self, member: _Member, pool: ServedPool, poll: Poll) -> Status:
        join, member.heard_s = member.join, time.monotonic()
        member.reading_share = poll.reading_share
        pool.follow(join.namespace, poll.entered, poll.left)
        # As with ``memory``, the first rank of a pool speaks for the others.
        first = join.layout.pool_of(join.rank).ranks[0]
        speakers = [one for one in self._members if one.join.rank == first]
        if gone := pool.manager.take_evictions():
            for one in speakers:
                one.evictions += gone
        evictions = list(member.evictions) if poll.wants_evictions else []
        if evictions:
            member.evictions.clear()
        oldest = min(speakers, key=lambda one: (one.join.since_ns, one.join.name), default=None)
        readers = sum(one.reading_share for one in speakers if one is not member)
        log = [] if join.rank else self._lines.take(member)
        return Status(pool.manager.stats(), member is oldest, readers, evictions, log)

    def _remove(self, member: _Member) -> None:
        self._members.discard(member)
        if member.pool is not None:
            member.pool.forget_requests(member.join.name)
        logger.info("rank %d of %s has left", member.join.rank, _engine_of(member))

    def _end_if_alone(self) -> bool:
        """Returns whether this call has begun the end. The caller must hold the lock."""
        if self._outlives_engines or self._members or self._is_ending:
            return False
        self._is_ending = True
        self._has_news.set()
        return True


@contextlib.contextmanager
def logging_to_stderr() -> Iterator[None]:
    """Gives a server's process its log, within a ``with`` block."""
    ours, handler = logging.getLogger("umbp"), logging.StreamHandler()
    handler.setFormatter(logging.Formatter("%(asctime)s %(levelname)s %(message)s"))
    level = ours.level
    ours.setLevel(logging.INFO)
    ours.addHandler(handler)
    try:
        yield
    finally:
        ours.removeHandler(handler)
        ours.setLevel(level)


def _claim(address: Address) -> SocketClaim:
    address.make_private()
    if os.path.lexists(address.path) and not address.path.is_socket():
        raise ConfigError(f"server socket {address.path} is another kind of file; move it away")
    try:
        return claim(address.path)
    except ConfigError as error:
        owner = f"process {pid}" if (pid := address.listener()) else "another process"
        raise AddressTaken(f"{owner} has {address}; end it, or choose another address") from error


def _engine_of(member: _Member) -> str:
    return f"an engine with namespace {member.join.namespace.hex()[:12]}"


def _hang_up(connection: socket.socket) -> None:
    with contextlib.suppress(OSError):
        connection.shutdown(socket.SHUT_RDWR)
