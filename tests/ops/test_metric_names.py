# SPDX-License-Identifier: Apache-2.0
"""Every metric that a page, a dashboard or an alert names exists."""

import re
from pathlib import Path
from typing import Final

import pytest

from umbp.connector.reporting.info import INFO, POOL_INFO
from umbp.connector.reporting.metric_table import METRICS

pytestmark = pytest.mark.slow

ROOT: Final = Path(__file__).parents[2]
FILES: Final = (
    ROOT / "README.md",
    ROOT / "CHANGELOG.md",
    *(path for name in ("docs", "deploy", "dashboards") for path in (ROOT / name).iterdir()),
)

VLLM_OWN: Final = {
    "external_prefix_cache_hits_total",
    "external_prefix_cache_queries_total",
    "prefix_cache_hits_total",
    "prefix_cache_queries_total",
    "prompt_tokens_by_source_total",
    "prompt_tokens_cached_by_source_total",
    "request_prefill_time_seconds_bucket",
    "request_queue_time_seconds_bucket",
    "time_to_first_token_seconds_bucket",
}

REMOVED: Final = {"umbp_requests"}
"""Only the upgrade steps may name these."""


def test_every_metric_that_is_named_exists() -> None:
    named = {
        name
        for path in FILES
        for name in re.findall(r"vllm(?::|\[:_\]|_(?=umbp_))(\w*[a-z])\b", path.read_text())
        if not (name in REMOVED and path.name == "CHANGELOG.md")
    }
    ours = {name for metric in METRICS for name in (metric.name, *metric.series)} | {
        INFO,
        POOL_INFO,
    }
    assert named - {name.removeprefix("vllm:") for name in ours} == VLLM_OWN
