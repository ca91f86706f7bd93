# SPDX-License-Identifier: Apache-2.0
"""No engine gets back to KV from before a reset, and those that start later still share theirs."""

import contextlib
from types import SimpleNamespace

import node_calls
import peer_calls
import pytest
from waiting import until

from umbp.backends.distributed import DistributedBackend
from umbp.backends.mori.master.epochs import EpochMarkers, MasterEpoch
from umbp.backends.mori.master.options import DistributedOptions
from umbp.backends.mori.rpc import RpcChannel
from umbp.connector.identity.epoch_watch import open_epoch
from umbp.errors import BackendError


def join(options):
    """Opens a node that marks its epochs, as it does with RDMA."""
    node_calls.open_pool(options)
    pool = peer_calls.pool()
    pool._markers = EpochMarkers(pool._master, pool._identity)


def check():
    peer_calls.pool()._markers.check()


def note(epoch):
    peer_calls.pool()._markers.note(peer_calls.keys({"a": 0}, epoch)[0], waits=True)


def engine(master, namespace=peer_calls.NAMESPACE, io_engine_host="127.0.0.1"):
    options = DistributedOptions(**master.options, io_engine_host=io_engine_host)
    return open_epoch(
        SimpleNamespace(backend=DistributedBackend, backend_options=options), namespace
    )


def test_a_reset_outlasts_its_engine_and_its_master(master, peer, start_peer):
    peer.run(join, master.options)
    peer.run(peer_calls.store, {"a": 0})
    first, second = engine(master), engine(master)
    assert isinstance(first, MasterEpoch)
    assert first.current() == second.current() == 0
    own = {first.advance(), first.advance(), second.advance()}
    assert len(own - {0, 1, 2}) == 3
    assert [engine(master).current(), engine(master, bytes(16)).current()] == [1, 0]

    peer.run(check)
    master.kill()
    with pytest.raises(BackendError):
        first.advance()
    assert first.current() not in own
    master.start()
    until(lambda: peer.run(check) or engine(master).current() == 1)

    (later := start_peer()).run(join, master.options)
    later.run(note, 1)
    with contextlib.closing(RpcChannel(str(master.address))) as channel:
        node_id = peer.run(identity)
        peer.kill()
        channel.unregister(node_id)
    assert engine(master).current() == 1
    first.advance()
    assert engine(master).current() == 2


def identity():
    return peer_calls.pool()._identity


def test_without_rdma_a_reset_needs_no_master(master):
    source = engine(master, io_engine_host="")
    master.kill()
    assert source.current() == 0
    assert 1 < source.advance() == source.current()
