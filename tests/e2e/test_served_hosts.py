# SPDX-License-Identifier: Apache-2.0
"""One engine on two hosts that share no folder: KV stays on its host, and lookups travel."""

import attrs
import pytest
from network import require_hosts
from served import umbp
from served_checks import restarts_with_less_memory, restores_a_chat
from served_cpu import on_a_cpu
from served_hosts import OWN_DISK, running_on_hosts
from served_models import checkpoint
from test_served import pytestmark as served_marks
from tiny_models import LFM, LLAMA

pytestmark = [pytest.mark.privileged, pytest.mark.xslow, *served_marks]

UMBP = {"kv-transfer-config": umbp(**OWN_DISK)}
TENSOR = on_a_cpu(checkpoint(LLAMA), UMBP | {"tensor-parallel-size": 2})
# On a CPU, vLLM needs both kinds of layer on each stage. The convolutions make two groups.
LAYERS = ["conv", "full_attention", "conv", "conv", "conv", "full_attention"]
HYBRID = on_a_cpu(
    checkpoint(LFM | {"layer_types": LAYERS, "num_hidden_layers": len(LAYERS)}),
    UMBP | {"pipeline-parallel-size": 2, "dtype": "bfloat16", "block-size": 128},
)
STAGES = attrs.evolve(HYBRID, environment=HYBRID.environment | {"VLLM_PP_LAYER_PARTITION": "2,4"})


@pytest.mark.parametrize("row", [TENSOR, STAGES], ids=["tensor", "hybrid on unequal stages"])
def test_an_engine_on_two_hosts_restores_from_memory_and_from_disk(row, tmp_path):
    require_hosts(with_rdma=False)
    with running_on_hosts(row, tmp_path) as server:
        near, (distant,) = server.workers("lookup_ports")
        assert near == []
        assert distant.startswith(f"tcp://{server.network.hosts[1].address}:")
        restores_a_chat(server)
        restarts_with_less_memory(server)
        assert any(server.workers("empty_groups")) == (row is STAGES)
