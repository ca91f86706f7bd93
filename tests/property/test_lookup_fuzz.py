# SPDX-License-Identifier: Apache-2.0
"""Sends arbitrary input through lookups.

Messages must survive encoding and decoding, no frame may stop a server, and a direct call must give
the same answer as a socket.
"""

import contextlib
import itertools
import tempfile
import threading
import zlib
from collections.abc import Callable, Iterator, Sequence
from pathlib import Path
from unittest import mock

import attrs
import msgspec
import numpy as np
import pytest
import zmq
from hypothesis import HealthCheck, example, given, settings
from hypothesis import strategies as st
from lookup_ranks import PATIENCE_S, make_question, one_answer, serving

from umbp.backends.base import LookupAnswer, LookupPart, LookupQuestion
from umbp.backends.lookup.client import SocketLookupClient
from umbp.backends.lookup.local import LOCAL_POOLS
from umbp.backends.lookup.messages import (
    PROTOCOL,
    Envelope,
    MessageError,
    Question,
    Reply,
    decode,
    encode_question,
    encode_reply,
    pack_mask,
    unpack_mask,
)
from umbp.backends.lookup.server import LookupServer
from umbp.backends.lookup.sockets import socket_path
from umbp.keys import NAMESPACE_BYTES, KeySpace

pytestmark = pytest.mark.slow

NAMESPACE = bytes(range(NAMESPACE_BYTES))
LAST_ID = 2**63

on_any_machine = settings(deadline=None, suppress_health_check=[HealthCheck.too_slow])
"""Sets no time limits, because machines differ in speed."""

uint16s = st.integers(0, 2**16 - 1)
uint64s = st.integers(0, 2**64 - 1)
masks = st.lists(st.booleans(), max_size=200)


HASHES = [b"%d" % index for index in range(12)]
hash_lists = (
    st.lists(st.binary(max_size=40), max_size=5)
    | st.lists(st.sampled_from(HASHES))
    | st.slices(len(HASHES)).map(HASHES.__getitem__)
)
parts = st.builds(LookupPart, uint16s, hash_lists)
questions = st.builds(
    LookupQuestion, question_id=uint64s, epoch=uint64s, parts=st.lists(parts, max_size=4)
)

scalars = st.none() | st.booleans() | st.integers(-(2**63), 2**64 - 1) | st.floats()
values = st.recursive(
    scalars | st.text(max_size=20) | st.binary(max_size=40),
    lambda inner: st.lists(inner, max_size=6) | st.dictionaries(st.text(max_size=3), inner),
    max_leaves=20,
)


@st.composite
def mutants(draw: st.DrawFn) -> bytes:
    """A valid question with some bytes replaced, removed or inserted."""
    frame = bytearray(encode_question(draw(questions), NAMESPACE))
    for _ in range(draw(st.integers(1, 4))):
        begin = draw(st.integers(0, len(frame)))
        end = draw(st.integers(begin, min(begin + 4, len(frame))))
        frame[begin:end] = draw(st.binary(max_size=4))
    return bytes(frame)


def nearly_questions() -> st.SearchStrategy[bytes]:
    """Well-formed msgpack in the shape of a question, with values of any kind in it."""
    near = st.integers(-1, 4) | uint64s
    part = st.tuples(values | uint16s, values | st.tuples(near, near, near))
    fields = st.tuples(
        values | st.just(PROTOCOL),
        values | uint64s,
        values | st.just(NAMESPACE),
        values | uint64s,
        values | st.lists(st.binary(), max_size=3),
        values | st.lists(part, max_size=3),
    )
    return fields.map(msgspec.msgpack.encode)


frames = st.binary(max_size=200) | values.map(msgspec.msgpack.encode) | mutants()
frames |= nearly_questions()


@on_any_machine
@given(masks)
def test_a_mask_comes_back_as_it_was(mask: list[bool]) -> None:
    unpacked = unpack_mask(pack_mask(np.array(mask, dtype=bool)), len(mask))
    assert unpacked.dtype == np.bool_
    assert unpacked.tolist() == mask


@on_any_machine
@given(masks, st.integers(-30, 30).filter(bool))
def test_a_mask_of_another_length_is_refused(mask: list[bool], bytes_more: int) -> None:
    count = len(mask) + 8 * bytes_more
    if count >= 0:
        with pytest.raises(MessageError, match="mask of"):
            unpack_mask(pack_mask(np.array(mask, dtype=bool)), count)


@on_any_machine
@given(questions)
def test_a_question_comes_back_as_it_was(question: LookupQuestion) -> None:
    decoded = decode(encode_question(question, NAMESPACE), Question)
    assert (decoded.protocol, decoded.namespace) == (PROTOCOL, NAMESPACE)
    assert (decoded.question_id, decoded.epoch) == (question.question_id, question.epoch)
    assert [(part.group_index, part.hashes) for part in decoded.parts()] == [
        (part.group_index, part.hashes) for part in question.parts
    ]


@on_any_machine
@given(st.lists(hash_lists.map(dict.fromkeys).map(list), max_size=5))
def test_a_question_has_each_hash_once(lists: list[list[bytes]]) -> None:
    question = LookupQuestion(0, 0, tuple(map(LookupPart, itertools.count(), lists)))
    sent = decode(encode_question(question, NAMESPACE), Question).hashes
    assert sorted(sent) == sorted(set().union(*lists))


@on_any_machine
@given(uint64s, uint16s, st.none() | st.lists(st.binary(max_size=9), max_size=4), st.text())
def test_a_reply_comes_back_as_it_was(
    question_id: int, rank: int, packed: list[bytes] | None, error: str
) -> None:
    reply = Reply(PROTOCOL, question_id, rank, None if packed is None else tuple(packed), error)
    decoded = decode(encode_reply(reply), Reply)
    assert decoded.masks == reply.masks
    assert (decoded.question_id, decoded.rank) == (question_id, rank)


@on_any_machine
@given(frames)
@example(b"\x91" * 100_000)
def test_no_frame_raises_anything_but_a_message_error(frame: bytes) -> None:
    for kind in (Envelope, Question, Reply):
        with contextlib.suppress(MessageError):
            decode(frame, kind)


class Server:
    """A server whose pool has every key, and a raw socket to it."""

    def __init__(self, directory: str) -> None:
        path = socket_path(directory, namespace=NAMESPACE, dp_index=0, instance="f", rank=0)
        self.server = LookupServer(self.contains, keyspace=KeySpace(NAMESPACE), rank=0, path=path)
        self.context = zmq.Context()
        self.raw = self.context.socket(zmq.DEALER)
        self.raw.rcvtimeo = 30_000
        self.raw.connect(f"ipc://{path}")

    def contains(self, keys: Sequence[bytes]) -> Sequence[bool]:
        return [True] * len(keys)

    def close(self) -> None:
        self.raw.close(linger=0)
        self.context.term()
        assert self.server.close(30)


@pytest.fixture(scope="module")
def server() -> Iterator[Server]:
    with tempfile.TemporaryDirectory() as directory:
        Path(directory).chmod(0o700)
        running = Server(directory)
        yield running
        running.close()


def expected_reply(frame: bytes) -> tuple[int, bool] | None:
    """Returns the reply's question id and whether it has masks; None if there is no reply."""
    try:
        envelope = decode(frame, Envelope)
    except MessageError:
        return None
    try:
        question = decode(frame, Question)
        asked = question.parts()
    except MessageError:
        return envelope.question_id, False
    has_keys = all(0 <= part.group_index < 2**16 or not part.hashes for part in asked)
    return envelope.question_id, (
        envelope.protocol == PROTOCOL and question.namespace == NAMESPACE and has_keys
    )


@on_any_machine
@given(st.lists(frames, max_size=5))
@example([b"\x91" * 100_000])
@example([encode_question(LookupQuestion(0, 0, (LookupPart(-1, [b"1"]),)), NAMESPACE)])
def test_every_frame_gets_one_reply_and_the_next_question_works(
    server: Server, sent: list[bytes]
) -> None:
    for frame in sent:
        server.raw.send(frame)
    part = LookupPart(0, [b"1234", b"5678"])
    server.raw.send(encode_question(LookupQuestion(LAST_ID, 0, (part,)), NAMESPACE))
    for frame in sent:
        expected = expected_reply(frame)
        if expected is not None:
            reply = decode(server.raw.recv(), Reply)
            assert (reply.question_id, reply.masks is not None) == expected
            assert bool(reply.error) == (reply.masks is None)
    last = decode(server.raw.recv(), Reply)
    assert last == Reply(PROTOCOL, LAST_ID, 0, (b"\xc0",), "")


# Compare direct calls with sockets.

Contains = Callable[[Sequence[bytes]], Sequence[bool]]


def holding(threshold: int) -> Contains:
    """A pool that has ``threshold`` of 256 keys, on average."""
    return lambda keys: [zlib.crc32(key) % 256 < threshold for key in keys]


def failing(text: str) -> Contains:
    def fail(_: Sequence[bytes]) -> Sequence[bool]:
        raise OSError(text)

    return fail


pools = (
    st.integers(0, 256).map(holding)
    | st.text().map(failing)
    | st.integers(0, 9).map(lambda count: lambda _: [True] * count)
)
impossible = st.sampled_from(
    [
        LookupQuestion(0, 0, (LookupPart(1 << 16, [b"1"]),)),
        LookupQuestion(0, 0, (LookupPart(-1, [b"1"]),)),
    ]
)


class TwoWays:
    """Two ranks in this process, and clients that ask one or both of them."""

    def __init__(self, directory: str, stack: contextlib.ExitStack) -> None:
        self.ranks = stack.enter_context(serving(Path(directory), 2, are_local=True))
        paths = [rank.path for rank in self.ranks]
        self.clients = [
            SocketLookupClient(asked, namespace=NAMESPACE, lookup_timeout_ms=1000)
            for asked in (paths, paths[:1])
        ]
        for client in self.clients:
            stack.callback(client.close)
        self._ids = itertools.count()

    def ask(self, client: SocketLookupClient, question: LookupQuestion) -> LookupAnswer:
        result = client.ask(attrs.evolve(question, question_id=next(self._ids)))
        return result or one_answer(client, PATIENCE_S)

    @contextlib.contextmanager
    def sockets_only(self) -> Iterator[None]:
        with mock.patch.dict(LOCAL_POOLS, clear=True):
            yield

    def let_ranks_finish(self, client: SocketLookupClient) -> None:
        """One refusal ends a lookup, perhaps before the other rank has read the question."""
        for rank in self.ranks:
            rank.contains = rank.holds
        # Ranks answer in order, and only the replies of all give an answer with masks.
        assert self.ask(client, make_question()).present is not None


@pytest.fixture(scope="module")
def two_ways() -> Iterator[TwoWays]:
    with tempfile.TemporaryDirectory() as directory, contextlib.ExitStack() as stack:
        yield TwoWays(directory, stack)


def found_by(answer: LookupAnswer) -> object:
    """Returns all of an answer except its reason, in a form that can be compared."""
    if answer.present is None:
        assert answer.lacking is None
        return None
    assert answer.lacking is not None
    return [
        [(bool(here), answer.lacking(part, block)) for block, here in enumerate(mask)]
        for part, mask in enumerate(answer.present)
    ]


@on_any_machine
@given(questions | impossible, st.tuples(pools, pools), st.integers(0, 1))
def test_a_direct_call_and_a_socket_give_the_same_answer(
    two_ways: TwoWays, question: LookupQuestion, contains: tuple[Contains, Contains], which: int
) -> None:
    for rank, pool in zip(two_ways.ranks, contains, strict=True):
        rank.contains = pool
        rank.askers.clear()
    client = two_ways.clients[which]
    called = two_ways.ask(client, question)
    assert {asker for rank in two_ways.ranks for asker in rank.askers} <= {threading.main_thread()}
    with two_ways.sockets_only():
        sent = two_ways.ask(client, question)
        two_ways.let_ranks_finish(client)
    assert found_by(called) == found_by(sent)
    # If both ranks refuse, the reason names the one that replies first.
    if not (called.reason.startswith("rank 0: ") and sent.reason.startswith("rank 1: ")):
        assert called.reason == sent.reason
