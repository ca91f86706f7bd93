# SPDX-License-Identifier: Apache-2.0
"""``umbp doctor --gpu`` with MORI's real client and server."""

import torch

from umbp.doctor.copy_paths import examine
from umbp.machine.finding import Level


def last_finding(options):
    return list(examine(options, torch.device("cpu")))[-1]


def test_blocks_pass_through_mori_and_no_server_is_left(peer, start_server, folder):
    common = {"backend": "standalone", "read_lease_ms": 60_000}
    absent = common | {"address": f"unix://{folder}/none/s.grpc.sock"}
    for options in (
        {"backend": "embedded"},
        common | start_server(read_lease_ms=60_000).options,
        absent | {"auto_start": True, "capacity_bytes": 1 << 50},
    ):
        finding = peer.run(last_finding, options)
        assert finding.level is Level.OK, finding
    assert not (folder / "none").exists()
    finding = peer.run(last_finding, absent | {"startup_timeout_ms": 100})
    assert (finding.level, "no server at" in finding.what) == (Level.FAIL, True)
