# SPDX-License-Identifier: Apache-2.0
"""One ``vllm serve`` on two nodes whose commands differ. Both nodes are on this host."""

import contextlib
import os
import re
import signal
import subprocess

import pytest
from served import PATIENCE_S, Server, free_port, umbp
from served_models import checkpoint
from test_served import on_a_cpu
from test_served import pytestmark as served_marks
from tiny_models import LLAMA

pytestmark = [pytest.mark.xslow, *served_marks]


@contextlib.contextmanager
def two_nodes(folder, flags, *transfers):
    """Yields the process of each node. They log to ``folder/node0`` and ``folder/node1``."""
    nodes = []
    flags = flags | {"nnodes": 2, "master-addr": "127.0.0.1", "master-port": free_port()}

    class Node(Server):
        def _launch(self, command, variables):
            with (folder / f"node{len(nodes)}").open("w") as log:
                streams = {"stdout": log, "stderr": log, "start_new_session": True}
                nodes.append(subprocess.Popen(command, env=variables, **streams))
            raise InterruptedError  # This server will never be ready.

    try:
        for rank, transfer in enumerate(transfers):
            own = {"node-rank": rank} | ({"headless": True} if rank else {})
            own |= {"kv-transfer-config": transfer} if transfer else {}
            with contextlib.suppress(InterruptedError):
                Node(on_a_cpu(checkpoint(LLAMA), flags | own), folder).start()
        yield nodes
    finally:
        for node in nodes:
            with node, contextlib.suppress(ProcessLookupError):
                os.killpg(node.pid, signal.SIGKILL)


def errors(folder, node):
    return re.findall(r"ConfigError: (.*)", (folder / f"node{node}").read_text())


def require_first_node_to_fail(nodes, folder, line):
    """Any other failure of a start also ends the node, so this names the errors of both."""
    status = nodes[0].wait(PATIENCE_S)
    logs = [(folder / f"node{node}").read_text() for node in (0, 1)]
    causes = [set(re.findall(r"\w+Error: .*", log)) for log in logs]
    assert status != 0
    assert line in logs[0], f"exit status {status}; errors of each node: {causes}"


def test_both_nodes_end_with_one_line_if_the_first_lacks_the_flag(tmp_path):
    line = (
        "rank 1 has kv_connector UMBPConnector, but rank 0 has no --kv-transfer-config; give every "
        "node the same --kv-transfer-config"
    )
    with two_nodes(tmp_path, {"pipeline-parallel-size": 2}, None, umbp()) as nodes:
        require_first_node_to_fail(nodes, tmp_path, line)
        nodes[1].wait(PATIENCE_S)
    assert [set(errors(tmp_path, node)) for node in (0, 1)] == [{line}, {line}]


def test_no_rank_waits_for_one_that_cannot_register_its_memory(tmp_path):
    flags = {"tensor-parallel-size": 2, "worker-extension-cls": "served_failing_rank.Calls"}
    with two_nodes(tmp_path, flags, umbp(), umbp(total_capacity_bytes="128MiB")) as nodes:
        require_first_node_to_fail(nodes, tmp_path, "rank 1: no memory to pin")
