# SPDX-License-Identifier: Apache-2.0
"""Asks every rank which blocks it holds, without waiting for a slow rank.

If all ranks are in this process and the backend sets ``contains_is_local``, ``ask`` calls the
pools and returns the answer. Otherwise, it sends the question to the Unix socket of each rank, and
``answers`` collects the replies. If a question times out because a rank is silent, the client opens
a new connection to this rank before it sends the next question. On the old connection, the rank
would first answer all questions that are still queued.

A rank on another host is asked at its port. A new connection takes several round trips there, so a
silent rank keeps its connection, and a ``LinkBreaker`` limits the questions instead.
"""

import math
import time
import weakref
from collections.abc import Callable, Sequence
from pathlib import Path
from typing import Final

import attrs
import numpy as np
import zmq

from umbp.backends.base import FROM_DISK, LookupAnswer, LookupClient, LookupQuestion
from umbp.backends.lookup.breaker import LinkBreaker
from umbp.backends.lookup.local import (
    LOCAL_POOLS,
    ONLY_ON_DISK,
    Contains,
    Mask,
    join_ranks,
    look_up,
)
from umbp.backends.lookup.messages import (
    MESSAGE_BYTES_MAX,
    PROTOCOL,
    Envelope,
    MessageError,
    Reply,
    decode,
    encode_question,
    split_frames,
    unpack_mask,
)
from umbp.backends.lookup.ports import RemoteSocket
from umbp.errors import ConfigError, UsageError
from umbp.keys import KeySpace
from umbp.utils.private_files import private_directory
from umbp.utils.text import one_line

QUEUE_LIMIT: Final = 256
"""How many questions may be open at once. ZeroMQ also queues at most this many for each rank."""

CONNECT_S: Final = 20.0
"""How long ZeroMQ may try to reach a port. Then the start fails, or the socket is replaced."""

_WRITABLE: Final = (zmq.POLLOUT, zmq.POLLOUT | zmq.POLLIN)


@attrs.define
class LookupClientCounters:
    """Counters of lookup problems. They only rise."""

    replies_dropped: int = 0
    """Replies to questions that were no longer open."""
    frames_dropped: int = 0
    """Unreadable messages."""
    connections_rebuilt: int = 0
    """Connections replaced because the rank was silent."""


@attrs.define(eq=False)
class _RankSocket:
    """The connection to one rank."""

    index: int
    path: Path | RemoteSocket
    socket: "zmq.Socket[bytes]"
    heard_s: float = -math.inf
    is_silent: bool = False
    linked_s: float = -math.inf
    """When the socket to a port was last seen connected, or was replaced."""

    def __str__(self) -> str:
        return f"rank {self.index} at {self.path}"


@attrs.define(eq=False)
class _OpenQuestion:
    """A question that was sent to all ranks, and the replies so far."""

    question: LookupQuestion
    asked_s: float
    masks: dict[int, list[Mask]] = attrs.field(factory=dict)


class SocketLookupClient(LookupClient):
    """A ``LookupClient`` for pools that live in the workers. Only one thread may use it."""

    def __init__(  # noqa: PLR0913 - keyword-only
        self,
        paths: Sequence[Path | RemoteSocket],
        *,
        namespace: bytes,
        lookup_timeout_ms: int,
        ranks: Sequence[int] = (),
        queue_limit: int = QUEUE_LIMIT,
        clock: Callable[[], float] = time.monotonic,
    ) -> None:
        """Connects to the socket of every rank that has a pool. Those on this host may start later.

        ``ranks`` says who serves each of the ``paths``: by default 0, 1, and so on.
        At most ``queue_limit`` questions are open at once. Raises ``ConfigError`` if the directory
        of the sockets is not private to this user, or if a port cannot be reached.
        """
        if not paths:
            raise UsageError("a lookup needs the socket path of at least one rank, got none")
        self._paths = tuple(path for path in paths if isinstance(path, Path))
        for directory in {path.parent for path in self._paths}:
            private_directory(directory)
        self.seen = LookupClientCounters()
        self._indexes = tuple(ranks or range(len(paths)))
        self._keyspace = KeySpace(namespace)
        self._timeout_s = lookup_timeout_ms / 1000
        self._queue_limit = queue_limit
        self._clock = clock
        self._context = zmq.Context()
        self._poller = zmq.Poller()
        self._ranks = [
            _RankSocket(index, path, self._connect(path))
            for index, path in zip(self._indexes, paths, strict=True)
        ]
        self._rank_of = {rank.socket: rank for rank in self._ranks}
        self._remote = [rank for rank in self._ranks if isinstance(rank.path, RemoteSocket)]
        self._breaker = LinkBreaker()
        self._open: dict[int, _OpenQuestion] = {}
        self._ready: list[LookupAnswer] = []
        self._is_closed = False
        # If a client is dropped without close(), the garbage collector would end the context before
        # its sockets, and block forever.
        self._disconnect = weakref.finalize(self, _disconnect, self._ranks, self._context)
        self._wait_for_ports()

    def ask(self, question: LookupQuestion) -> LookupAnswer | None:
        """Returns the answer if all pools are in this process, or if the lookup fails at once.

        Otherwise, sends the lookup to all ranks and returns None. ``answers`` has the answer later.
        """
        if question.question_id in self._open:
            raise UsageError(f"question {question.question_id} is open already")
        if self._is_closed:
            return LookupAnswer(question.question_id, None, "client is closed")
        # Check every time, because either side may start first.
        pools = [LOCAL_POOLS[path] for path in self._paths if path in LOCAL_POOLS]
        if len(pools) == len(self._ranks):
            return self._look_up(pools, question)
        problem = self._send(question)
        if problem:
            return LookupAnswer(question.question_id, None, problem)
        self._open[question.question_id] = _OpenQuestion(question, self._clock())
        return None

    def answers(self, wait_s: float = 0.0) -> list[LookupAnswer]:
        if self._open:
            deadline_s = self._clock() + wait_s
            self._receive(0.0 if self._ready else wait_s)
            while self._open and not self._ready and (left_s := deadline_s - self._clock()) > 0:
                self._receive(left_s)
        ready, self._ready = self._ready, []
        return ready

    def forget(self, question_id: int) -> None:
        """Drops a lookup. If it timed out, the client records which ranks did not answer."""
        self._ready = [answer for answer in self._ready if answer.question_id != question_id]
        dropped = self._open.pop(question_id, None)
        if dropped is None:
            return
        timeout_s = self._timeout_s + dropped.question.extra_s
        # The caller's timeout began before the question was built and sent.
        if self._clock() - dropped.asked_s < timeout_s / 2:
            return
        for rank in self._ranks:
            if rank.index in dropped.masks:
                continue
            if rank in self._remote:
                self._breaker.note_timeout(str(rank), dropped.asked_s, self._clock())
            elif rank.heard_s < dropped.asked_s <= self._clock() - timeout_s:
                rank.is_silent = True

    def counters(self) -> dict[str, int]:
        counts = attrs.asdict(self.seen) | (self._breaker.counters() if self._remote else {})
        return {f"lookup_{name}": count for name, count in counts.items()}

    def close(self) -> None:
        self._is_closed = True
        self._open.clear()
        self._ready.clear()
        self._disconnect()

    def _wait_for_ports(self) -> None:
        for rank in self._remote:
            if not rank.socket.poll(int(CONNECT_S * 1000), zmq.POLLOUT):
                self.close()
                raise ConfigError(
                    f"umbp's scheduler cannot reach {rank} within {CONNECT_S:g} s; allow TCP on "
                    "all ports between the engine's hosts, and check VLLM_HOST_IP on that host"
                )
            rank.linked_s = self._clock()

    def _check_links(self) -> str:
        """Returns why ranks on other hosts cannot be asked now, or an empty string.

        It also replaces each socket that has been without a link for ``CONNECT_S``.
        """
        now_s, cut_off = self._clock(), ""
        for rank in self._remote:
            if rank.socket.getsockopt(zmq.EVENTS) in _WRITABLE:
                rank.linked_s = now_s
                continue
            cut_off = cut_off or str(rank)
            # ZeroMQ connects again by itself, but not after it has received a damaged frame.
            if now_s - rank.linked_s > CONNECT_S:
                rank.linked_s = now_s
                self._renew(rank)
        return self._breaker.refusal(cut_off, now_s)

    def _look_up(self, pools: Sequence[Contains], question: LookupQuestion) -> LookupAnswer:
        masks: list[list[Mask]] = []
        try:
            for rank, contains in zip(self._indexes, pools, strict=True):
                masks.append(
                    look_up(
                        contains, question.parts, self._keyspace, epoch=question.epoch, rank=rank
                    )
                )
        except Exception as error:  # The pool may raise anything.
            reason = f"rank {rank}: {type(error).__name__}: {one_line(error)}"
            return LookupAnswer(question.question_id, None, reason)
        return join_ranks(question.question_id, masks, self._indexes)

    def _send(self, question: LookupQuestion) -> str:
        """Queues a question for every rank. Returns why that failed, or an empty string.

        It first reconnects to ranks that have been silent.
        """
        self._renew_silent_ranks()
        if self._remote and (refusal := self._check_links()):
            return refusal
        if len(self._open) >= self._queue_limit:
            return f"{len(self._open)} questions are open already"
        *full, last = split_frames(encode_question(question, self._keyspace.namespace))
        for rank in self._ranks:
            try:
                for frame in full:
                    rank.socket.send(frame, zmq.NOBLOCK | zmq.SNDMORE)
                rank.socket.send(last, zmq.NOBLOCK)
            except zmq.Again:
                # The ranks before this one will reply. The client drops and counts these replies.
                return f"rank {rank.index} reads no questions and its queue is full"
        return ""

    def _receive(self, wait_s: float = 0.0) -> None:
        """Receives a bounded number of messages per rank. Waits up to ``wait_s`` for the first."""
        timeout_ms = max(0, math.ceil(wait_s * 1000))
        # Poll first: reading from an empty socket costs an exception.
        for _ in range(self._queue_limit):
            readable = self._poller.poll(timeout_ms)
            if not readable:
                return
            for socket, _ in readable:
                self._receive_from(self._rank_of[socket])
            timeout_ms = 0

    def _receive_from(self, rank: _RankSocket) -> None:
        """Receives one reply from a readable socket. The last rank's reply completes the answer.

        An invalid reply fails its lookup. An unreadable or late one is counted and dropped.
        """
        try:
            frames = rank.socket.recv_multipart(zmq.NOBLOCK)
        except zmq.Again:  # A port's connection has just ended, with all that was unread.
            return
        rank.heard_s = self._clock()
        rank.is_silent = False
        try:
            if len(frames) != 1:
                raise MessageError("a reply has one frame")
            envelope = decode(frames[0], Envelope)
        except MessageError:
            self.seen.frames_dropped += 1
            return
        asked = self._open.get(envelope.question_id)
        if asked is None or rank.index in asked.masks:
            self.seen.replies_dropped += 1
            return
        try:
            asked.masks[rank.index] = _masks(rank, asked.question, envelope, frames[0])
        except MessageError as error:
            self._fail(envelope.question_id, f"rank {rank.index}: {error}")
            return
        if len(asked.masks) == len(self._ranks):
            del self._open[envelope.question_id]
            self._breaker.note_answer()
            masks = [asked.masks[index] for index in self._indexes]
            self._ready.append(join_ranks(envelope.question_id, masks, self._indexes))

    def _fail(self, question_id: int, reason: str) -> None:
        del self._open[question_id]
        self._ready.append(LookupAnswer(question_id, None, reason))

    def _renew_silent_ranks(self) -> None:
        if not any(rank.is_silent for rank in self._ranks):
            return
        self._receive()  # A late reply shows that the rank is alive.
        for rank in self._ranks:
            if rank.is_silent:
                self._renew(rank)

    def _renew(self, rank: _RankSocket) -> None:
        self._poller.unregister(rank.socket)
        del self._rank_of[rank.socket]
        rank.socket.close(linger=0)
        rank.socket = self._connect(rank.path)
        self._rank_of[rank.socket] = rank
        rank.is_silent = False
        self.seen.connections_rebuilt += 1
        # Replies to open questions are lost with the old connection.
        for question_id, asked in list(self._open.items()):
            if rank.index not in asked.masks:
                self._fail(question_id, f"rank {rank.index} was silent and was connected again")

    def _connect(self, path: Path | RemoteSocket) -> "zmq.Socket[bytes]":
        dealer = self._context.socket(zmq.DEALER)
        # Not only at the close: a connection that has failed before it would keep the default.
        dealer.setsockopt(zmq.LINGER, 0)
        dealer.setsockopt(zmq.MAXMSGSIZE, MESSAGE_BYTES_MAX)
        dealer.setsockopt(zmq.SNDHWM, self._queue_limit)
        dealer.setsockopt(zmq.RCVHWM, self._queue_limit)
        if isinstance(path, RemoteSocket):
            path.connect(dealer)
        else:
            dealer.connect(f"ipc://{path}")
        self._poller.register(dealer, zmq.POLLIN)
        return dealer


def _disconnect(ranks: Sequence[_RankSocket], context: "zmq.Context[zmq.Socket[bytes]]") -> None:
    for rank in ranks:
        rank.socket.close(linger=0)
    context.term()


def _masks(
    rank: _RankSocket, question: LookupQuestion, envelope: Envelope, frame: bytes
) -> list[Mask]:
    """Decodes a rank's reply into a mask for each part: which blocks it has, and in which tier.

    Raises ``MessageError`` if the reply is invalid or reports an error.
    """
    if envelope.protocol != PROTOCOL:
        raise MessageError(
            f"it has lookup protocol {envelope.protocol}, not {PROTOCOL}; "
            "run one version of umbp in all processes of an engine"
        )
    reply = decode(frame, Reply)
    if reply.rank != rank.index:
        raise MessageError(f"rank {reply.rank} serves {rank.path}")
    if reply.masks is None:
        raise MessageError(reply.error or "it sent no masks and no reason")
    if len(reply.masks) != len(question.parts):
        raise MessageError(f"{len(reply.masks)} masks for {len(question.parts)} parts")
    masks: list[Mask] = [
        unpack_mask(mask, len(part.hashes))
        for mask, part in zip(reply.masks, question.parts, strict=True)
    ]
    for tier, of_tier in ((FROM_DISK, reply.disk_masks), (ONLY_ON_DISK, reply.unread_masks)):
        for at, (mask, packed) in enumerate(zip(masks, of_tier, strict=False)):
            is_there = np.logical_and(mask, unpack_mask(packed, len(mask)))
            masks[at] = np.where(is_there, np.uint8(tier), mask)
    return masks
