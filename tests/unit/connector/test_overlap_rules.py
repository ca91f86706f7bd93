# SPDX-License-Identifier: Apache-2.0
"""Which models and engines overlap their loads."""

from types import SimpleNamespace

import pytest
from vllm.config import DeviceConfig, ParallelConfig

from lab.cache_groups import Layer, cache_config
from umbp.connector.overlap.engine import describe_loads, why_no_overlap
from umbp.connector.overlap.readers import source_of, why_unsafe
from umbp.connector.start.config import ConnectorOptions


@pytest.fixture
def judge(tmp_path, monkeypatch):
    def write_and_judge(model, kernels=""):
        (tmp_path / "a_plugin").mkdir()
        for name, text in {"__init__": "", "model": model, "kernels": kernels}.items():
            (tmp_path / "a_plugin" / f"{name}.py").write_text(text)
        (tmp_path / "its_kernels.py").write_text(kernels)
        monkeypatch.syspath_prepend(tmp_path)
        return why_unsafe(["a_plugin.model", "torch.nn.modules.module", "builtins"])

    return write_and_judge


@pytest.mark.parametrize("name", ["llama", "deepseek_v2", "qwen3_next"])
def test_a_plain_model_overlaps_wherever_its_file_is(judge, name):
    module = f"vllm.model_executor.models.{name}"
    assert why_unsafe([module]) is judge(source_of(module).read_text()) is None


@pytest.mark.parametrize(
    ("model", "kernels", "place"),
    [
        ("decode(q, self.attn.kv_cache)", "", "a_plugin.model"),
        ("from .kernels import run", "getattr(layer, 'kv_cache')", "a_plugin.kernels"),
        ("def late():\n from . import kernels", "x.get_attention_context(y)", "a_plugin.kernels"),
        ("import its_kernels", "from vllm.x import get_attention_context as get", "its_kernels"),
        ("def do_kv_cache_update(self, cache): ...", "", "a_plugin.model"),
    ],
)
def test_code_that_takes_a_layers_kv_is_found(judge, model, kernels, place):
    assert judge(model, kernels) == f"the model's own code uses KV ({place}, line 1)"


def test_code_that_cannot_be_read_is_not_trusted(judge):
    assert "cannot read" in why_unsafe(["no_such_module"])
    assert "cannot read" in judge("from . import kernels", "def (")


@pytest.mark.parametrize(
    ("name", "is_safe"),
    [
        ("qwen3_5.nvidia.model", True),
        ("qwen3_5.amd.model", True),
        ("flint.model", False),
        ("muse_spark.nvidia.model", False),
    ],
)
def test_models_with_plain_attention_in_packages_of_their_own(name, is_safe):
    if source_of(module := f"vllm.models.{name}") is None:
        pytest.skip("this release of vLLM does not have the model")
    assert (why_unsafe([module]) is None) is is_safe


@pytest.mark.parametrize(
    ("parallel", "hosts", "line"),
    [
        ({"pipeline_parallel_size": 2}, 1, "between_steps (the engine has pipeline stages)"),
        ({"tensor_parallel_size": 2}, 2, "between_steps (the engine is on several hosts)"),
        ({"data_parallel_size": 2}, 1, "head_start (data-parallel engines wait for each other)"),
        ({}, 1, "head_start (the model has recurrent state)"),
    ],
)
def test_engines_say_how_they_load(parallel, hosts, line):
    config = SimpleNamespace(
        parallel_config=ParallelConfig(**parallel, distributed_executor_backend="mp"),
        device_config=DeviceConfig("cpu"),
    )
    engine = (
        ConnectorOptions(load_overlap=True),
        config,
        cache_config(8, [Layer(16, is_state=True).group("state")]),
    )
    assert describe_loads(*engine, why_no_overlap(*engine, hosts)).endswith(line)
