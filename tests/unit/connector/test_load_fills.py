# SPDX-License-Identifier: Apache-2.0
"""A load fills every block that vLLM's own manager allocates for it and may read or cache."""

import pytest
from vllm.sampling_params import SamplingParams
from vllm.v1.request import Request

from lab.cache_groups import Layer
from lab.releases import vllm_is_before
from umbp.connector import vllm_compat
from umbp.connector.kv.groups import GroupRules

from .group_bench import HASHES, find, full, make_manager

STORED = {0: set(HASHES), 1: set(HASHES)}


def allocate(manager, loaded, *, in_step=False):
    request = Request("a", [1] * 190, SamplingParams(), None)
    request.block_hashes = HASHES[:11]
    assert manager.allocate_slots(
        request, int(in_step), num_external_computed_tokens=loaded, delay_cache_blocks=not in_step
    )
    return request, manager.get_block_ids("a")


def with_window(*others, **window):
    manager = make_manager(*others, Layer(16, sliding_window=32, **window), block=16, unit=16)
    return manager, GroupRules(manager)


@pytest.mark.parametrize("others", [(), (full(),)])
@pytest.mark.parametrize(("margin", "count"), [(0, 2), (1, 2), (2, 3), (18, 4)])
def test_a_load_has_the_margin_below_a_window(others, margin, count):
    manager, rules = with_window(*others, margin_tokens=margin)
    hit = find(rules, HASHES[:11], STORED, limit=160)
    _, table = allocate(manager, 160)
    loaded = rules.load_parts(hit, "a", table, 0)[-1]
    assert list(loaded.block_ids) == [one for one in table[-1] if one]
    assert list(loaded.block_hashes) == HASHES[10 - count : 10]


def test_a_hit_ends_earlier_if_its_margin_is_gone():
    _, rules = with_window(full(), margin_tokens=2)
    stored = STORED | {1: set(HASHES) - {HASHES[7]}}
    assert find(rules, HASHES[:11], stored, limit=160).end_tokens == 112


def test_a_margin_that_umbp_does_not_know_is_a_miss_with_one_warning(monkeypatch, caplog):
    monkeypatch.setattr(vllm_compat, "search_margins", lambda _: None)
    manager, rules = with_window(full(), margin_tokens=2)
    assert find(rules, HASHES[:11], STORED, limit=160).end_tokens == 0
    narrow = find(with_window(full())[1], HASHES[:11], STORED, limit=160)
    assert rules.load_parts(narrow, "a", allocate(manager, 160)[1], 0) is None
    assert sum(one.name == "umbp.connector.kv.groups" for one in caplog.records) == 1


@pytest.mark.skipif(vllm_is_before(0, 35), reason="vLLM 0.35 has added this kind of group")
@pytest.mark.parametrize("in_step", [False, True])
def test_a_drafters_blocks_that_no_step_reads_stay_out_of_the_cache(in_step):
    manager, rules = with_window(full(), is_draft=True)
    hit = find(rules, HASHES[:11], STORED, limit=160, tokens=190)
    request, table = allocate(manager, 160, in_step=in_step)
    filled = rules.load_parts(hit, "a", table, 0)[1].block_ids
    manager.cache_blocks(request, 160)
    allocated = [one for one in table[1][:10] if one]
    assert len(allocated) > len(filled)
    assert [one for one in allocated if manager.block_pool.blocks[one].block_hash] == list(filled)
