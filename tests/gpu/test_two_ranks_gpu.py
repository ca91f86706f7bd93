# SPDX-License-Identifier: Apache-2.0
"""Engines with two ranks on one GPU. Each rank is a node, which NCCL takes for another host."""

import contextlib

import pytest
import torch
from served import Server, free_port, stop
from served_checks import restores_a_chat, waits_for_slow_copies
from served_models import checkpoint
from test_served_gpu import on_a_gpu
from tiny_models import LLAMA_WIDE

pytestmark = [
    pytest.mark.gpu,
    pytest.mark.skipif(not torch.cuda.is_available(), reason="needs a GPU"),
]

NODES = {"nnodes": 2, "master-addr": "127.0.0.1", "disable-custom-all-reduce": True}
OVER_SOCKETS = {
    "NCCL_IB_DISABLE": "1",
    "NCCL_NVLS_ENABLE": "0",
    "NCCL_SOCKET_IFNAME": "lo",
    "VLLM_ALLREDUCE_USE_SYMM_MEM": "0",
}
ROWS = {
    "two_stages": on_a_gpu(
        checkpoint(LLAMA_WIDE), NODES | {"pipeline-parallel-size": 2}, restores_a_chat
    ),
    "repeated_heads": on_a_gpu(
        checkpoint(LLAMA_WIDE | {"num_key_value_heads": 1}),
        NODES | {"tensor-parallel-size": 2},
        restores_a_chat,
        waits_for_slow_copies,
    ),
}


class TwoNodes(Server):
    _second = None

    def _launch(self, command, variables):
        variables = variables | OVER_SOCKETS
        second = [*command, "--node-rank=1", "--headless"]
        self._second = super()._launch(second, variables | {"NCCL_HOSTID": "second"})
        return super()._launch(command, variables | {"NCCL_HOSTID": "first"})

    def close(self):
        with contextlib.ExitStack() as stack:
            if self._second is not None:
                stack.callback(stop, self._second)
            super().close()


@pytest.mark.parametrize("name", ROWS)
def test_a_restore_equals_a_prefix_hit(name, tmp_path):
    with contextlib.closing(TwoNodes(ROWS[name], tmp_path)) as server:
        server.start({"master-port": free_port(), "max-model-len": 4096})
        for check in server.row.checks:
            check(server)
