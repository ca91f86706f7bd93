# SPDX-License-Identifier: Apache-2.0
"""The benchmark of large pools runs, and its pool is full and old."""

import json

import pytest

from benchmarks.cache import growth

pytestmark = pytest.mark.xslow


def test_the_default_policy_keeps_a_pool_of_mixed_sizes_full(tmp_path, capsys):
    growth.main(["--objects", "30000", "--json", str(tmp_path / "growth.json")])
    (result,) = json.loads((tmp_path / "growth.json").read_text())["results"]
    assert result["turnovers"] >= 3
    assert 0.95 <= result["used_share"] <= 1
    assert "| umbp | 30,000 |" in capsys.readouterr().out
