# SPDX-License-Identifier: Apache-2.0
"""The default eviction policy: its order, and what holds for any sequence of calls."""

import itertools
from unittest import mock

import pytest
from hypothesis import given
from hypothesis import strategies as st

from umbp.backends.base import Prefix, PrefixUse
from umbp.backends.cache.columns import FEW
from umbp.backends.cache.policies import priority
from umbp.backends.cache.policies.base import ABSENT, Access
from umbp.backends.cache.policies.priority import PriorityPolicy

WAITING, RUNNING, IDLE, SPARE = PrefixUse


def store(policy, slots, parent=ABSENT):
    policy.on_store([Access(None, slots, parent)])


def refresh(policy, slots, use, name="", rank=0.0):
    policy.on_refresh(slots, Prefix((), use, name, rank))


def filled(count, **options):
    policy = PriorityPolicy(count, **options)
    store(policy, range(count))
    return policy


def test_evict_first_copies_go_then_low_priorities_then_the_newest_waiting_request():
    policy = filled(10)
    refresh(policy, [0, 1], WAITING, "old")
    refresh(policy, [2, 3], WAITING, "new")
    refresh(policy, [4, 5], IDLE, rank=9)
    refresh(policy, [6, ABSENT, 7], IDLE, rank=3)
    refresh(policy, [8, 9], SPARE)
    policy.on_load([Access(None, [0, 8, 9])])
    assert list(policy.victims()) == list(range(9, -1, -1))


def test_with_keeps_new_the_last_prompt_goes_last():
    policy = filled(2, keeps_new=True)
    refresh(policy, [0], IDLE, rank=9)
    refresh(policy, [1], IDLE, rank=3)
    assert list(policy.victims()) == [0, 1]


def with_unwritten():
    policy = filled(8)
    policy.note_unwritten([0, 1, ABSENT, 2])
    refresh(policy, [7], WAITING, "held")
    refresh(policy, [6], IDLE, rank=9)
    refresh(policy, [5], IDLE, rank=5)
    refresh(policy, [3, 4], IDLE, rank=4)
    refresh(policy, [1, 2], IDLE, rank=3)
    refresh(policy, [0], SPARE)
    return policy


def test_unwritten_objects_outlast_idle_prompts_until_the_disk_has_them():
    policy = with_unwritten()
    assert list(policy.victims()) == [4, 3, 5, 0, 2, 1, 6, 7]
    policy.forget_unwritten([0])
    assert list(policy.victims()) == [0, 4, 3, 5, 2, 1, 6, 7]
    policy.forget_unwritten()
    assert list(policy.victims()) == [0, 2, 1, 4, 3, 5, 6, 7]


def test_the_next_object_in_a_slot_is_not_unwritten():
    policy = with_unwritten()
    policy.remove([0], [b""], is_eviction=True)
    store(policy, [0])
    refresh(policy, [0], SPARE)
    assert next(policy.victims()) == 0


def test_a_search_for_victims_passes_only_so_many_unwritten_objects():
    with mock.patch.object(priority, "UNWRITTEN_MAX", 2):
        assert list(with_unwritten().victims()) == [0, 2, 1, 4, 3, 5, 6, 7]


def test_a_shared_beginning_is_held_until_its_last_request_starts():
    policy = filled(4)
    refresh(policy, [0, 1], WAITING, "a")
    refresh(policy, [0, 2], WAITING, "b")
    refresh(policy, [], RUNNING, "a")
    refresh(policy, [3], IDLE, rank=1)
    assert list(policy.victims()) == [1, 3, 2, 0]


def test_a_shared_block_keeps_its_highest_priority():
    policy = filled(3)
    refresh(policy, [0, 1], IDLE, rank=9)
    refresh(policy, [0, 2], IDLE, rank=3)
    assert list(policy.victims()) == [2, 1, 0]


@pytest.mark.parametrize("count", [2, FEW], ids=["a list", "an array"])
def test_a_slot_may_come_twice_in_a_store(count):
    policy = PriorityPolicy(count)
    store(policy, [*range(count), 0])
    assert sorted(itertools.islice(policy.victims(), 9 * count)) == list(range(count))


def test_long_stores_of_a_running_prompt_go_from_their_end():
    policy = PriorityPolicy(2400)
    store(policy, range(1200))
    store(policy, range(1200, 2400), parent=1199)
    assert list(policy.victims()) == list(range(2399, -1, -1))


@given(st.lists(st.tuples(st.integers(1, 31), st.integers(0, 9), st.integers(0, 3)), min_size=20))
def test_a_block_outlives_the_blocks_after_it(requests):
    """The prompts are the paths of a binary tree, in which ``slot // 2`` comes before ``slot``."""
    policy, present = PriorityPolicy(32), set()
    for leaf, rank, evictions in requests:
        path = [leaf >> up for up in reversed(range(leaf.bit_length()))]
        store(policy, path)
        refresh(policy, path, IDLE, rank=rank)
        victims = list(itertools.islice(policy.victims(), evictions))
        policy.remove(victims, (), is_eviction=True)
        present = present.union(path).difference(victims)
        assert all(slot // 2 in present for slot in present - {1})


_slot = st.integers(ABSENT, 7)
_kinds = st.sampled_from(["store", "store", "load", "remove", *PrefixUse])


@pytest.mark.slow
@given(st.lists(st.tuples(_kinds, st.lists(_slot, max_size=6), _slot), min_size=30))
def test_every_slot_is_a_victim_exactly_once(calls):
    with mock.patch.object(priority, "SENTINELS", 4):
        policy, present = PriorityPolicy(8), set()
    for kind, slots, number in calls:
        found = [slot if slot in present else ABSENT for slot in slots]
        if kind == "store":
            store(policy, slots, number)
            present |= set(slots) - {ABSENT}
        elif kind == "load":
            policy.on_load([Access(None, found)])
        elif kind == "remove":
            policy.remove(list(present & set(slots)), (), is_eviction=False)
            present -= set(slots)
        else:
            refresh(policy, found, kind, str(number % 3), number)
        assert sorted(itertools.islice(policy.victims(), 99)) == sorted(present)


def test_a_prompt_is_not_evicted_before_older_ones_whose_levels_were_merged():
    with mock.patch.object(priority, "SENTINELS", 4):
        policy = filled(12)
    for slot in range(11):
        refresh(policy, [slot], IDLE, rank=1 + slot)
    refresh(policy, [11], IDLE, rank=5.5)
    victims = list(policy.victims())
    assert victims.index(4) < victims.index(11) < victims.index(10)


def renew(policy, slots, name):
    policy.on_refresh(slots, Prefix((), WAITING, name, is_renewal=True))


def test_a_renewal_keeps_the_position_of_a_hold_and_follows_its_objects():
    policy = filled(6)
    refresh(policy, [0, 1], WAITING, "old")
    refresh(policy, [2, 3], WAITING, "new")
    renew(policy, [0, 1], "old")
    renew(policy, [2, 4], "new")
    refresh(policy, [5], IDLE, rank=1)
    assert list(policy.victims()) == [3, 5, 4, 2, 1, 0]
    renew(policy, [0], "old")
    assert list(policy.victims()) == [3, 5, 1, 4, 2, 0]


def test_a_hold_with_a_priority_goes_ahead_of_the_others_whether_it_is_new_or_not():
    policy = filled(4)
    refresh(policy, [0, 1], WAITING, "old")
    refresh(policy, [0, 2], WAITING, "newer")
    refresh(policy, [3], WAITING, "urgent", rank=1)
    assert list(policy.victims()) == [2, 1, 0, 3]
    refresh(policy, [0, 2], WAITING, "newer", rank=1)
    assert list(policy.victims()) == [1, 3, 2, 0]


def test_a_round_of_renewals_brings_lost_holds_back_in_the_order_of_the_queue():
    policy = filled(4)
    refresh(policy, [3], WAITING, "newest")
    for slot in (2, 1, 0):
        renew(policy, [slot], f"place {slot}")
    assert list(policy.victims()) == [3, 2, 1, 0]


def test_a_document_behind_a_system_prompt_is_held_until_its_last_request_starts():
    policy = filled(6)
    for name, slots in enumerate(([0], [0, 1, 2], [0, 3], [0, 1, 4])):
        refresh(policy, slots, WAITING, str(name))
    refresh(policy, [], RUNNING, "1")
    refresh(policy, [5], IDLE, rank=1)
    assert list(policy.victims()) == [2, 5, 4, 1, 3, 0]


def test_beyond_the_limit_the_hold_ends_that_nobody_renews():
    policy = filled(3, holds_max=2)
    refresh(policy, [0], WAITING, "renewed")
    refresh(policy, [1], WAITING, "lost")
    renew(policy, [0], "renewed")
    refresh(policy, [2], WAITING, "new")
    assert list(policy.victims()) == [1, 2, 0]
