# SPDX-License-Identifier: Apache-2.0
"""A new field of vLLM's scheduler or cache cannot escape the judge of set-ups."""

import dataclasses

import pytest
from vllm.config import CacheConfig, SchedulerConfig

from benchmarks.hits.judge.flags import DRAWN, EXCUSED, SIZED
from lab.releases import vllm_is_before

pytestmark = pytest.mark.skipif(vllm_is_before(0, 36), reason="the judge needs vLLM 0.36")

FIELDS = {one.name for kind in (SchedulerConfig, CacheConfig) for one in dataclasses.fields(kind)}


def test_each_field_is_drawn_or_has_an_excuse():
    unseen = {one for one in FIELDS - {*DRAWN, *SIZED, *EXCUSED} if not one.startswith("_")}
    assert not unseen, "draw these in benchmarks/hits/judge/flags.py, or say there why not"


def test_each_name_is_a_field_and_stands_once():
    names = [*DRAWN, *SIZED, *EXCUSED]
    assert sorted(names) == sorted(FIELDS.intersection(names))
