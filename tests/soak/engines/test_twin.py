# SPDX-License-Identifier: Apache-2.0
"""The twin names a hit that umbp has cost, and none that timing or outdated KV explains."""

import random

import attrs
import pytest

from soak.engines import findings
from soak.engines.answers import text
from soak.engines.interface import Request
from soak.engines.summary import COMPARED
from soak.engines.test_judges import FIRST, SECOND, Cache, finding, score, start
from soak.engines.twin import Twin
from umbp.check.client import ModelAnswer

pytestmark = [pytest.mark.slow, pytest.mark.shared]

RED = Request(FIRST.prompt, "red")


def answers(*cached, tokens=(1, 2)):
    return [ModelAnswer(100, cached_tokens=one, tokens=list(tokens)) for one in cached]


@pytest.fixture
def twin():
    return Twin(None, room=1000)


def test_a_batch_may_trade_its_hits_but_not_lose_any(twin):
    assert twin.compare([FIRST] * 2, answers(96, 0), answers(0, 96)) == 2
    with finding(findings.FEWER_HITS):
        twin.compare([FIRST] * 2, answers(96, 64), answers(96, 96))


def test_a_gain_of_one_family_excuses_no_loss_of_another(twin):
    for other in (SECOND, RED):
        with finding(findings.FEWER_HITS):
            twin.compare([FIRST, other], answers(96, 0), answers(0, 32))


def test_outdated_kv_is_left_out_until_a_reset_and_only_for_its_adapter(twin):
    twin.compare([FIRST, RED], answers(0, 0), answers(0, 0))
    twin.outdate("red")
    new = Request(SECOND.prompt, "red")
    assert twin.compare([FIRST, RED, new], answers(96, 0, 0), answers(96, 96, 0)) == 2
    twin.note_empty()
    with finding(findings.FEWER_HITS):
        twin.compare([RED], answers(0), answers(96))


def test_timing_decides_after_an_abort_and_in_a_full_memory(twin):
    twin.compare([attrs.evolve(FIRST, abort_after=0)], [None], [None])
    assert twin.compare([FIRST, SECOND], answers(0, 0), answers(96, 0)) == 1
    many = [Request(text(random.Random(seed), 100)) for seed in range(3, 12)]
    twin.compare(many, answers(*[0] * 9), answers(*[0] * 9))
    assert twin.compare([SECOND], answers(0), answers(96)) == 0


def test_only_the_twin_has_kv_of_its_own_answer_after_a_tie(twin):
    twin.compare([FIRST], answers(0), answers(0, tokens=(1, 3)))
    assert twin.compare([Request((*FIRST.prompt, 1, 3, 4))], answers(64), answers(96)) == 0
    assert twin.compare([Request((*FIRST.prompt, 1, 2, 4))], answers(96), answers(96)) == 1


def test_only_a_hit_that_ends_in_an_answer_of_its_own_batch_depends_on_timing(twin):
    count = len(FIRST.prompt)
    batch = [FIRST, Request((*FIRST.prompt, 1, 2, 7, 8))]
    assert twin.compare(batch, answers(0, 64), answers(0, count + 1)) == 0
    for in_twin in (count, count + 3):
        with finding(findings.FEWER_HITS):
            twin.compare(batch, answers(0, 64), answers(0, in_twin))
    with finding(findings.FEWER_HITS):
        twin.compare(batch[1:], answers(64), answers(count + 1))


def test_a_session_compares_what_it_does_not_promise():
    session = start(cache := Cache(), pool="small")
    session.twin = Twin(Cache(), room=1000)
    session.ask([FIRST, FIRST])
    assert session.tally.counts[COMPARED] == 2
    cache.stored.clear()
    with finding(findings.FEWER_HITS):
        session.ask([FIRST])


class Confused(Cache):
    def answer(self, request):
        return score(SECOND, [0] * 8)


@pytest.mark.parametrize(
    ("alone", "kind"), [(Cache, findings.WRONG_ANSWER), (Confused, findings.SOAK_ERROR)]
)
def test_umbp_gets_no_blame_for_a_program_that_is_wrong_without_it(alone, kind):
    session = start(Confused())
    session.twin = Twin(alone(), room=1000)
    with finding(kind):
        session.ask([FIRST])
