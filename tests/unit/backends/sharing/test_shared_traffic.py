# SPDX-License-Identifier: Apache-2.0
"""Busy engines share a full pool, while they and their server are killed and stopped at random."""

import contextlib
import random
import time

import pytest
import shared_rig
from peer_process import PeerProcess
from shared_rig import stopped
from waiting import until

from umbp.backends.sharing.messages import SILENT_S

pytestmark = pytest.mark.xslow

FAULTS = ("kill the server", "stop the server", "kill an engine", "stop an engine")


@pytest.mark.parametrize("has_disk", [False, True])
def test_no_byte_is_wrong_and_every_engine_hits_again(host, has_disk):
    draw, options = random.Random(has_disk), host.options(160, **host.disk(256) if has_disk else {})

    def start():
        host.callback((peer := PeerProcess({})).kill)
        peer.run(shared_rig.begin_traffic, options, draw.random())
        return peer

    def require_hits(peers):
        for peer in peers:
            goal = peer.run(shared_rig.count_loads) + 20
            until(lambda peer=peer, goal=goal: peer.run(shared_rig.count_loads) > goal)

    peers = [start() for _ in range(3)]
    for fault in draw.sample(FAULTS * 2, 2 * len(FAULTS)):
        draw.shuffle(peers)
        require_hits(peers)
        if fault == "kill the server":
            # One engine sleeps through the restart, with whatever it was copying.
            with stopped(peers[0].process_id) if draw.random() < 0.5 else contextlib.nullcontext():
                host.kill()
                require_hits(peers[1:])
        elif fault == "stop the server":
            with host.stopped_server():
                time.sleep(draw.uniform(0, 2 * SILENT_S))
        elif fault == "kill an engine":
            peers[0].kill()
            peers[0] = start()
        else:
            with stopped(peers[0].process_id):
                require_hits(peers[1:])
    require_hits(peers)
