# SPDX-License-Identifier: Apache-2.0
"""Lookups in the client's own process: a call if all pools allow it, otherwise the sockets."""

import contextlib
import os
import signal
import threading
from collections.abc import Iterator, Sequence
from pathlib import Path

import pytest
from lookup_ranks import (
    NAMESPACE,
    PATIENCE_S,
    Rank,
    blocks_of,
    make_question,
    one_answer,
    reason_of,
    serving,
)

from umbp.backends.base import LookupAnswer, LookupQuestion
from umbp.backends.lookup.client import SocketLookupClient
from umbp.backends.lookup.local import LOCAL_POOLS
from umbp.backends.memory import MemoryBackend
from umbp.errors import BackendError, UsageError


@contextlib.contextmanager
def asking(ranks: Sequence[Rank]) -> Iterator[SocketLookupClient]:
    client = SocketLookupClient(
        [rank.path for rank in ranks], namespace=NAMESPACE, lookup_timeout_ms=50
    )
    yield client
    client.close()


@pytest.fixture
def ranks(tmp_path: Path) -> Iterator[list[Rank]]:
    """Two ranks that serve, and can be asked by a call."""
    with serving(tmp_path, 2, are_local=True) as pair:
        yield pair


@pytest.fixture
def client(ranks: list[Rank]) -> Iterator[SocketLookupClient]:
    with asking(ranks) as client:
        yield client


def call(client: SocketLookupClient, question: LookupQuestion) -> LookupAnswer:
    """Asks a question that must be answered by a call."""
    result = client.ask(question)
    assert result is not None, "the question went to the sockets"
    assert result.question_id == question.question_id
    assert client.answers() == []
    return result


def askers(ranks: Sequence[Rank]) -> set[bool]:
    """Says whether the pools were asked by this thread, by another, or by both."""
    here = threading.current_thread()
    return {asker is here for rank in ranks for asker in rank.askers}


# All ranks are in this process.


def test_the_result_is_there_when_ask_returns(
    ranks: list[Rank], client: SocketLookupClient
) -> None:
    ranks[0].hold(0, 0, 1, 2, 9, 11)
    ranks[1].hold(0, 1, 2, 3, 9)
    result = call(client, make_question(7))
    assert blocks_of(result) == [[1, 2, 9], []]
    assert result.lacking is not None
    assert [result.lacking(0, block) for block in range(4)] == [1, None, None, 0]
    assert askers(ranks) == {True}


def test_a_pool_that_raises_is_named(ranks: list[Rank], client: SocketLookupClient) -> None:
    def fail(_: Sequence[bytes]) -> Sequence[bool]:
        raise BackendError("pool is\nclosed")

    ranks[1].contains = fail
    assert reason_of(call(client, make_question())) == "rank 1: BackendError: pool is closed"
    ranks[1].contains = lambda keys: [True]
    assert "1 results for 12 keys" in reason_of(call(client, make_question()))


def test_another_epoch_finds_nothing(ranks: list[Rank], client: SocketLookupClient) -> None:
    for rank in ranks:
        rank.hold(0, 1, epoch=3)
    for epoch, blocks in ((3, [1]), (4, []), (3, [1])):
        assert blocks_of(call(client, make_question(epoch=epoch))) == [blocks, []]


def test_another_namespace_finds_nothing(ranks: list[Rank]) -> None:
    for rank in ranks:
        rank.hold(0, 1)
    paths = [rank.path for rank in ranks]
    client = SocketLookupClient(paths, namespace=bytes(16), lookup_timeout_ms=50)
    assert blocks_of(call(client, make_question())) == [[], []]
    client.close()


def test_a_pool_that_opens_after_the_client_is_called(tmp_path: Path) -> None:
    rank = Rank(tmp_path, 0, is_local=True)
    with asking([rank]) as client:
        assert client.ask(make_question(1)) is None
        assert client.answers() == []
        rank.start()
        assert one_answer(client).question_id == 1
        call(client, make_question(2))
        assert rank.askers[-1] is threading.current_thread() is not rank.askers[0]
        rank.stop()


def test_a_question_on_the_sockets_cannot_be_asked_again_by_a_call(tmp_path: Path) -> None:
    rank = Rank(tmp_path, 0, is_local=True)
    with asking([rank]) as client:
        client.ask(make_question(1))
        rank.start()
        with pytest.raises(UsageError, match="question 1 is open"):
            client.ask(make_question(1))
        rank.stop()


def test_the_next_server_of_a_path_is_called_and_not_the_one_before(
    ranks: list[Rank], client: SocketLookupClient
) -> None:
    for rank in ranks:
        rank.stop()
    others = [Rank(rank.path.parent.parent, rank.index, is_local=True) for rank in ranks]
    for other in others:
        other.start()
        other.hold(0, 5)
    assert blocks_of(call(client, make_question())) == [[5], []]
    assert askers(ranks) == set()
    for other in others:
        other.stop()


# Some ranks are in other processes, or may not be called.


def test_a_pool_that_may_wait_is_asked_over_its_socket(tmp_path: Path) -> None:
    with serving(tmp_path, 2) as ranks, asking(ranks) as client:
        assert client.ask(make_question()) is None
        assert blocks_of(one_answer(client)) == [[], []]
        assert askers(ranks) == {False}


def test_one_rank_in_another_process_means_sockets_for_all(
    ranks: list[Rank], client: SocketLookupClient, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.delitem(LOCAL_POOLS, ranks[1].path)
    assert client.ask(make_question()) is None
    assert blocks_of(one_answer(client)) == [[], []]
    assert askers(ranks) == {False}


def test_the_pool_of_a_closed_server_is_not_called(
    ranks: list[Rank], client: SocketLookupClient
) -> None:
    ranks[0].stop()
    assert client.ask(make_question()) is None
    assert client.answers(0.05) == []
    assert ranks[0].askers == []


def test_a_forked_child_asks_its_parent_over_the_sockets(ranks: list[Rank]) -> None:
    for rank in ranks:
        rank.hold(0, 4)
    child = os.fork()
    if child == 0:
        status = 1
        with contextlib.suppress(BaseException):
            signal.alarm(int(PATIENCE_S))
            with asking(ranks) as client:
                assert client.ask(make_question()) is None
                assert blocks_of(one_answer(client)) == [[4], []]
            status = 0
        os._exit(status)
    _, status = os.waitpid(child, 0)
    assert os.waitstatus_to_exitcode(status) == 0
    assert askers(ranks) == {False}


def test_the_memory_backend_may_be_called_and_embedded_may_not() -> None:
    assert MemoryBackend.contains_is_local
    from umbp.backends.embedded import EmbeddedBackend

    assert not EmbeddedBackend.contains_is_local
