# SPDX-License-Identifier: Apache-2.0
"""ObjectIndex: what is found, what is evicted, and that room is neither lost nor used twice."""

import itertools

import pytest

from umbp.backends.pool import object_index
from umbp.backends.pool.arena import Arena
from umbp.backends.pool.history import EvictionHistory
from umbp.backends.pool.object_index import ObjectIndex

SIZE = 64
NUMBERS = itertools.count()


@pytest.fixture
def index():
    return ObjectIndex(Arena(4 * SIZE))


def store(index, *keys, size=SIZE):
    room = index.reserve(keys, size)
    index.publish(room)
    return room


def load(index, *keys, size=SIZE):
    pins = index.pin(keys, [size] * len(keys))
    index.unpin(pins)
    return pins


def found(index, *keys):
    return [key for key, here in zip(keys, index.contains(keys), strict=True) if here]


def test_a_reserved_object_is_found_only_once_published(index):
    room = index.reserve([b"a", b"b"], SIZE)
    assert found(index, b"a", b"b") == []
    index.publish(room)
    assert found(index, b"b", b"a", b"c") == [b"b", b"a"]


def test_no_call_of_a_step_waits_for_a_transfer(index):
    store(index, b"a")
    index._evicted_keys.append(b"b")
    # As a store holds it that evicts. A lock that is asked for again would wait for ever.
    index._lock = None
    assert found(index, b"a", b"b") == [b"a"]
    assert index.stats().object_count == 1
    assert index.take_evictions() == [b"b"]
    assert index.take_evictions() == []


def test_existing_keys_get_no_room(index):
    store(index, b"b")
    room = index.reserve([b"a", b"b", b"c"], SIZE)
    assert room.keys == (b"a", b"c")
    assert room.positions.tolist() == [0, 2]
    assert room.rejected_keys == ()


def test_neighbours_in_a_store_are_neighbours_in_the_pool_also_after_evictions(index):
    store(index, b"a", b"b", b"c", b"d")
    assert store(index, b"e", b"f", b"g").offsets.tolist() == [64, 128, 192]
    assert index.take_evictions() == [b"d", b"c", b"b"]


def test_the_end_of_a_store_or_load_is_evicted_before_its_beginning(index):
    store(index, b"a", b"b", b"c", b"d")
    load(index, b"c", b"d")
    store(index, b"e", b"f", b"g")
    assert index.take_evictions() == [b"b", b"a", b"d"]


def test_a_store_does_not_evict_what_it_finds_there(index):
    store(index, b"a", b"b", b"c", b"d")
    room = store(index, b"d", b"e", b"f", b"g", b"h")
    assert (room.keys, room.rejected_keys) == ((b"e", b"f", b"g"), (b"h",))
    assert index.take_evictions() == [b"c", b"b", b"a"]


def test_a_store_of_smaller_objects_evicts_no_more_than_it_needs():
    index = ObjectIndex(Arena(8 * SIZE))
    store(index, b"a", b"b", size=4 * SIZE)
    room = store(index, b"c", b"d")
    assert (room.keys, index.take_evictions()) == ((b"c", b"d"), [b"b"])
    store(index, *(b"%d" % number for number in range(3)))
    assert index.take_evictions() == [b"a"]


def test_a_store_of_larger_objects_evicts_until_neighbours_make_room():
    index = ObjectIndex(Arena(8 * SIZE))
    store(index, *(b"%d" % number for number in range(8)))
    pins = index.pin([b"5"], [SIZE])
    room = store(index, b"a", b"b", size=3 * SIZE)
    assert (room.keys, room.offsets.tolist()) == ((b"a",), [SIZE])
    index.unpin(pins)


def test_a_store_takes_the_room_of_objects_of_its_own_size_and_of_others():
    index = ObjectIndex(Arena(8 * SIZE))
    store(index, b"a", size=SIZE)
    store(index, b"b", size=4 * SIZE)
    store(index, b"c", b"d", b"e")
    room = store(index, *(b"%d" % number for number in range(7)))
    assert index.take_evictions() == [b"a", b"b", b"e", b"d"]
    assert sorted([*room.offsets, *load(index, b"c").offsets]) == list(range(0, 8 * SIZE, SIZE))
    assert index.stats().used_bytes == 8 * SIZE
    index.clear()
    assert (index.stats().used_bytes, index.stats().object_count) == (0, 0)


def test_lookups_do_not_count_as_a_use(index):
    for key in (b"a", b"b", b"c", b"d"):
        store(index, key)
    index.contains([b"a"])
    store(index, b"a")
    store(index, b"e")
    assert index.take_evictions() == [b"a"]


def test_pinned_and_reserved_objects_stay(index):
    store(index, b"a", b"b", b"c")
    pins = index.pin([b"a", b"b"], [SIZE, SIZE])
    reserved = index.reserve([b"d"], SIZE)
    room = index.reserve([b"e", b"f", b"g"], SIZE)
    assert room.keys == (b"e",)
    assert room.rejected_keys == (b"f", b"g")
    assert index.take_evictions() == [b"c"]
    index.unpin(pins)
    assert index.reserve([b"f", b"g", b"h"], SIZE).rejected_keys == (b"h",)
    index.publish(reserved)
    assert found(index, b"a", b"b", b"d") == [b"d"]


def test_an_object_that_two_loads_read_is_pinned_until_both_have_ended(index):
    store(index, b"a")
    first, second = (index.pin([b"a"], [SIZE]) for _ in range(2))
    index.unpin(first)
    store(index, *(b"%d" % number for number in range(4)))
    assert found(index, b"a") == [b"a"]
    index.unpin(second)
    store(index, *(b"%d" % number for number in range(4, 8)))
    assert found(index, b"a") == []


def test_a_load_with_a_missing_or_differently_sized_object_pins_nothing(index):
    store(index, b"a", b"b")
    pins = index.pin([b"a", b"b", b"c"], [SIZE, 2 * SIZE, SIZE])
    assert pins.missing_keys == (b"b", b"c")
    index.unpin(pins)
    store(index, *(b"%d" % number for number in range(4)))
    assert found(index, b"a", b"b") == []


def test_the_first_of_two_stores_of_one_key_stays(index):
    first = index.reserve([b"a"], SIZE)
    second = index.reserve([b"a"], SIZE)
    index.publish(first)
    index.publish(second)
    assert load(index, b"a").offsets.tolist() == first.offsets.tolist()
    assert index.stats().used_bytes == SIZE


def test_an_abandoned_store_gives_its_room_back(index):
    index.abandon(index.reserve([b"a", b"b"], SIZE))
    assert index.stats().used_bytes == 0
    assert found(index, b"a", b"b") == []


def test_evictions_are_kept_up_to_a_limit_and_counted_beyond(monkeypatch):
    monkeypatch.setattr(object_index, "EVICTIONS_KEPT_MAX", 3)
    index = ObjectIndex(Arena(SIZE))
    for number in range(6):
        store(index, b"%d" % number)
    assert index.take_evictions() == [b"2", b"3", b"4"]
    assert index.take_evictions() == []
    stats = index.stats()
    assert (stats.evicted_count, stats.object_count, stats.used_bytes) == (5, 1, SIZE)
    assert stats.capacity_bytes == SIZE


def test_clear_forgets_every_object_and_reports_no_eviction(index):
    store(index, b"a", b"b")
    index.clear()
    assert index.stats().used_bytes == index.stats().object_count == 0
    assert index.take_evictions() == []


def ask(index, *keys):
    """Loads each object, or stores it if it is missing. Returns the number of hits."""
    hits = 0
    for key in keys:
        if load(index, key).missing_keys:
            store(index, key)
        else:
            hits += 1
    return hits


def new_keys(count):
    return [b"new %d" % next(NUMBERS) for _ in range(count)]


def hits_between_floods(index, keys):
    """Stores objects, and then asks for them in rounds. Returns the hits of each round.

    Between two rounds, new objects fill the pool.
    """
    store(index, *keys)
    return [ask(index, *keys, *new_keys(16)) for _ in range(8)]


def test_a_pool_protects_nothing_until_an_eviction_was_a_mistake(index):
    ask(index, b"a", b"a", *new_keys(4))
    assert index.take_evictions() == [b"a"]


def test_objects_that_keep_coming_back_outlive_objects_that_are_used_once():
    index = ObjectIndex(Arena(16 * SIZE))
    assert hits_between_floods(index, new_keys(8)) == [8, 0, 8, 8, 8, 8, 8, 8]


def test_new_objects_keep_a_quarter_of_the_pool():
    index = ObjectIndex(Arena(16 * SIZE))
    keys = new_keys(16)
    ask(index, *keys, *keys, *new_keys(16), *keys)
    new = new_keys(32)
    ask(index, *new)
    assert found(index, *new) == new[-4:]


def test_protection_ends_when_the_traffic_changes():
    index = ObjectIndex(Arena(16 * SIZE))
    hits_between_floods(index, new_keys(12))
    # Now each object comes back exactly once, after twelve other requests.
    keys = new_keys(100)
    hits = [ask(index, new, old) for old, new in zip(keys, keys[6:], strict=False)]
    assert sum(hits[:12]) < 12
    assert sum(hits[-40:]) == 40


def test_a_loop_that_never_hits_takes_no_room_from_new_objects():
    index = ObjectIndex(Arena(64 * SIZE))
    loop, keys = itertools.cycle(new_keys(64)), new_keys(500)
    hits = [
        ask(index, *itertools.islice(loop, 3), *new_keys(3), new, old)
        for old, new in zip(keys, keys[4:], strict=False)
    ]
    assert sum(hits[-100:]) == 100


def test_a_large_store_evicts_protected_objects_unless_they_are_pinned():
    index = ObjectIndex(Arena(16 * SIZE))
    keys = new_keys(8)
    hits_between_floods(index, keys)
    pins = index.pin_present(keys[:1], SIZE, is_use=False)
    assert len(store(index, *new_keys(16)).keys) == 15
    assert found(index, *keys) == keys[:1]
    index.unpin(pins)
    assert len(store(index, *new_keys(16)).keys) == 16


def test_the_history_forgets_old_evictions():
    history = EvictionHistory()
    keys = new_keys(100)
    for key in keys:
        history.add({key: False}, pool_objects=10)
    assert list(filter(history.recall, keys)) == keys[-40:]


def test_a_mistake_weighs_more_if_few_such_objects_were_evicted():
    history = EvictionHistory()
    keys = new_keys(100)
    for key in keys:
        history.add({key: key == keys[-1]}, pool_objects=10)
    history.recall(keys[-1])
    assert history.target == 39
    history.recall(keys[-2])
    assert history.target == 38
