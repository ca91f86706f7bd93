# SPDX-License-Identifier: Apache-2.0
"""The benchmark of the shared server runs on a full pool, and counts each of its processes."""

import pytest

from benchmarks.cache.shared_server import Load, measure

pytestmark = pytest.mark.xslow


@pytest.mark.parametrize(("engines", "ranks", "process_count"), [(2, 1, 1), (1, 2, 3)])
def test_it_counts_each_process_while_stores_evict(engines, ranks, process_count):
    result = measure(Load(engines, ranks, has_disk=True, blocks=1000, turns=3))
    assert len(result["turn_s"]) == process_count
    assert max(result["turn_s"]) > 0
    assert result["evicted_count"] >= engines * ranks * 1000
