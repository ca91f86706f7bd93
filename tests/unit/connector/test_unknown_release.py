# SPDX-License-Identifier: Apache-2.0
"""A vLLM that umbp does not know. Patches last until a process ends, so each test starts one."""

import os
import subprocess
import sys
from pathlib import Path

import pytest

from umbp.connector.vllm_compat import ALLOW_ANY, NEWEST

pytestmark = pytest.mark.shared

NEXT = f"{NEWEST[0]}.{NEWEST[1] + 1}.0"
CHANGED_VLLM = """
import sys
from types import SimpleNamespace

import pytest
import vllm
from live_patches import live_patches
from vllm.config import KVTransferConfig, VllmConfig
from vllm.engine import arg_utils
from vllm.renderers import online_renderer
from vllm.v1.engine.core import EngineCore
from vllm.v1.worker import worker_base

from umbp.connector import plugin
from umbp.errors import ConfigError

vllm.__version__ = sys.argv[1]
VllmConfig._resolve_mm_embedding_inputs = lambda self, more=None: more
EngineCore._initialize_kv_caches = lambda self, *, more: more
online_renderer._has_prompt_token_id_reuse_connector = lambda renderer, more: more


def configure(**transfer):
    return VllmConfig(kv_transfer_config=KVTransferConfig(kv_role="kv_both", **transfer))


def check_engine_without_umbp():
    for config in (VllmConfig(), configure(kv_connector="ExampleConnector")):
        renderer = SimpleNamespace(config=config)
        assert config._resolve_mm_embedding_inputs(7) == 7
        assert EngineCore._initialize_kv_caches(None, more=7) == 7
        assert online_renderer._has_prompt_token_id_reuse_connector(renderer, 7) == 7
"""
REFUSED = """
plugin.register()
check_engine_without_umbp()
ours = {"kv_connector": "UMBPConnector"}
several = {"connectors": [ours | {"kv_role": "kv_both"}]}
for transfer in (
    ours,
    ours | {"kv_connector_module_path": "umbp.connector"},
    ours | {"kv_connector_module_path": "umbp.connector.connector"},
    {"kv_connector": "MultiConnector", "kv_connector_extra_config": several},
):
    with pytest.raises(ConfigError, match=rf"^vLLM {sys.argv[1]} is not supported .* to try$"):
        configure(**transfer)
assert live_patches() == (set(), set()), live_patches()
"""
TRIED = """
del worker_base.WorkerBase
plugin.register()
check_engine_without_umbp()
assert "VllmConfig._resolve_mm_embedding_inputs" in live_patches()[0]
config = configure(kv_connector="UMBPConnector")
with pytest.raises(ConfigError, match=r"^vLLM \\S+ lacks vllm.v1.worker.worker_base.WorkerBase"):
    sys.modules["umbp.connector"].UMBPConnector.check_engine(config)
"""


def run(program, version, is_allowed=False):
    support = Path(__file__).parents[2] / "support"
    path = os.pathsep.join([str(support), *filter(None, [os.environ.get("PYTHONPATH")])])
    variables = os.environ | {ALLOW_ANY: str(int(is_allowed)), "PYTHONPATH": path}
    command = [sys.executable, "-c", CHANGED_VLLM + program, version]
    ended = subprocess.run(
        command, env=variables, capture_output=True, text=True, check=False, timeout=300
    )
    assert ended.returncode == 0, ended.stderr
    return ended.stdout + ended.stderr


@pytest.mark.slow
def test_umbp_patches_nothing_and_refuses_only_its_own_engines():
    assert "umbp cannot" not in run(REFUSED, NEXT)


@pytest.mark.xslow
@pytest.mark.parametrize(("version", "is_allowed"), [(NEXT, True), ("0.1.dev12", False)])
def test_an_engine_without_umbp_survives_the_patches_of_a_trial(version, is_allowed):
    assert "umbp cannot patch vLLM" in run(TRIED, version, is_allowed)
