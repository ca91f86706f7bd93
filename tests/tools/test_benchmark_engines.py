# SPDX-License-Identifier: Apache-2.0
"""vLLM takes the flags of the benchmark's servers, and finds the connector that is meant."""

import pytest

from benchmarks.serve.engines import KINDS, LMCACHE, NO_CONNECTOR, Engine, Pool
from benchmarks.serve.main import make_parser
from benchmarks.serve.plan import plan
from benchmarks.serve.servers import flags
from lab.releases import vllm_is_before

pytestmark = pytest.mark.xslow

pytest.importorskip("vllm")

TYPES = {
    "umbp memory": "umbp.connector.connector.UMBPConnector",
    "umbp traced": "umbp.connector.connector.UMBPConnector",
    "umbp shared": "umbp.connector.connector.UMBPConnector",
    "umbp embedded": "umbp.connector.connector.UMBPConnector",
    "umbp standalone": "umbp.connector.connector.UMBPConnector",
    "SimpleCPUOffload": "SimpleCPUOffloadConnector",
    "Offloading": "OffloadingConnector",
    "v1/umbp": "vllm.distributed.kv_transfer.kv_connector.v1.umbp.connector.UMBPStoreConnector",
}


def test_every_connector_of_vllm_and_umbp_is_checked():
    assert {*NO_CONNECTOR, LMCACHE, *TYPES} == set(KINDS)


@pytest.mark.parametrize("name", TYPES)
def test_vllm_finds_the_connector_that_is_meant(name, tmp_path):
    from vllm.config import KVTransferConfig
    from vllm.distributed.kv_transfer.kv_connector.factory import KVConnectorFactory

    if name == "v1/umbp" and vllm_is_before(0, 33):
        pytest.skip("vLLM has a umbp of its own since 0.33")
    config = KVTransferConfig(**Engine.named(name).transfer_config(Pool(1 << 30, tmp_path, 0)))
    found = KVConnectorFactory.get_connector_class(config)
    assert f"{found.__module__}.{found.__name__}".endswith(TYPES[name])


def test_a_server_on_a_gpu_compiles_and_has_the_planned_memory(tmp_path):
    from vllm.engine.arg_utils import EngineArgs
    from vllm.utils.argparse_utils import FlexibleArgumentParser

    arguments = make_parser().parse_args(["--connectors=Offloading", "--tensor-parallel=2"])
    ((start,),) = plan(arguments)
    parser = EngineArgs.add_cli_args(FlexibleArgumentParser())
    parsed, of_http = parser.parse_known_args(flags(start, Pool(1, tmp_path, 0), arguments))
    assert len(of_http) == 3
    default_mode = parser.parse_args([]).compilation_config.mode
    assert (parsed.enforce_eager, parsed.compilation_config.mode) == (False, default_mode)
    assert parsed.kv_cache_memory_bytes == start.memory.kv_tokens * (64 << 10)
    assert parsed.kv_transfer_config.kv_connector_extra_config["offload_prompt_only"] is False


def test_a_server_on_a_cpu_has_the_planned_bytes_for_a_token(tmp_path):
    arguments = make_parser().parse_args(["--connectors=none", "--device=cpu", "--small"])
    ((start,),) = plan(arguments)
    assert start.model.token_bytes == 2 * 2 * 2 * 64 * 4
    assert "--dtype=float32" in flags(start, Pool(1, tmp_path, 0), arguments)
