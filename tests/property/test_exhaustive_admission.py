# SPDX-License-Identifier: Apache-2.0
"""Visits every state of a short queue with few blocks. ``exhaustive_admission`` has the rules."""

import pytest
from exhaustive import note_proof, search
from exhaustive_admission import AdmissionSpace, Scene
from exhaustive_bounds import ADMISSION_EVENTS

from umbp.connector.scheduler.admission_options import AdmissionOptions
from umbp.fsm import Wait
from umbp.fsm.table import LEASE_TABLE, REQUEST_TABLE

pytestmark = [pytest.mark.slow, pytest.mark.usefixtures("quiet_simulation")]

STORES = AdmissionOptions()
ASKS = AdmissionOptions(store=False, lookup_async=True)
SCENES = {
    "scarce blocks": Scene(("ABc", "DEf", "g"), 5, ("failures", "aborts")),
    "a long prompt": Scene(("A", "bcde", "F"), 6, ("failures", "preempt")),
    "a failed load before a good one": Scene(("Abc", "D", "E", "f"), 6, ("failures",)),
    "a shared load": Scene(("AB", "ABc", "AB"), 6, ("failures", "aborts")),
    "loads that overlap": Scene(("AB", "ABc", "D"), 5, ("overlap", "short step", "no pins")),
    "a load beside a running request": Scene(
        ("", "A", "b"), 6, ("overlap", "no pins"), seq_slots=2
    ),
    "slow lookups": Scene(("A", "bcd", ""), 5, ("silent backend", "pause"), ASKS),
    "an adapter and a store": Scene(("A", "b"), 4, ("unread adapter", "unstored blocks", "pause")),
    "synchronous loads": Scene(("Ab", "Ac"), 5, (), AdmissionOptions(load_async=False)),
    "another connector": Scene(("ab",), 3, ("other load", "failures", "aborts", "reset"), STORES),
    "a rejected step": Scene(("ab", "abC"), 6, ("other load fails", "aborts"), STORES),
    "postponed stores": Scene(("abc", "de"), 5, ("reset", "pause"), STORES, pins=1),
    "a refused load": Scene(("A",), 2, ("short table", "deaf", "silent backend"), ASKS),
    "one place": Scene(("A", "B", "C"), 6, ("failures",), seq_slots=1),
    "an old answer and one place": Scene(
        ("", "a", "b"), 4, ("silent backend", "pause"), ASKS, seq_slots=1
    ),
    "another connector and one place": Scene(("a", "b", "C"), 6, ("other load",), seq_slots=1),
    "two adapters": Scene(("A", "B", "c"), 6, ("failures", "preempt"), seq_slots=2, loras="121"),
    "priorities": Scene(("A", "B", "c"), 6, ("failures",), seq_slots=1, priorities="101"),
    "a failed load and adapters": Scene(
        ("Abc", "d", "efg"), 6, ("failures",), loras="122", priorities="100"
    ),
    "a slow load and memory": Scene(("AB", "CDE", "f"), 6, ("pause",)),
    "a slow load and a slot": Scene(("A", "B", "c"), 6, ("pause",), seq_slots=1, loras="112"),
    "a closed queue": Scene(("A", "b"), 4, ("weights", "epoch", "pins", "failures")),
    # A closed queue leaves requests waiting, and only these can pass.
    "lost prefixes": Scene(("ab", "c", "DE"), 5, ("pause", "pins"), lost="01"),
    "a lost prefix and a new prompt": Scene(("a", "b", "C"), 4, ("pins",), lost="0"),
    "a lost prefix and priorities": Scene(
        ("a", "B", "C"), 4, ("pins",), priorities="001", lost="0"
    ),
    "a lost prefix and adapters": Scene(("a", "b", "C"), 6, ("pins",), loras="121", lost="1"),
    "a preempted request": Scene(("A", "A"), 4, ("preempt",), AdmissionOptions(load_async=False)),
}


def searched(name):
    space = AdmissionSpace(SCENES[name])
    found = search(space, 20_000)
    note_proof(f"admission: {name}", found)
    return space.rows, space.waits


def test_the_rules_hold_in_every_state_and_the_search_takes_every_row_and_wait():
    # The small searches come first, so that a mistake shows early.
    found = [searched(name) for name in sorted(SCENES, key=lambda one: len(SCENES[one].prompts))]
    taken = {(source, event) for rows, _ in found for source, event, _ in rows}
    rows = {
        (source, row.event)
        for row in (*REQUEST_TABLE, *LEASE_TABLE)
        for source in row.sources
        if row.event in ADMISSION_EVENTS
    }
    assert rows - taken == set()
    # That limit takes over a hundred requests.
    assert set(Wait).difference(*(waits for _, waits in found)) == {Wait.LOOKUP_LIMIT}
