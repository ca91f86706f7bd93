# SPDX-License-Identifier: Apache-2.0
"""Visits every state that the core can reach within small bounds, and checks that each is right.

``exhaustive_bounds`` lists the searches. ``exhaustive_rules`` and ``exhaustive_space`` say what
must hold. Cores with known bugs prove that the search can fail. Long random runs prove that the
encoded states leave out nothing that matters.
"""

import functools
import os
import random
from typing import Any

import pytest
from exhaustive import Counterexample, Searched, note_proof, search
from exhaustive_bounds import ADMISSION_EVENTS, EVERY_CHANGE, NIGHTLY, STEP_EVENTS
from exhaustive_broken import BROKEN
from exhaustive_space import Lifecycle
from exhaustive_world import Bounds

from umbp.fsm.table import LEASE_TABLE, REQUEST_TABLE, STAY

pytestmark = pytest.mark.xslow

SEARCHES = dict(EVERY_CHANGE)
PROFILE = os.environ.get("UMBP_HYPOTHESIS_PROFILE") or "dev"
if PROFILE == "nightly":
    SEARCHES |= NIGHTLY
elif PROFILE in ("dev", "ci"):
    # It takes as long as all others together. `make prove` runs it.
    del SEARCHES["two requests, three leases, two ranks"]
WALK_STEPS = 6000


@functools.cache
def searched(name: str) -> tuple[Lifecycle, Searched]:
    expected = SEARCHES[name]
    space = Lifecycle(expected.bounds)
    return space, search(space, expected.states)


@pytest.mark.parametrize("name", SEARCHES)
def test_the_search_ends_and_counts(name: str) -> None:
    _, found = searched(name)
    expected = SEARCHES[name]
    note_proof(name, found)
    counted = (found.states, found.transitions, found.depth)
    assert counted == (expected.states, expected.transitions, expected.depth)


def test_the_search_takes_every_row_of_the_tables_and_no_other() -> None:
    rows = {
        (source, row.event, source if row.dest == STAY else row.dest)
        for row in (*REQUEST_TABLE, *LEASE_TABLE)
        for source in row.sources
        if row.event not in (*ADMISSION_EVENTS, *STEP_EVENTS)
    }
    taken: set[Any] = set().union(*(searched(name)[0].rows for name in SEARCHES))
    assert {_brief(row) for row in taken ^ rows} == set()


def _brief(row: tuple[Any, type[Any], Any]) -> str:
    source, event, dest = row
    return f"{source.name} {event.__name__} {dest.name}"


# ---------------------------------------------------------------- the search can fail


@pytest.mark.parametrize("name", BROKEN)
def test_the_search_finds_the_shortest_path_to_each_bug(name: str) -> None:
    broken = BROKEN[name]
    bounds = Bounds(requests=1, stalls=True, arrivals="arriving" in name, lazy="free" in name)
    with pytest.raises(Counterexample) as caught:
        search(Lifecycle(bounds, broken.make_core), 20_000)
    assert broken.says in str(caught.value)
    assert len(caught.value.path) == broken.steps


def test_a_counterexample_can_be_read() -> None:
    with pytest.raises(Counterexample) as caught:
        search(
            Lifecycle(Bounds(requests=1, ranks=1), BROKEN["preemption frees pins"].make_core),
            20_000,
        )
    assert str(caught.value) == STORY


STORY = """\
pins_match_stores_and_pinning_loads does not hold. \
An extra pin leaks a block. A missing pin lets the engine reuse a block while it is read.
  1. the engine has 0 tokens of a, and starts a lookup for the rest
       a is ASKING
       epoch 0, pinned blocks: 0, tables: {}
  2. the engine admits a to compute from token 0
       a is RUNNING
       epoch 0, pinned blocks: 0, tables: {'a': [0]}
  3. a has filled its blocks up to token 4, and stores them
       a is RUNNING, planned up to token 4
       store 3 of a is SUBMITTED, blocks [0]
       epoch 0, pinned blocks: 1, tables: {'a': [0]}
  4. the engine preempts a
       a is PREEMPTED, planned up to token 4
       store 3 of a is SUBMITTED, blocks [0]
       epoch 0, pinned blocks: 0, tables: {}"""


# ---------------------------------------------------------------- encoded states are complete


@pytest.mark.parametrize("name", SEARCHES)
def test_a_core_with_a_long_history_behaves_like_a_decoded_one(name: str) -> None:
    space, found = searched(name)
    rng = random.Random(name)
    world = space.new_world()
    world.choose_rank = rng.choice
    state = space.codec.encode(world)
    for _ in range(WALK_STEPS):
        actions = list(space.codec.decode(state).actions())
        assert list(world.actions()) == actions
        action = rng.choice(actions)
        world.do(action)
        after = space.codec.encode(world)
        assert after in found.numbers
        assert after == space.follow(state, action)
        state = after
