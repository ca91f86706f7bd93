# SPDX-License-Identifier: Apache-2.0
"""A cleaner of temporary files deletes the folder of sockets that are in use."""

import shutil
import socket
import tempfile
from pathlib import Path

import pytest
from lookup_ranks import NAMESPACE, Rank, blocks_of, make_question, one_answer
from waiting import until

from umbp.backends.lookup.client import SocketLookupClient
from umbp.backends.lookup.sockets import claim, listener
from umbp.backends.lookup.stream import StreamListener
from umbp.errors import ConfigError


@pytest.fixture
def folder():
    with tempfile.TemporaryDirectory() as name:
        yield Path(name)


def bound(path):
    held, server = claim(path), socket.create_server(str(path), family=socket.AF_UNIX)
    held.note_bound()
    return held, server


@pytest.mark.parametrize("pattern", ["*", "*.sock", "*.lock"])
def test_an_old_owner_removes_nothing_of_its_successor(folder, pattern):
    old, server = bound(path := folder / "one.sock")
    server.close()
    for one in folder.glob(pattern):
        one.unlink()
    if pattern == "*.sock":
        with pytest.raises(ConfigError, match="is served by process"):
            claim(path)
        assert old.renew()
        old.release()
    new, server = bound(path)
    with server:
        (other := folder / "settings").touch()
        with pytest.raises(ConfigError, match="is served by process"):
            old.renew()
        old.release(other)
        assert len(list(folder.iterdir())) == 3
        new.release(other)
    assert not list(folder.iterdir())


def test_a_stream_socket_comes_back_with_its_folder(folder):
    server, served = StreamListener(path := folder / "own/one.sock"), []
    server.start(lambda connection: served.append(connection.close()), "test")
    shutil.rmtree(path.parent)
    until(lambda: listener(path) is not None and served)
    with pytest.raises(ConfigError, match="is served by"):
        claim(path)
    server.stop()
    server.release()
    assert not list(path.parent.iterdir())


def test_a_lookup_socket_comes_back_and_keeps_its_connections(folder):
    rank = Rank(folder, 0)
    rank.start()
    rank.hold(0, 5)

    def client():
        return SocketLookupClient([rank.path], namespace=NAMESPACE, lookup_timeout_ms=10_000)

    clients = [client()]
    for question_id in (1, 2):
        for one in clients:
            one.ask(make_question(question_id=question_id))
            assert blocks_of(one_answer(one)) == [[5], []]
        shutil.rmtree(rank.path.parent)
        until(lambda: listener(rank.path) is not None)
        clients.append(client())
    for one in clients:
        one.close()
    rank.stop()
    assert not list(rank.path.parent.iterdir())
