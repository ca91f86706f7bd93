# SPDX-License-Identifier: Apache-2.0
"""The benchmark of a trainer's calls forgives two reads of the weights, and no third."""

import pytest

from benchmarks.trainer.engine import Sample
from benchmarks.trainer.main import is_within_limit, ratio

pytestmark = pytest.mark.xslow


@pytest.mark.parametrize(("read_count", "expected"), [(0, 5), (1, 4), (2, 3), (4, 3)])
def test_the_ratio_leaves_out_two_reads(read_count, expected):
    samples = {"alone": [Sample(1, 2.0, [])], "umbp": [Sample(1, 10.0, [2.0] * read_count)]}
    assert ratio(samples) == expected


@pytest.mark.parametrize(
    ("seconds", "reads_s", "expected"),
    [(3.0, [], True), (3.1, [], False), (5.0, [1.0], True), (6.0, [1.0] * 3, False)],
)
def test_the_limit(seconds, reads_s, expected):
    samples = {"alone": [Sample(1, 2.0, [])], "umbp": [Sample(1, seconds, reads_s)]}
    assert is_within_limit(samples) == expected
