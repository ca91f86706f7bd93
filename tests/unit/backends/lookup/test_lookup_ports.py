# SPDX-License-Identifier: Apache-2.0
"""Lookups at a rank's TCP port: whom it admits, and what a slow or cut link costs."""

import contextlib
import itertools
import socket
import threading
from urllib.parse import urlsplit

import attrs
import pytest
import zmq
from lookup_ranks import (
    NAMESPACE,
    PATIENCE_S,
    blocks_of,
    make_question,
    one_answer,
    reason_of,
    serving,
    wait_until,
)
from network import Network, require_hosts
from zmq.utils.monitor import recv_monitor_message

from umbp.backends.lookup import client as lookup_client
from umbp.backends.lookup.breaker import PAUSE_S, TIMEOUTS_MAX, LinkBreaker
from umbp.backends.lookup.client import SocketLookupClient
from umbp.backends.lookup.messages import MESSAGE_BYTES_MAX, encode_question
from umbp.backends.lookup.ports import KeyPair, RemoteSocket
from umbp.errors import ConfigError

TIMEOUT_S = 0.1
HELD = [[1], []]
_ids = itertools.count()


@pytest.fixture
def ranks(tmp_path):
    with serving(tmp_path, 2) as pair:
        pair[0].hold(0, 0, 1)
        pair[1].hold(0, 1, 2)
        yield pair


def open_port(rank, address="127.0.0.1"):
    keys = KeyPair.new()
    return RemoteSocket(rank.server.open_port(address, keys.public), keys)


def asking(*sockets, **more):
    timeout_ms = int(TIMEOUT_S * 1000)
    return contextlib.closing(
        SocketLookupClient(sockets, namespace=NAMESPACE, lookup_timeout_ms=timeout_ms, **more)
    )


def look_up(client, blocks=12):
    return client.ask(make_question(next(_ids), blocks)) or one_answer(client)


def is_refused(client):
    question = make_question(next(_ids))
    refusal = client.ask(question)
    client.forget(question.question_id)
    return refusal is not None


@contextlib.contextmanager
def turned_away():
    """Yields a socket. Checks that the port ends its connection without a reply."""
    with zmq.Context() as context, context.socket(zmq.DEALER) as dealer:
        dealer.linger = 0
        with dealer.get_monitor_socket(zmq.EVENT_DISCONNECTED) as monitor:
            yield dealer
            readable, _, _ = zmq.select([dealer, monitor], [], [], PATIENCE_S)
            dealer.disable_monitor()
            assert readable == [monitor]
            assert recv_monitor_message(monitor)["event"] == zmq.EVENT_DISCONNECTED


@pytest.mark.parametrize("address", ["127.0.0.1", "::1", "localhost"])
def test_a_hit_needs_the_near_and_the_distant_rank(ranks, address):
    if address == "::1":
        try:
            socket.create_server((address, 0), family=socket.AF_INET6).close()
        except OSError:
            pytest.skip("this machine has no IPv6")
    with asking(ranks[0].path, open_port(ranks[1], address)) as client:
        assert blocks_of(look_up(client)) == HELD


def test_a_pool_in_this_process_does_not_answer_for_a_distant_one(tmp_path):
    with serving(tmp_path, 2, are_local=True) as (near, distant):
        near.hold(0, 0)
        with asking(near.path, open_port(distant)) as client:
            assert blocks_of(look_up(client, 1 << 18)) == [[], []]


def test_a_port_is_open_at_one_address_until_its_server_closes(ranks):
    number = urlsplit(open_port(ranks[1], "127.0.0.2").port.url).port
    socket.create_server(("127.0.0.3", number)).close()
    with pytest.raises(OSError, match="in use"):
        socket.create_server(("127.0.0.2", number))
    ranks[1].stop()
    socket.create_server(("127.0.0.2", number)).close()


def test_no_connection_waits_to_deliver_after_a_close(ranks):
    """A connection copies the option when it is made. With the default, a close could hang."""
    with asking(ranks[0].path, open_port(ranks[1])) as client:
        ends = [ranks[0].server._socket, ranks[1].server._guard.router]
        ends += [rank.socket for rank in client._ranks]
        assert [end.linger for end in ends] == [0] * 4


@pytest.mark.parametrize("address", ["0.0.0.0", "::", "192.0.2.1"])
def test_a_port_needs_one_address_of_this_host(ranks, address):
    with pytest.raises(ConfigError, match=f"at {address}: .*; set VLLM_HOST_IP"):
        open_port(ranks[1], address)


@pytest.mark.parametrize("keys", ["none", "another engine's", "only the public ones"])
def test_a_client_without_the_secret_gets_no_answer(ranks, keys):
    remote, other = open_port(ranks[1]), KeyPair.new()
    with turned_away() as dealer:
        if keys != "none":
            dealer.curve_serverkey, dealer.curve_secretkey = remote.port.public_key, other.secret
            dealer.curve_publickey = (other if keys == "another engine's" else remote.keys).public
        dealer.connect(remote.port.url)
        with contextlib.suppress(zmq.Again):  # It has been turned away already.
            dealer.send(encode_question(make_question(), NAMESPACE), zmq.NOBLOCK)
    assert ranks[1].askers == []
    with asking(ranks[0].path, remote) as client:
        assert blocks_of(look_up(client)) == HELD


def test_a_frame_over_the_limit_ends_the_connection(ranks):
    with turned_away() as dealer:
        open_port(ranks[1]).connect(dealer)
        dealer.send(bytes(MESSAGE_BYTES_MAX + 1))


def test_a_port_that_does_not_answer_stops_the_start(ranks, monkeypatch):
    monkeypatch.setattr(lookup_client, "CONNECT_S", 0.1)
    remote = open_port(ranks[1])
    with socket.create_server(("127.0.0.1", 0)) as mute:
        url = f"tcp://127.0.0.1:{mute.getsockname()[1]}"
        walled = attrs.evolve(remote, port=attrs.evolve(remote.port, url=url))
        with pytest.raises(ConfigError, match=f"cannot reach rank 1 at {url} .*; allow TCP"):
            asking(ranks[0].path, walled)


def test_a_slow_rank_costs_one_timeout_for_each_pause(ranks):
    now_s, release = 100.0, threading.Event()
    ranks[1].contains = lambda keys: release.wait(PATIENCE_S) and ranks[1].holds(keys)
    with asking(open_port(ranks[1]), ranks=[1], clock=lambda: now_s) as client:
        assert not any(is_refused(client) for _ in range(2 * TIMEOUTS_MAX))  # Aborted at once.
        for timeouts in (TIMEOUTS_MAX, 1):
            for question_id in itertools.islice(_ids, timeouts):
                assert client.ask(make_question(question_id)) is None
                now_s += 0.99 * TIMEOUT_S
                client.forget(question_id)
            refusal = client.ask(make_question(next(_ids)))
            assert refusal is not None  # With this clock, a wait for the answer would never end.
            assert reason_of(refusal).endswith("takes longer than lookup_timeout_ms")
            assert client.counters()["lookup_breaker_open"] == 1
            now_s += PAUSE_S
        release.set()
        assert blocks_of(look_up(client)) == [[1, 2], []]
        counters = client.counters()
    assert (counters["lookup_breaker_open"], counters["lookup_breaker_opened"]) == (0, 1)
    assert counters["lookup_connections_rebuilt"] == 0


def test_short_stalls_begin_no_pause():
    breaker = LinkBreaker()
    for asked_s in range(2 * TIMEOUTS_MAX):
        for _ in range(100):
            breaker.note_timeout("rank 1", asked_s, asked_s + TIMEOUT_S)
        assert not breaker.refusal("", asked_s + TIMEOUT_S)
        breaker.note_answer()


def test_a_connection_that_zeromq_has_given_up_is_replaced(ranks):
    now_s, remote = 100.0, open_port(ranks[1])
    with asking(ranks[0].path, remote, clock=lambda: now_s) as client:
        client._ranks[1].socket.disconnect(remote.port.url)
        wait_until(lambda: is_refused(client))
        now_s += lookup_client.CONNECT_S + 1
        wait_until(lambda: not is_refused(client))
        assert blocks_of(look_up(client)) == HELD
        assert client.seen.connections_rebuilt == 1


@pytest.mark.privileged
def test_an_idle_client_notices_a_cut_link_and_its_repair(tmp_path):
    require_hosts(with_rdma=False)
    with Network(2) as network, contextlib.ExitStack() as stack:
        near, distant = network.hosts
        with distant.entered():
            (rank,) = stack.enter_context(serving(tmp_path, 1))
            remote = open_port(rank, distant.address)
        rank.hold(0, 1)
        with near.entered():
            client = stack.enter_context(asking(remote))
        dealer = client._ranks[0].socket
        with network.parted(near, distant):
            wait_until(lambda: not dealer.poll(0, zmq.POLLOUT))
            assert reason_of(look_up(client)) == f"rank 0 at {remote} cannot be reached"
        wait_until(lambda: dealer.poll(0, zmq.POLLOUT))
        assert blocks_of(look_up(client)) == HELD
