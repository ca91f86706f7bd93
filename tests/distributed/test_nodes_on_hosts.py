# SPDX-License-Identifier: Apache-2.0
"""The distributed backend keeps the rules of ``umbp.backends.base`` between two hosts.

The pool under test stores into a node on the other host, and loads from there. Hosts are network
namespaces, and a stand-in on TCP takes the place of RDMA.
"""

from collections.abc import Callable, Iterator
from pathlib import Path

import host_calls
import node_calls
import peer_calls
import pytest
from lookup_ranks import wait_until
from masters import Master, free_port
from network import Network, rdma_environment, require_hosts
from peer_process import PeerProcess
from test_distributed import NOT_KEPT

from umbp.backends.mori.master.address import MasterAddress, bind_error
from umbp.testing.conformance import CHECKS, LOOKUP_CHECKS
from umbp.testing.conformance_room import check_eviction_under_load

pytestmark = [pytest.mark.privileged, pytest.mark.slow]

NOT_KEPT_HERE = (*NOT_KEPT, check_eviction_under_load)
"""The other host has room for everything, and evicts nothing."""


@pytest.fixture(scope="module")
def network() -> Iterator[Network]:
    require_hosts()
    with Network(2) as network:
        yield network


@pytest.mark.parametrize(
    "check",
    [check for check in (*CHECKS, *LOOKUP_CHECKS) if check not in NOT_KEPT_HERE],
    ids=lambda check: check.__name__,
)
def test_it_keeps_the_rules_of_a_backend(
    check: Callable[..., None], network: Network, tmp_path: Path
) -> None:
    here, there = (PeerProcess({}, rdma_environment()) for _ in range(2))
    try:
        for peer, host in zip((here, there), network.hosts, strict=True):
            peer.run(host.enter)
        there.start(host_calls.lend_room, str(tmp_path), network.hosts[1])
        here.run(host_calls.conform, check, str(tmp_path), network.hosts[0])
    finally:
        here.kill()
        there.kill()


def test_a_refresh_leaves_no_copy_of_a_remote_object_but_a_load_does(network, tmp_path):
    peers = here, there = [PeerProcess({}, rdma_environment()) for _ in range(2)]
    address = MasterAddress(network.hosts[0].address, free_port())
    master = Master(tmp_path / "master.log", {"trust_network": True}, address)
    names = {"fresh": 0, "loaded": 1}
    try:
        with network.hosts[0].entered():
            master.start()
        for peer, host in zip(peers, network.hosts, strict=True):
            peer.run(host.enter)
            rdma = {"io_engine_host": host.address, "io_engine_port": 17200}
            peer.run(node_calls.open_pool, master.options | rdma)
            with host.entered():
                assert bind_error(host.address, 17200) is not None
        there.run(peer_calls.store, names)
        wait_until(lambda: all(here.run(peer_calls.refresh, names)))
        here.run(peer_calls.until_done, "load", {"loaded": 1})
        assert all(here.run(peer_calls.refresh, names))
        assert here.run(node_calls.epoch_after_a_reset, master.options | rdma) == 1
        master.kill()  # Now a node finds only its own objects.
        assert here.run(peer_calls.held, names) == ["loaded"]
    finally:
        here.kill()
        there.kill()
        master.end()
