# SPDX-License-Identifier: Apache-2.0
"""Log, metrics and manual call each way of loading by the value of its ``LoadMode``."""

import re
from pathlib import Path
from types import SimpleNamespace

import pytest
from vllm.config import DeviceConfig, ParallelConfig

from lab.cache_groups import Layer, cache_config
from umbp.connector.overlap.engine import describe_loads, why_no_overlap
from umbp.connector.reporting.metric_table import METRICS
from umbp.connector.start.config import ConnectorOptions
from umbp.fsm import LoadMode

from .namespace_bench import RUNNER

ROOT = Path(__file__).parents[3]
OTHER_NAMES = re.compile(
    r"\bloads?\b[^.\"]{0,25}(layer by layer|inside \w+ step|within steps|before the forward pass)"
    r"|\bpromised load|\*promised\*",
    re.I,
)


def read(name):
    return (ROOT / name).read_text(encoding="utf-8")


def logged(options, *, is_state=False):
    config = SimpleNamespace(
        parallel_config=ParallelConfig(distributed_executor_backend="mp"),
        device_config=DeviceConfig("cpu"),
        kv_transfer_config=None,
        scheduler_config=SimpleNamespace(async_scheduling=False),
        **RUNNER,
    )
    caches = cache_config(8, [Layer(16, is_state=is_state).group("layer")])
    engine = (ConnectorOptions(**options), config, caches)
    return describe_loads(*engine, why_no_overlap(*engine, 1))


def test_the_start_line_the_metrics_and_the_manual_have_the_same_names():
    lines = [
        logged({"load_overlap": True}),
        logged({"load_overlap": True}, is_state=True),
        logged({"load_overlap": False}),
        logged({"load_async": False}),
    ]
    names = [re.fullmatch(r"load mode (\w+) \(.+\)", line)[1] for line in lines]
    assert sorted(names) == sorted(mode.value for mode in LoadMode)
    assert re.findall(r"^\| `(\w+)` \|", read("docs/pools.md"), re.M) == names
    assert lines[0] in read("docs/quickstart.md")
    (overlapped,) = [one for one in METRICS if one.name == "vllm:umbp_loads_overlapped_total"]
    assert [kind for (kind,) in overlapped.samples.values()] == names[:2]


@pytest.mark.parametrize("pattern", ["README.md", "docs/*.md", "dashboards/*", "umbp/**/*.py"])
def test_users_read_no_other_name(pattern):
    found = []
    for path in ROOT.glob(pattern):
        text = read(path)
        if path.suffix == ".py":
            code = re.sub(r'""".*?"""', "", text, flags=re.S)
            text = "".join(re.findall(r'"([^"\n]*)"', code))
        found += [f"{path.name}: {one[0]}" for one in OTHER_NAMES.finditer(" ".join(text.split()))]
    assert found == []
