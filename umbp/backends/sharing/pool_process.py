# SPDX-License-Identifier: Apache-2.0
"""Runs a pool in a child of its server, so that the ranks of an engine wait for no common GIL.

The child runs this module. It answers the server on a socket, and writes its log to its standard
output. SIGTERM makes it close the pool. It never outlives the server, and the server does not
outlive a child that has ended or hangs.
"""

import logging
import os
import signal
import socket
import subprocess
import sys
import time
from collections.abc import Callable, Sequence
from concurrent.futures import Future, wait
from contextlib import suppress
from typing import Final, TypeVar

import msgspec

from umbp.backends.cache.protocol import Channel
from umbp.backends.host.servers import python_environment
from umbp.backends.shared_epoch import EpochStart
from umbp.backends.sharing.hangs import HangClock
from umbp.backends.sharing.messages import POLL_S, SILENT_S, Place
from umbp.backends.sharing.served import (
    CLOSE_S,
    News,
    Pool,
    ServedPlan,
    ServedPool,
    use_whole_process,
)
from umbp.utils.processes import tied
from umbp.utils.threads import DaemonExecutor, Thread

logger = logging.getLogger(__name__)

T = TypeVar("T")

HUNG_S: Final = 60.0
"""How long a child may hang before the server kills it. See ``HangClock``."""

_LEVEL_END: Final = "\x1f"


class _Admit(msgspec.Struct, frozen=True, tag=True):
    sizes: Sequence[int]
    own: bytes
    earlier: Sequence[bytes]


class _Engines(msgspec.Struct, frozen=True, tag=True):
    count: int


class _Follow(msgspec.Struct, frozen=True, tag=True):
    namespace: bytes
    entered: Sequence[EpochStart]
    left: Sequence[int]


class _Forget(msgspec.Struct, frozen=True, tag=True):
    name: str


class _Ping(msgspec.Struct, frozen=True, tag=True):
    pass


class _Done(msgspec.Struct, frozen=True):
    pass


_CALLS: Final = msgspec.msgpack.Decoder(_Admit | _Engines | _Follow | _Forget | _Ping)


class PoolProcess(Pool):
    """Runs one pool in a child process, and passes the server's calls on to the child.

    Linux kills the child when the thread that has made this object ends.

    ``on_end`` gets the child's exit status. It gets it twice for a child that has hung.
    """

    def __init__(self, plan: ServedPlan, memory: int, on_end: Callable[[int], None]) -> None:
        ours, theirs = socket.socketpair()
        with theirs:
            files = theirs.fileno(), memory
            self._process = subprocess.Popen(
                tied([sys.executable, "-m", __name__, *map(str, files)]),
                env=python_environment(),
                cwd="/",
                stdin=subprocess.DEVNULL,
                stdout=subprocess.PIPE,
                pass_fds=files,
                start_new_session=True,
            )
        self._channel = Channel(ours)
        self._calls = DaemonExecutor(1, "umbp-pool")
        self._rank = plan.rank
        self._opening = self._calls.submit(self._exchange, plan, _Done)
        self._watcher = Thread(lambda: on_end(self._pass_log_on()), "umbp-pool-log")
        self._watcher.start()
        Thread(lambda: self._end_if_hung(on_end), "umbp-pool-ping").start()

    def admit(self, sizes: Sequence[int], own: bytes, earlier: Sequence[bytes]) -> Place:
        return self._call(_Admit(sizes, own, earlier), Place)

    def note_engines(self, count: int) -> None:
        self._calls.submit(self._exchange, _Engines(count), _Done)

    def follow(self, namespace: bytes, entered: Sequence[EpochStart], left: Sequence[int]) -> News:
        return self._call(_Follow(namespace, entered, left), News)

    def forget_requests(self, name: str) -> None:
        self._calls.submit(self._exchange, _Forget(name), _Done)

    def wait_until_open(self) -> None:
        """Waits until the child has opened its pool, or has ended."""
        self._calls.submit(lambda: None).result()

    def close(self, timeout_s: float) -> None:
        self._process.terminate()
        self._process.send_signal(signal.SIGCONT)
        self._watcher.join(timeout_s + SILENT_S)
        self._process.kill()

    def _call(self, call: msgspec.Struct, answer: type[T]) -> T:
        return self._calls.submit(lambda: self._exchange(call, answer)).result()

    def _exchange(self, call: msgspec.Struct, answer: type[T]) -> T:
        self._channel.put(call)
        return msgspec.msgpack.decode(self._channel.exchange(), type=answer)

    def _end_if_hung(self, on_end: Callable[[int], None]) -> None:
        while self._watcher.is_alive():
            if self._hangs(self._calls.submit(self._exchange, _Ping(), _Done)):
                # The child's end may wait for a stalled disk, and nothing here must wait for that.
                on_end(-signal.SIGKILL)
                self._process.kill()
                with suppress(OSError):
                    self._channel.socket.shutdown(socket.SHUT_RDWR)
                return
            time.sleep(POLL_S)

    def _hangs(self, answer: Future[_Done]) -> bool:
        clock, has_warned = HangClock(self._process.pid, POLL_S), False
        who = f"process {self._process.pid}, which has the pool of rank {self._rank},"
        while not wait([answer], POLL_S).done:
            hung_s = clock.look(is_starting=not self._opening.done())
            if hung_s >= HUNG_S:
                logger.error("%s has hung for %g s, so the server kills it", who, HUNG_S)
                return True
            if hung_s >= SILENT_S and not has_warned:
                has_warned = True
                logger.warning("%s hangs; the server ends if that lasts %g s", who, HUNG_S)
        if has_warned and answer.exception() is None:
            logger.info("%s answers again", who)
        return False

    def _pass_log_on(self) -> int:
        assert self._process.stdout is not None
        with self._process.stdout as lines:
            level = logging.DEBUG  # A ``sitecustomize`` may print something, too.
            for line in lines:
                number, _, text = line.decode(errors="replace").rstrip().rpartition(_LEVEL_END)
                level = int(number) if number.isdecimal() else level  # A traceback goes on.
                logger.log(level, "%s", text)
        self._calls.submit(self._channel.socket.close)
        return self._process.wait()


def _answer(
    pool: ServedPool, call: _Admit | _Engines | _Follow | _Forget | _Ping
) -> msgspec.Struct:
    match call:
        case _Admit(sizes, own, earlier):
            return pool.admit(sizes, own, earlier)
        case _Engines(count):
            pool.note_engines(count)
            return _Done()
        case _Follow(namespace, entered, left):
            return pool.follow(namespace, entered, left)
        case _Forget(name):
            pool.forget_requests(name)
            return _Done()
        case _Ping():
            pool.ping()
            return _Done()


def _serve(pool: ServedPool, channel: Channel) -> None:
    try:
        channel.put(_Done())
        while True:
            channel.put(_answer(pool, _CALLS.decode(channel.exchange())))
    except OSError:
        pass  # The server has died.
    except Exception:
        logger.exception("a pool has failed")
    os._exit(1)


def _main(connection: int, memory: int) -> None:
    logging.basicConfig(
        stream=sys.stdout, level=logging.INFO, format=f"%(levelno)d{_LEVEL_END}%(message)s"
    )
    use_whole_process()
    channel = Channel(socket.socket(fileno=connection))
    with suppress(ConnectionError):
        plan = msgspec.msgpack.decode(channel.exchange(), type=ServedPlan)
        pool = ServedPool(plan, memory)
        # A service's stop signals all its processes, and the server signals this one again.
        signal.signal(signal.SIGTERM, _stop_once)
        try:
            Thread(lambda: _serve(pool, channel), "umbp-server").start()
            while True:
                time.sleep(POLL_S)  # Another thread may get the signal.
        finally:
            pool.close(CLOSE_S)


def _stop_once(*_: object) -> None:
    signal.signal(signal.SIGTERM, signal.SIG_IGN)
    sys.exit()


if __name__ == "__main__":
    _main(*map(int, sys.argv[1:]))
