# SPDX-License-Identifier: Apache-2.0
"""The table of waits alone says which facts are gathered."""

import functools
import random
import re
from pathlib import Path

import pytest

import umbp
from umbp.fsm import AdmissionAsked, Delay, Load, LoadAdmitted, RequestArrived, Wait, waits
from umbp.fsm.queue_pass import Inquiry, QueuePass
from umbp.fsm.request import BatchShare
from umbp.fsm.waits import WAITS, Fact, WaitRow

from .driver import UNIT, Driver, parts

FREE = 10
HOLDS = {
    Fact.ADAPTER: {"lacks_adapter": True},
    Fact.OPEN_LOADS: {"hits_open_load": True},
    Fact.SHARED_LOAD: {"shared_job_id": 3},
    Fact.BATCH: {"batch": BatchShare(1, False, 0, 1, 0, 0, lacks_lora_slot=False)},
    Fact.BLOCKS: {"needed_blocks": FREE},
    Fact.UNSTORED: {"unstored_depth": 1},
}
"""Values that make a row hold."""
COSTLY = (Fact.HIT, Fact.BLOCKS_IN_USE, Fact.UNSTORED, Fact.OVERLAP)


class Engine(Driver):
    """Asks about a request with a hit. With ``is_busy``, every fact may matter."""

    def __init__(self, truth=None, *, is_busy=True):
        super().__init__()
        self.truth, self.is_busy, self.gathered = truth or {}, is_busy, []
        if is_busy:
            self.find(UNIT, "loading")
            self.give(LoadAdmitted("loading", 0, UNIT, parts(0, UNIT), False, missing_blocks=2))
            assert list(self.core.parked_loads) == [HOLDS[Fact.SHARED_LOAD]["shared_job_id"]]
            self.find(UNIT, "exposed")
            self.load(0, UNIT, "exposed", synchronous=True)
        self.give(RequestArrived("a", None, adapter="adapter" if is_busy else None))
        self.find(2 * UNIT)
        self.gatherers = {one: functools.partial(self.gather, one) for one in Fact}
        del self.gatherers[Fact.QUEUE]
        self.queue = QueuePass(self.core)

    def gather(self, fact, inquiry):
        self.gathered.append(fact)
        inquiry.hit = 2 * UNIT if fact is Fact.HIT else inquiry.hit
        for name, value in self.truth.get(fact, {}).items():
            setattr(inquiry.facts, name, value)

    def inquiry(self):
        return Inquiry(self.request(), None, AdmissionAsked("a", 0, FREE), 0, 0.0)

    def verdict(self):
        inquiry, self.gathered = self.inquiry(), []
        self.queue.gather(inquiry, self.gatherers, has_unstored=self.is_busy)
        return self.give(inquiry.facts)[-1]

    def standing_offer(self):
        return self.queue.standing_offer(self.request(), 0, FREE, self.now_s)


@pytest.fixture
def rows():
    """The core's own list of rows, for a test to change."""
    before = list(waits.TESTED_ROWS)
    yield waits.TESTED_ROWS
    waits.TESTED_ROWS[:] = before


def test_rows_in_any_order_decide_as_if_they_had_all_facts(rows):
    source, seen = random.Random(1), set()
    for _ in range(300):
        source.shuffle(rows)
        truth = {fact: values for fact, values in HOLDS.items() if source.random() < 0.3}
        if source.random() < 0.5:
            truth[Fact.BLOCKS_IN_USE] = {"needed_blocks": 0}
        engine = Engine(truth)
        whole = engine.inquiry()
        for fact in Fact:
            engine.gather(fact, whole)
        expected = waits.wait_of(engine.core, engine.request(), whole.facts, whole.hit)
        verdict = engine.verdict()
        assert (verdict.wait if isinstance(verdict, Delay) else None) is expected
        seen.add(expected)
    assert len(seen) == len(HOLDS) + 1


@pytest.mark.parametrize(
    ("holds", "costly"),
    [
        (Fact.ADAPTER, []),
        (Fact.OPEN_LOADS, []),
        (Fact.BATCH, [Fact.HIT]),
        (Fact.BLOCKS, [Fact.HIT, Fact.BLOCKS_IN_USE]),
        (Fact.UNSTORED, [Fact.HIT, Fact.UNSTORED]),
    ],
)
def test_no_costly_fact_is_gathered_below_a_row_that_holds(holds, costly):
    engine = Engine({holds: HOLDS[holds]})
    assert isinstance(engine.verdict(), Delay)
    assert [one for one in engine.gathered if one in COSTLY] == costly


def test_a_fact_that_cannot_matter_is_not_gathered():
    engine = Engine(is_busy=False)
    assert isinstance(engine.verdict(), Load)
    assert engine.gathered == [Fact.HIT, Fact.LOSS, Fact.GPU_BLOCKS, Fact.OVERLAP]


@pytest.mark.parametrize(
    ("first", "gathered"),
    [
        (Wait.RESERVED, [Fact.ADAPTER, Fact.OPEN_LOADS]),
        (Wait.LOOKUP_AGAIN, [Fact.ADAPTER, Fact.OPEN_LOADS, Fact.HIT]),
    ],
)
def test_a_request_behind_another_only_prepares_its_lookup(first, gathered):
    engine = Engine()
    engine.queue.note(Delay(engine.request("loading"), first, may_pass=False, stops=False))
    assert engine.verdict().wait is Wait.TURN
    assert engine.gathered == gathered


@pytest.mark.parametrize(
    ("close", "wait"),
    [
        (functools.partial(QueuePass.await_weights, are_watched=True), Wait.WEIGHTS),
        (QueuePass.await_epoch, Wait.EPOCH),
        (QueuePass.await_pins, Wait.PINS),
    ],
)
def test_a_closed_queue_stops_the_engine_with_its_reason_for_one_step(close, wait):
    engine = Engine(is_busy=False)
    engine.verdict()
    close(engine.queue)
    assert engine.standing_offer() is None
    verdict = engine.verdict()
    assert (verdict.wait, verdict.stops, engine.gathered) == (wait, True, [])
    engine.queue.end()
    assert isinstance(engine.verdict(), Load)


def test_a_wait_that_runs_out_during_the_question_does_not_give_away_the_reserve():
    engine = Engine({fact: HOLDS[fact] for fact in (Fact.SHARED_LOAD, Fact.BLOCKS)})
    assert engine.verdict().wait is Wait.SHARED_LOAD
    engine.now_s = engine.request().wait_deadline_s + 1
    engine.request().answered_s = engine.now_s
    assert engine.verdict().wait is Wait.RESERVED


@pytest.mark.parametrize(
    ("umbp_loads", "hit", "is_synchronous", "counted"),
    [(True, 0, False, 3), (False, UNIT, False, 3), (False, UNIT, True, 0), (False, 0, False, 0)],
)
def test_another_connectors_reserve_counts_only_beside_a_request_that_umbp_parks(
    umbp_loads, hit, is_synchronous, counted
):
    engine = Engine(is_busy=umbp_loads)
    facts = AdmissionAsked("a", 0, FREE, is_synchronous=is_synchronous, others_blocks=3)
    reserve = waits.reserve_of(engine.core, engine.request(), facts, hit)
    assert reserve == engine.core.reserved_blocks + counted


def test_an_offer_stands_until_a_fact_may_matter():
    engine = Engine(is_busy=False)
    engine.verdict()
    assert engine.standing_offer() == 2 * UNIT
    engine.find(UNIT, "loading")
    engine.give(LoadAdmitted("loading", 0, UNIT, parts(0, UNIT), False, missing_blocks=2))
    assert engine.standing_offer() is None


def test_no_offer_stands_past_a_new_row_that_reads_only_the_core(monkeypatch, rows):
    engine = Engine(is_busy=False)
    engine.verdict()
    assert engine.standing_offer() == 2 * UNIT
    row = WaitRow(lambda core, *_: bool(core.pinned_blocks), "Stores have ended.", may_pass=False)
    monkeypatch.setitem(WAITS, Wait.ROOM, row)
    rows.append((Wait.ROOM, row, row.condition))
    engine = Engine(is_busy=False)
    engine.verdict()
    engine.run(name="other")
    engine.fill(0, UNIT, "other")
    assert engine.standing_offer() is None
    assert isinstance(engine.verdict(), Delay)


def test_the_schedulers_side_names_no_row_that_has_a_condition():
    files = list(Path(umbp.__file__).parent.glob("connector/scheduler/*.py"))
    words = "|".join(["WAITS", "wait_of", *(f"Wait.{row[0].name}" for row in waits.TESTED_ROWS)])
    naming = [one.name for one in files if re.search(words, one.read_text())]
    assert files
    assert not naming
