# SPDX-License-Identifier: Apache-2.0
"""Engines that were started in different ways have one manifest, if vLLM reads the same in both."""

import os

import pytest
import vllm.envs
from vllm import AsyncEngineArgs
from vllm.usage.usage_lib import UsageContext
from vllm.utils.argparse_utils import FlexibleArgumentParser

from umbp.connector.identity.fields import differences
from umbp.connector.identity.launchers import common
from umbp.connector.vllm_compat import variables

from .test_identity import configure, manifest_of, model  # noqa: F401 - a fixture


def kept(media=None, **given):
    return set(common({"environment": given, "media": media})["environment"])


@pytest.mark.parametrize("flags", ["", "--data-parallel-size 2"])
def test_a_server_equals_a_program(model, monkeypatch, flags):  # noqa: F811
    program = manifest_of(configure(model, tensor_parallel_size=2))
    monkeypatch.setenv("VLLM_USE_RUST_FRONTEND", "0")
    monkeypatch.setenv("VLLM_MAX_STOP_STRINGS", "8")
    monkeypatch.setenv("VLLM_BATCH_INVARIANT", "0")
    line = f"--model {model} --skip-tokenizer-init --dtype bfloat16 -tp 2 {flags}"
    given = AsyncEngineArgs.add_cli_args(FlexibleArgumentParser()).parse_args(line.split())
    arguments = AsyncEngineArgs.from_cli_args(given)
    arguments._api_process_count = 2
    server = manifest_of(arguments.create_engine_config(UsageContext.OPENAI_API_SERVER))
    assert differences(program, server) == {}


def test_a_schedule_of_microbatches_counts_if_it_is_used():
    parallel = {"tensor_parallel_size": 2, "enable_dbo": True, "dbo_schedule": "another"}
    described = {"settings": {"parallel_config": parallel}}
    assert common(described) == described


@pytest.mark.parametrize(
    ("name", "default", "other"),
    [
        ("VLLM_BATCH_INVARIANT", "0", "1"),
        ("VLLM_FLOAT32_MATMUL_PRECISION", "highest", "high"),
        ("VLLM_MLA_DISABLE", "00", "no number"),
        ("VLLM_ROCM_USE_SKINNY_GEMM", "true", "false"),
    ],
)
def test_only_a_default_equals_a_variable_that_is_not_set(name, default, other):
    before = dict(os.environ)
    assert (kept(**{name: default}), kept(**{name: other})) == (set(), {name})
    assert os.environ == before


def test_a_default_may_depend_on_another_variable(monkeypatch):
    monkeypatch.delenv("VLLM_DISABLE_COMPILE_CACHE", raising=False)
    mega = "VLLM_USE_MEGA_AOT_ARTIFACT"
    assert kept(VLLM_USE_AOT_COMPILE="0", **{mega: "0"}) == {"VLLM_USE_AOT_COMPILE"}
    assert kept(VLLM_USE_AOT_COMPILE="0", **{mega: "1"}) == {"VLLM_USE_AOT_COMPILE", mega}
    monkeypatch.setenv("VLLM_DISABLE_COMPILE_CACHE", "1")
    assert (kept(VLLM_USE_AOT_COMPILE="0"), len(kept(VLLM_USE_AOT_COMPILE="1"))) == (set(), 1)


@pytest.mark.parametrize(("name", "default"), [("USE_DEEP_GEMM", "1"), ("ROCM_USE_AITER", "0")])
def test_a_default_counts_if_vllm_asks_whether_it_is_set(name, default):
    name = f"VLLM_{name}"
    assert variables.readings({name: default})[name] == variables.readings({})[name]
    assert kept(**{name: default}) == {name}


def test_a_default_counts_if_a_plugin_reads_it_or_the_source_is_missing(monkeypatch):
    with monkeypatch.context() as patch:
        patch.setitem(vllm.envs.environment_variables, "VLLM_BATCH_INVARIANT", lambda: False)
        assert kept(VLLM_BATCH_INVARIANT="0")
    monkeypatch.setattr(variables, "_quoted_names", lambda: None)
    assert kept(VLLM_BATCH_INVARIANT="0")


def test_the_frontend_counts_only_where_it_decodes_images():
    given = {"VLLM_USE_RUST_FRONTEND": "1", "VLLM_MAX_STOP_STRINGS": "8"}
    assert (kept(**given), kept({"pillow": "1"}, **given)) == (set(), {"VLLM_USE_RUST_FRONTEND"})
    assert kept({"pillow": "1"}, VLLM_USE_RUST_FRONTEND="0") == set()
