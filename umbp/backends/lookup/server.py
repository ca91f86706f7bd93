# SPDX-License-Identifier: Apache-2.0
"""Tells clients over a Unix socket which blocks one rank holds. Runs on its own thread.

For a scheduler that cannot reach the socket, the server also opens a port.

Every question gets exactly one reply, even if the pool fails. A message without a readable
envelope gets no reply, because its question id is unknown.
"""

import logging
import os
import time
from collections.abc import Sequence
from functools import partial
from pathlib import Path
from typing import Final

import zmq

from umbp.backends.lookup.local import LOCAL_POOLS, ONLY_ON_DISK, Contains, Mask, from_disk, look_up
from umbp.backends.lookup.messages import (
    MESSAGE_BYTES_MAX,
    PROTOCOL,
    Envelope,
    MessageError,
    Question,
    Reply,
    decode,
    encode_reply,
    join_frames,
    pack_mask,
)
from umbp.backends.lookup.ports import Port, PortGuard
from umbp.backends.lookup.sockets import RENEW_S, SocketClaim, claim
from umbp.errors import BackendUnavailable, ConfigError
from umbp.keys import KeySpace
from umbp.utils.failure_log import FailureLog
from umbp.utils.text import one_line
from umbp.utils.threads import Thread

logger = logging.getLogger(__name__)

QUEUE_LIMIT: Final = 1024
"""How many messages ZeroMQ queues for each client, in each direction."""

SERVERS: Final[dict[Path, "LookupServer"]] = {}
"""The servers that this process has started and not closed, by their Unix socket."""


class LookupServer:
    """Tells clients which blocks one rank holds."""

    def __init__(
        self,
        contains: Contains,
        *,
        keyspace: KeySpace,
        rank: int,
        path: Path,
        contains_is_local: bool = False,
    ) -> None:
        """Binds the socket at ``path`` and starts the thread.

        ``contains`` is ``WorkerPool.contains`` of the rank's pool. If ``contains_is_local``,
        clients in this process call it directly. Raises ``ConfigError`` if the path is in use, or
        its directory is not private.
        """
        self.path = path
        self._contains = contains
        self._keyspace = keyspace
        self._rank = rank
        self._process_id = os.getpid()
        self._claim: SocketClaim = claim(path)
        self._context = zmq.Context()
        try:
            self._socket = _router(self._context)
            _bind(self._socket, self._claim)
        except zmq.ZMQError as error:
            self._context.destroy(linger=0)
            self._claim.release()
            raise BackendUnavailable(f"lookup socket {path} cannot be bound: {error}") from error
        self._guard: PortGuard | None = None
        self._failures = FailureLog(logger, "a deleted lookup socket cannot be made again")
        self._is_closing = False
        self._wake: int | None = os.eventfd(0)
        # A daemon thread, so that the process can exit even if the pool hangs.
        self._thread = Thread(partial(self._serve, self._wake), f"umbp-lookup-{rank}")
        self._thread.start()
        SERVERS[path] = self
        if contains_is_local:
            LOCAL_POOLS[path] = contains

    def open_port(self, address: str, client_key: bytes) -> Port:
        """Also answers at a free TCP port of ``address``, but only the client with this public key.

        Call it at most once. Raises ``ConfigError`` if the address cannot be used.
        """
        assert self._wake is not None, "the server is closed"
        router = _router(self._context)
        try:
            self._guard = PortGuard(router, address, client_key)
        except ConfigError:
            router.close(linger=0)
            raise
        os.eventfd_write(self._wake, 1)  # From now on, only the thread uses the new sockets.
        return self._guard.port

    def close(self, timeout_s: float = 2.0) -> bool:
        """Stops the server and removes its files. May be called again.

        Returns whether the thread has ended. If the pool hangs, the thread continues to run, and
        the path stays in use. In a forked child, ``close`` does nothing, because the parent still
        uses the server.
        """
        if self._wake is None or os.getpid() != self._process_id:
            return True
        self._is_closing = True
        os.eventfd_write(self._wake, 1)
        self._thread.join(timeout_s)
        if self._thread.is_alive():
            logger.warning("lookup server of rank %d did not end in %g s", self._rank, timeout_s)
            return False
        os.close(self._wake)
        self._wake = None
        return True

    def _serve(self, wake: int) -> None:
        try:
            while not self._is_closing:
                self._serve_until(wake)
        finally:
            SERVERS.pop(self._claim.path, None)
            LOCAL_POOLS.pop(self._claim.path, None)
            self._socket.close(linger=0)
            if self._guard is not None:
                self._guard.close()
            # The socket listens on another thread, and term() waits for that thread.
            self._context.term()
            self._claim.release()

    def _serve_until(self, wake: int) -> None:
        """Serves the sockets that exist now, until another thread writes to ``wake``.

        Meanwhile, it makes the Unix socket's file again if that is deleted.
        """
        guard, poller = self._guard, zmq.Poller()
        for source in (wake, self._socket, *((guard.router, guard.requests) if guard else ())):
            poller.register(source, zmq.POLLIN)
        renew_s = time.monotonic() + RENEW_S
        while wake not in (readable := dict(poller.poll(int(1000 * RENEW_S)))):
            if time.monotonic() >= renew_s:
                self._renew()
                renew_s = time.monotonic() + RENEW_S
            for socket in readable:
                if guard is not None and socket is guard.requests:
                    guard.decide()
                else:
                    self._serve_one(socket)
        os.eventfd_read(wake)

    def _renew(self) -> None:
        try:
            if self._claim.renew():
                # The old listener stays, because its connections would end with it.
                _bind(self._socket, self._claim)
        except (ConfigError, OSError, zmq.ZMQError) as error:
            self._failures.note(error)

    def _serve_one(self, router: "zmq.Socket[bytes]") -> None:
        try:
            identity, *frames = router.recv_multipart(zmq.NOBLOCK)
        except zmq.Again:
            return
        try:
            reply = self._reply(frames)
            if reply is not None:
                router.send_multipart([identity, encode_reply(reply)], zmq.NOBLOCK)
        except Exception as error:
            # The client is gone or does not read, or memory is short. Keep serving other clients.
            logger.debug("rank %d could not reply to a lookup: %r", self._rank, error)

    def _reply(self, frames: Sequence[bytes]) -> Reply | None:
        """Returns the reply to a message, or None if the message has no readable envelope."""
        try:
            message = join_frames(frames)
            envelope = decode(message, Envelope)
        except MessageError:
            return None
        try:
            masks = self._masks(envelope, message)
        except MessageError as refusal:
            error = str(refusal)
        except Exception as failure:  # The pool may raise anything.
            error = f"{type(failure).__name__}: {one_line(failure)}"
        else:
            kinds = masks, from_disk(masks), from_disk(masks, ONLY_ON_DISK)
            present, on_disk, unread = (tuple(map(pack_mask, one)) for one in kinds)
            return Reply(PROTOCOL, envelope.question_id, self._rank, present, "", on_disk, unread)
        return Reply(PROTOCOL, envelope.question_id, self._rank, None, error)

    def _masks(self, envelope: Envelope, message: bytes) -> Sequence[Mask]:
        if envelope.protocol != PROTOCOL:
            raise MessageError(
                f"question in lookup protocol {envelope.protocol}, this server has {PROTOCOL}; "
                "run one version of umbp in all processes of an engine"
            )
        question = decode(message, Question)
        if question.namespace != self._keyspace.namespace:
            raise MessageError(
                f"question for namespace {question.namespace.hex()}, "
                f"this server has {self._keyspace.namespace.hex()}"
            )
        return self._look_up(question)

    def _look_up(self, question: Question) -> Sequence[Mask]:
        return look_up(
            self._contains, question.parts(), self._keyspace, epoch=question.epoch, rank=self._rank
        )


def _router(context: "zmq.Context[zmq.Socket[bytes]]") -> "zmq.Socket[bytes]":
    router = context.socket(zmq.ROUTER)
    router.setsockopt(zmq.MAXMSGSIZE, MESSAGE_BYTES_MAX)
    router.setsockopt(zmq.SNDHWM, QUEUE_LIMIT)
    router.setsockopt(zmq.RCVHWM, QUEUE_LIMIT)
    # Raise if a reply cannot be sent. By default, ZeroMQ drops it silently.
    router.setsockopt(zmq.ROUTER_MANDATORY, 1)
    # Not only at the close: connections keep the value that the socket had when it was bound. If a
    # client left with unread replies just before the close, ZeroMQ would wait for it forever.
    router.setsockopt(zmq.LINGER, 0)
    return router


def _bind(router: "zmq.Socket[bytes]", own: SocketClaim) -> None:
    router.bind(f"ipc://{own.path}")
    own.note_bound()
