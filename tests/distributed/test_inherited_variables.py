# SPDX-License-Identifier: Apache-2.0
"""Inherited variables of MORI harm neither a master nor a node."""

import node_calls
import peer_calls
from peer_process import PeerProcess

from umbp.backends.base import TransferOutcome


def test_a_master_starts_and_a_node_overwrites_no_file(start_master, tmp_path, monkeypatch, caplog):
    with monkeypatch.context() as patch:
        patch.setenv("UMBP_METADATA_BACKEND", "none of MORI's")
        master = start_master()
    assert "UMBP_METADATA_BACKEND" in caplog.text
    trace = tmp_path / "trace"
    trace.write_text("of another program")
    node = PeerProcess({"UMBP_WORKLOAD_TRACE_PATH": str(trace)})
    try:
        node.run(node_calls.open_pool, master.options)
        assert node.run(peer_calls.store, {"a": 0}).outcome is TransferOutcome.DONE
    finally:
        node.kill()
    assert trace.read_text() == "of another program"
