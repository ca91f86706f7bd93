# SPDX-License-Identifier: Apache-2.0
"""``umbp size`` agrees with the connector on vLLM's scheduler, for each kind of layer."""

import json
import subprocess
import sys
from pathlib import Path

import pytest
from fake_host import FakeHost

from lab.releases import vllm_is_before
from umbp.connector.kv.pool_sizes import PoolSizes
from umbp.doctor.model_sizes import model_sizes
from umbp.doctor.plan import read_plan

pytestmark = [
    pytest.mark.xslow,
    pytest.mark.shared,
    pytest.mark.skipif(vllm_is_before(0, 36), reason="benchmarks/hits plans as vLLM 0.36 does"),
]

FAMILIES = ("llama", "gemma3", "qwen3.5", "phi3")


@pytest.fixture(scope="module")
def folder(tmp_path_factory):
    folder = tmp_path_factory.mktemp("families")
    command = [sys.executable, "-m", "tests.support.size_forecasts", folder, *FAMILIES]
    subprocess.run(command, check=True, cwd=Path(__file__).parents[2])
    return folder


def results_of(folder, family):
    return json.loads((folder / family / "results.json").read_text())


@pytest.mark.parametrize("traffic", ["chats", "documents"])
@pytest.mark.parametrize("family", FAMILIES)
def test_the_computed_share_is_within_a_few_points(folder, family, traffic):
    shares = results_of(folder, family)["computed"]
    tight, large = shares[f"{traffic} 3"], shares[f"{traffic} 16"]
    assert large["predicted"] == pytest.approx(large["engine"], abs=0.005)
    assert tight["predicted"] == pytest.approx(tight["engine"], abs=0.04)
    assert tight["engine"] > large["engine"] + 0.01


@pytest.mark.parametrize("family", ["gemma3", "phi3"])
def test_config_json_alone_gives_the_same_sizes_of_windows(folder, family):
    planned = PoolSizes(**results_of(folder, family)["sizes"])
    read, _ = model_sizes(
        FakeHost(versions={}), read_plan({}, model=str(folder / family / "model"))
    )
    names = ("token_bytes", "state_bytes", "window_tokens", "interval_tokens", "slack_tokens")
    assert [getattr(read, name) for name in names] == [getattr(planned, name) for name in names]
