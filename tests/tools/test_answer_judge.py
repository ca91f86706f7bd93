# SPDX-License-Identifier: Apache-2.0
"""The random traffic of the benchmark of hits, and its judge of answers."""

import itertools
import random
from collections import OrderedDict
from types import SimpleNamespace

import numpy as np
import pytest

from benchmarks.hits import answer_judge
from benchmarks.hits.answer_judge import Judged, Pool, Result, Setup, judge, main, verdict
from benchmarks.hits.random_traffic import Bounds, Draw, Request, draw, length, working_set

SMALL = Bounds(wave=60, half=(100, 100), longest=320)


@pytest.fixture(scope="module")
def draws():
    return [draw(seed, SMALL) for seed in range(80)]


def test_a_seed_fixes_the_draw():
    first, again, other = (draw(seed, SMALL) for seed in (4, 4, 6))
    assert (first.requests, first.pool) == (again.requests, again.pool)
    assert first.requests != other.requests


def test_a_block_always_follows_the_same_block_and_requests_fit(draws):
    for drawn in draws:
        before = {}
        for one in drawn.requests:
            text = (*one.prompt, one.answer)
            assert all(text)
            assert length(text) <= SMALL.longest
            for last, piece in itertools.pairwise(([None], *text)):
                assert before.setdefault(piece.start, last[-1]) == last[-1]
                assert piece.stop <= drawn.blocks


def test_the_draws_have_every_kind_of_traffic(draws):
    shapes = [one for drawn in draws for mix in drawn.mixes for one in mix]
    for name, values in {
        "kind": {"chats", "waves", "documents", "oneoffs"},
        "side": {"title", "check"},
        "compaction": {"summary", "edit"},
        "change": {"early", "late", "anywhere"},
        "samples": {1, 2, 4, 8},
    }.items():
        assert {one[name] for one in shapes if name in one} == values
    assert {len(drawn.mixes) for drawn in draws} == {1, 2}


def test_answers_come_back_as_the_shape_of_their_stream_says(draws):
    seen = set()
    for drawn in draws:
        shapes = itertools.chain(*drawn.mixes)
        fates = {one.get("whole:rewritten:dropped") for one in shapes} - {None}
        fate = fates.pop() if len(fates) == 1 else None
        again = {piece.start: piece for one in drawn.requests for piece in one.prompt}
        back = [
            again[o.answer.start] == o.answer for o in drawn.requests if o.answer.start in again
        ]
        if fate in ("1:0:0", "0:1:0", "0:0:1"):
            assert set(back) <= {"1:0:0": {True}, "0:1:0": {False}, "0:0:1": set()}[fate]
            seen |= set(back) or {None}
    assert seen == {True, False, None}


def laps(count, *, brings_answers):
    """Returns two turns of conversations whose prompts and answers have 10 blocks each."""
    texts = [[range(at, at + 10) for at in range(40 * n, 40 * n + 40, 10)] for n in range(count)]
    first = [Request(n, n, (one[0],), one[1]) for n, one in enumerate(texts)]
    again = (one[: 1 + brings_answers] + one[2:3] for one in texts)
    return first + [Request(n, n, tuple(one), texts[n][3]) for n, one in enumerate(again)]


def test_the_working_set_is_the_room_between_two_uses():
    assert 400 <= working_set(laps(20, brings_answers=True)) <= 600


def test_the_pool_is_plain_lru():
    rng, pool, plain = random.Random(0), Pool(50, 200), OrderedDict()
    for now in range(1, 500):
        text = np.arange(begin := 20 * rng.randrange(10), begin + rng.randint(1, 20))
        assert pool.found(text) == len(list(itertools.takewhile(plain.__contains__, text)))
        pool.use(text, now)
        for block in text[::-1]:
            plain[block] = plain.pop(block, None)
        while len(plain) > 50:
            plain.popitem(last=False)


@pytest.mark.parametrize(("is_taken_back", "left"), [(False, [10, 5]), (True, [5, 10])])
def test_dropped_blocks_go_first(is_taken_back, left):
    pool, (old, new, last) = Pool(25, 30), np.arange(30).reshape(3, 10)
    pool.use(old, 1)
    pool.use(new, 2)
    pool.drop(new[3:])
    if is_taken_back:
        pool.take_back(new[3:])
    pool.use(last, 3)
    assert [pool.found(old), pool.found(new)] == left


class Regretful:
    """Stores each answer, and drops it at once."""

    def __init__(self):
        self.found = []

    def stores_decode_kv(self):
        return True

    def observe(self, hashes, answer, found, **_):
        self.found.append(found)
        self._dropped = [SimpleNamespace(hashes=answer, priority=None)]

    def take_dropped(self):
        return self._dropped


def judged(monkeypatch, requests, pool, setup):
    models = [Regretful() for _ in range(setup.engines)]
    monkeypatch.setattr(answer_judge, "make_models", lambda *_: models)
    return judge(Draw(0, requests, 1, pool, 800, []), setup), models


@pytest.mark.parametrize(("drops", "late"), [(True, 1), (False, 2)])
def test_a_rule_loses_if_its_answers_evict_prompts(monkeypatch, drops, late):
    row, _ = judged(monkeypatch, laps(20, brings_answers=False), 390, Setup(drops=drops))
    assert (row.none.late, row.none.stored, row.every.stored) == (200, 0, 1)
    assert row.late == pytest.approx(late, abs=0.11)


@pytest.mark.parametrize("is_sticky", [True, False])
def test_engines_share_the_pool_but_not_their_gpus(monkeypatch, is_sticky):
    setup = Setup(engines=4, gpu=4, is_sticky=is_sticky)
    row, models = judged(monkeypatch, laps(20, brings_answers=True), 800, setup)
    assert (row.none.late == row.every.late == 200) == is_sticky
    assert sorted(itertools.chain(*(one.found for one in models))) == [0] * 20 + [20] * 20
    assert all(one.found for one in models)


@pytest.mark.parametrize(
    ("early", "late", "count", "status"),
    [(100, 100, 100, 0), (102, 100, 100, 1), (110, 100, 4, 0), (110, 100, 10, 1), (80, 120, 10, 1)],
)
def test_the_verdict_has_three_limits(early, late, count, status):
    fixed, worse = Result(100, 100, 0), Result(300, 300, 1)
    rules = [Result(early, late, 0)] * count + [fixed] * (100 - count)
    assert verdict([Judged(seed, worse, fixed, one) for seed, one in enumerate(rules)]) == status


def test_one_draw_runs_alone_and_shows_its_traffic(capsys, monkeypatch):
    monkeypatch.setattr(answer_judge, "draw", lambda seed: draw(seed, SMALL))
    main(["--seeds", "2"])
    assert str(draw(2, SMALL)) in capsys.readouterr().out


def test_floods_of_tiny_requests_change_no_result(monkeypatch):
    monkeypatch.setattr("umbp.retention.learning.model._HISTORY", 64)
    drawn = Draw(0, laps(20, brings_answers=True), 1, 2000, 800, [])
    row = judge(answer_judge.flooded(drawn, 640), Setup())
    assert row.rule == row.every
    assert row.rule.early + row.rule.late == 1 + 20 * (10 + 10)


def test_waves_can_be_larger():
    sizes = [len(answer_judge._draw(2, wave, 0).requests) for wave in (None, 20_000)]
    assert sizes[1] > 2 * sizes[0]


@pytest.mark.parametrize(
    "flag", ["--draws=0", "--wave=1", "--engines=0", "--gpu=-1", "--json=missing/a.json"]
)
def test_a_bad_flag_gets_one_line(capsys, flag):
    with pytest.raises(SystemExit):
        main([flag])
    (line,) = capsys.readouterr().err.splitlines()
    assert line.startswith(flag.replace("=", " is "))
