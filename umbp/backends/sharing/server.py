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
import select
import socket
import threading
import time
from collections import deque
from collections.abc import Callable, Iterator
from functools import partial
from pathlib import Path
from typing import Final

import attrs
import msgspec

import umbp
from umbp.backends.cache.disk.folder import DiskFolder
from umbp.backends.cache.disk.leftovers import describe_leftovers
from umbp.backends.cache.disk.mounts import missing_mount
from umbp.backends.cache.disk.volume import TIMEOUT_S, unless_stalled
from umbp.backends.cache.protocol import Channel
from umbp.backends.cache.store.labels import save_label
from umbp.backends.cache.store.url import StoreUrl
from umbp.backends.history import HISTORY_BYTES
from umbp.backends.lookup.stream import StreamListener
from umbp.backends.shared_epoch import EpochStart
from umbp.backends.sharing import messages
from umbp.backends.sharing.address import Address
from umbp.backends.sharing.attendee import Attendee
from umbp.backends.sharing.epochs import DISK_ERRORS, EpochKeeper, mount_record_path
from umbp.backends.sharing.history import create_history_file
from umbp.backends.sharing.messages import Errand, Join, Poll, Welcome
from umbp.backends.sharing.pools import ServedPools
from umbp.backends.sharing.served import CLOSE_S, use_whole_process
from umbp.backends.sharing.settings import PoolSettings
from umbp.backends.sharing.store_epochs import StoreEpochs
from umbp.errors import BackendError, ConfigError
from umbp.options import format_size
from umbp.utils.threads import Thread

logger = logging.getLogger(__name__)

_FIRST_RANK_S: Final = 30.0
"""How long a server waits for the engine that has started it."""

_LINES_MAX: Final = 64
_LINE_AGE_S: Final = 60.0
"""How old a log line may be for a joining engine to get it, such as one about a disk that opens."""


class AddressTaken(ConfigError):
    """Another server runs, starts or ends at an address."""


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

    def take(self, member: Attendee) -> list[tuple[int, str]]:
        oldest_s = time.monotonic() - _LINE_AGE_S
        lines = [one for one in tuple(self.kept) if one[0] >= member.next_line]
        member.next_line = lines[-1][0] + 1 if lines else member.next_line
        return [(level, text) for _, at_s, level, text in lines if at_s > oldest_s]


class PoolServer:
    """The server of backend ``shared``, which owns a host's pools and admits ranks to them.

    It listens at ``address`` until ``close``, and raises ``ConfigError`` if it cannot. It is meant
    to have a process to itself. With ``outlives_engines``, it allocates its memory at once.
    Otherwise, the engines do that when they page-lock it, and ``run`` ends after the last.
    """

    def __init__(
        self,
        address: Address,
        settings: PoolSettings,
        *,
        outlives_engines: bool,
        epoch_path: Path | None = None,
    ) -> None:
        self._address = address
        self._outlives_engines = outlives_engines
        self._lock = threading.Lock()
        self._has_news = threading.Event()
        self._members: dict[Attendee, socket.socket] = {}
        self._connections: set[socket.socket] = set()
        self._last_connection: socket.socket | None = None
        self._is_ending = False
        self._work = "starts"
        self._lines = _Lines()
        self._listener = _claim(address)
        with contextlib.ExitStack() as on_error:
            on_error.callback(self._listener.release)
            on_error.callback(self._listener.stop)
            logging.getLogger("umbp").addHandler(self._lines)
            on_error.callback(logging.getLogger("umbp").removeHandler, self._lines)
            epoch_path = epoch_path or address.beside("epoch")
            self._folder = self._prepare_host(settings, mount_record_path(epoch_path))
            self._pools = ServedPools(address, settings, self._folder)
            on_error.callback(self._pools.close, 0.0)
            self._epochs = EpochKeeper(epoch_path, self._folder, settings.disk_path)
            on_error.callback(self._epochs.close)
            self._store: StoreEpochs | None = None
            if settings.store_url:
                self._store = StoreEpochs(StoreUrl.parse(settings.store_url).open(), epoch_path)
            self._history = create_history_file()
            on_error.callback(os.close, self._history)
            inode = self._folder.path.stat().st_ino if self._folder else 0
            self._settings = attrs.evolve(settings, disk_inode=inode, history_bytes=HISTORY_BYTES)
            self._settings.write(address)
            self._listener.start(self._greet, "umbp-join")
            on_error.pop_all()
        for line in describe_leftovers(settings.disk_path) if self._folder else ():
            logger.warning("%s", line)

    @property
    def summary(self) -> str:
        """What the server offers, for its start line."""
        return describe(self._settings)

    def allocate(self, show: Callable[[str], None]) -> None:
        """Takes the pool's memory, and shows the progress. Ranks wait meanwhile."""
        total = format_size(self._settings.capacity_bytes)
        for done in self._pools.allocate():
            self._work = f"has allocated {format_size(done)} of {total}"
            show(self._work)

    def run(self) -> str:
        """Serves until no engine is left, or forever with ``outlives_engines``.

        Returns the fault that has ended it early, or else "".
        """
        use_whole_process()
        self._work, is_open = "opens its pools", False
        give_up_s = time.monotonic() + _FIRST_RANK_S
        while not self._is_ending:
            if self._pools.first is not None and not is_open:
                self._pools.open()
                is_open = True
            self._has_news.wait(messages.POLL_S)
            self._has_news.clear()
            if fault := self._fault():
                logger.error("the server ends, because %s", fault)
                return fault
            self._restore_files()
            with self._lock:
                if time.monotonic() > give_up_s:
                    self._end_if_alone()
                for member in self._members:
                    if time.monotonic() > member.heard_s + messages.SILENT_S:
                        member.fall_silent()
                self._remove_departed()
        return ""

    def close(self) -> None:
        """Ends all connections, writes what the disk lacks, and frees the address."""
        self._is_ending = True
        self._listener.stop()
        for connection in tuple(self._connections):
            _hang_up(connection)
        if self._store is not None:
            self._store.close()  # First, or a kill would leave a record for which resets wait.
        self._pools.close(CLOSE_S)
        self._epochs.close()
        os.close(self._history)
        logging.getLogger("umbp").removeHandler(self._lines)
        suffixes = ("json", "log", "manifest.json") if self._last_connection is not None else ()
        self._listener.release(*map(self._address.beside, suffixes))
        if self._last_connection is not None:
            self._last_connection.close()

    def _prepare_host(self, settings: PoolSettings, record_path: Path) -> DiskFolder | None:
        if self._outlives_engines:  # An engine tries again by itself, but systemd would not.
            settings.wait_for_memory(self._address)
        if settings.disk_path and (problem := _volume_problem(settings.disk_path, record_path)):
            logger.warning("the disk is off until the server restarts: %s", problem)
            settings = attrs.evolve(settings, disk_path="")
        warnings, folder = settings.open_disk()
        for line in warnings if self._outlives_engines or folder is None else ():
            logger.warning("%s", line)
        return folder

    def _fault(self) -> str:
        if (loss := self._listener.loss) is None:
            return self._pools.fault
        reason = str(loss).partition("; ")[0].removeprefix("lookup ")
        return f"its socket was deleted, and cannot be made again: {reason}"

    def _restore_files(self) -> None:
        """Restores the epoch file and the file of settings, if a cleaner has deleted them."""
        self._epochs.table()
        if not self._address.beside("json").exists():
            with contextlib.suppress(OSError):
                self._settings.write(self._address)

    def _greet(self, connection: socket.socket) -> None:
        with connection:
            Thread(partial(self._talk, connection.dup()), "umbp-member").start()

    def _talk(self, connection: socket.socket) -> None:
        self._connections.add(connection)
        channel, member, has_asked = Channel(connection), None, False
        try:
            message = channel.exchange()
            errand = msgspec.msgpack.decode(message, type=Errand)
            has_asked = not errand.is_errand
            try:
                _require_version(errand.version, self._address)
                if errand.wants_history:
                    socket.send_fds(connection, [b"h"], [self._history])
                    channel.exchange()
                elif errand.is_errand:
                    channel.put(self._run_errand(errand))
                    channel.exchange()
                else:
                    member = self._admit(message, connection)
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
                if member in self._members:
                    self._remove(member)
                if has_asked and self._end_if_alone():
                    # This rank waits for its end, or a container could end before the disk is done.
                    self._last_connection = connection
                else:
                    connection.close()

    def _run_errand(self, errand: Errand) -> Welcome:
        try:
            if errand.label is None:
                self._epochs.save_reset()
                if self._store is not None:
                    self._store.pass_resets_on()
            elif self._store is not None:
                save_label(self._store.objects, *msgspec.structs.astuple(errand.label))
            elif self._folder is not None:
                self._folder.save_manifest(*msgspec.structs.astuple(errand.label))
        except (*DISK_ERRORS, BackendError) as error:
            return Welcome(refusal=str(error))
        return Welcome(is_saved=True)

    def _admit(self, message: bytearray, connection: socket.socket) -> Attendee | None:
        """Checks a ``Join`` message, and adds its rank to the members.

        Returns None if the server is ending. The rank then starts another.
        """
        member = Attendee(msgspec.msgpack.decode(message, type=Join))
        with self._lock:
            if self._is_ending:
                return None
            self._pools.check(member.join)
            self._members[member] = connection
        self._has_news.set()
        logger.info("rank %d of %s has joined", member.join.rank, _engine_of(member))
        return member

    def _serve(self, member: Attendee, channel: Channel) -> None:
        if self._store is not None:
            self._store.serve(member.join.namespace)
        while (found := self._pools.admit(member.join)) is None:
            channel.put(Welcome(work=self._work))
            channel.exchange()
        pool, place = found
        member.pool = pool
        with self._lock:
            pool.note_engines(sum(one.join.rank == member.join.rank for one in self._members))
        channel.put(Welcome(place))
        while not self._is_ending:
            poll = msgspec.msgpack.decode(channel.exchange(), type=Poll)
            news = pool.follow(member.join.namespace, *self._changes_of_epoch(member.join, poll))
            with self._lock:
                log = [] if member.join.rank else self._lines.take(member)
                status = member.answer(poll, news, self._members, log)
            channel.put(status)

    def _changes_of_epoch(self, join: Join, poll: Poll) -> tuple[list[EpochStart], list[int]]:
        """Returns the epochs that a rank has entered, and those it has left, each filtered.

        Only the present epoch of the server's epoch file counts as entered, and only others as
        left. With no known epochs, all count. An engine may have used another epoch while its epoch
        file was gone, and that must free no KV.
        """
        if not (poll.entered or poll.left) or (table := self._epochs.table()) is None:
            return poll.entered, poll.left
        present = table.epoch_of(join.namespace)
        entered = [one for one in poll.entered if one.epoch == present]
        return entered, [epoch for epoch in poll.left if epoch != present]

    def _remove_departed(self) -> None:
        """Removes the silent ranks that have hung up, and after the last, may end the server.

        A rank's thread cannot notice that the rank has left while it waits for a pool.
        """
        for member, connection in tuple(self._members.items()):
            if member.heard_s == math.inf and _has_hung_up(connection):
                self._remove(member)
                if self._end_if_alone():
                    self._last_connection = connection.dup()

    def _remove(self, member: Attendee) -> None:
        del self._members[member]
        member.fall_silent()
        logger.info("rank %d of %s has left", member.join.rank, _engine_of(member))

    def _end_if_alone(self) -> bool:
        """Begins the server's end if no rank is left, unless it outlives its engines.

        Returns whether this call has begun the end. The caller must hold the lock.
        """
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


def describe(settings: PoolSettings) -> str:
    """Says what the server that has written these settings offers."""
    if settings.disk_path and not settings.disk_inode:
        return f"{attrs.evolve(settings, disk_path='')} (its disk in {settings.disk_path} is off)"
    return str(settings)


def _volume_problem(disk_path: str, record_path: Path) -> str:
    """Returns why the disk's volume is unusable, such as a missing mount or a stall, or "".

    This keeps a server from making a new folder on a bare mount point.
    """
    try:
        return unless_stalled(disk_path, lambda: missing_mount(disk_path, record_path), TIMEOUT_S)
    except ConfigError as error:
        return str(error)


def _require_version(version: int, address: Address) -> None:
    if version != messages.VERSION:
        raise ConfigError(
            f"the server at {address} is from umbp {umbp.__version__}, which cannot serve this "
            "engine's umbp; install the server's release for the engine, or restart the server "
            "with the engine's release"
        )


def _claim(address: Address) -> StreamListener:
    address.make_private()
    if os.path.lexists(address.path) and not address.path.is_socket():
        raise ConfigError(f"server socket {address.path} is another kind of file; move it away")
    try:
        return StreamListener(address.path)
    except ConfigError as error:
        owner = f"process {pid}" if (pid := address.listener()) else "another process"
        raise AddressTaken(f"{owner} has {address}; end it, or choose another address") from error


def _engine_of(member: Attendee) -> str:
    return f"an engine with namespace {member.join.namespace.hex()[:12]}"


def _has_hung_up(connection: socket.socket) -> bool:
    poller = select.poll()
    poller.register(connection, select.POLLRDHUP)
    return bool(poller.poll(0))


def _hang_up(connection: socket.socket) -> None:
    with contextlib.suppress(OSError):
        connection.shutdown(socket.SHUT_RDWR)
