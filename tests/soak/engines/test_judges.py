# SPDX-License-Identifier: Apache-2.0
"""The judges accept an engine that keeps the promises, and name each planted fault."""

import math
import random
from types import SimpleNamespace

import attrs
import pytest

from soak.engines import findings
from soak.engines.answers import LIMITS, Judge, text
from soak.engines.interface import Request, Sample
from soak.engines.models import MODELS
from soak.engines.promises import Promises, Prompt, Site, Variant, full_hit
from soak.engines.scenario import Setup
from soak.engines.session import Session
from soak.engines.summary import Tally
from umbp.check.client import ModelAnswer

pytestmark = [pytest.mark.slow, pytest.mark.shared]

LIMIT = LIMITS["bfloat16"]
FIRST, SECOND = (Request(text(random.Random(seed), 100)) for seed in (1, 2))


def score(request, tokens, noise=0.0):
    """A model to which each block of the prompt matters. Tokens 0 and 1 are always tied."""
    blocks = [request.prompt[at : at + 32] for at in range(0, len(request.prompt), 32)]
    places = []
    for place in range(len(tokens)):
        draws = [
            random.Random(f"{request.adapter} {block} {list(tokens[:place])}") for block in blocks
        ]
        logits = [sum(one.gauss(0, 0.5) for one in draws) - 9 + noise for _ in range(4)]
        places.append({str(token): one for token, one in enumerate([logits[0], *logits])})
    return ModelAnswer(len(request.prompt), tokens=list(tokens), logprobs=places)


def judge_of(model):
    reference = SimpleNamespace(score=model, ask=lambda requests: [model(requests[0], [0] * 8)])
    return Judge(reference, LIMIT)


JUDGE = judge_of(score)


@attrs.define
class Cache:
    """An engine whose connector keeps whole blocks for ever."""

    stored: set = attrs.field(factory=set)
    away_for: int = 0
    faults: int = 0

    def ask(self, requests):
        self.away_for -= 1
        return [self.answer(one) for one in requests]

    def answer(self, request):
        starts = [request.prompt[:end] for end in range(32, len(request.prompt), 32)]
        hit = max((len(one) for one in starts if one in self.stored), default=0)
        self.stored.update(starts if request.stores else ())
        return attrs.evolve(score(request, [0] * 8), cached_tokens=hit * (self.away_for < 0))

    def metrics(self):
        return [Sample("vllm:umbp_faults", {}, self.faults)]

    def reset(self, *, connector):
        return True


def start(cache, site=None, **setup):
    promises = Promises(site or Site(), MODELS["plain"], has_disk=True)
    return Session(cache, Setup(**setup), 0, promises, lambda _: JUDGE, Tally())


def finding(kind):
    return pytest.raises(findings.Finding, match=f"^{kind}")


def test_neither_a_tie_nor_rounding_is_a_wrong_answer():
    for tokens in ([0] * 8, [1] * 8):
        assert 0 < JUDGE.gap(FIRST, score(FIRST, tokens, noise=0.03), [Variant(0)]) < LIMIT


def test_one_token_that_moves_is_rounding_and_three_are_not():
    answer, moved = score(FIRST, [0] * 8), score(FIRST, [0] * 8, noise=2)
    answer.logprobs[:1] = moved.logprobs[:1]
    assert 0 < JUDGE.gap(FIRST, answer, [Variant(0)]) < LIMIT
    answer.logprobs[:3] = moved.logprobs[:3]
    with finding(findings.WRONG_ANSWER):
        JUDGE.gap(FIRST, answer, [Variant(0)])


@pytest.mark.parametrize(
    "answer",
    [
        score(Request(SECOND.prompt[:32] + FIRST.prompt[32:]), [0] * 8),
        score(Request(FIRST.prompt, "red-0"), [0] * 8),
        score(FIRST, [0] * 8, noise=math.nan),
    ],
    ids=["one wrong block", "another adapter", "not a number"],
)
def test_wrong_kv_is_a_wrong_answer(answer):
    with finding(findings.WRONG_ANSWER):
        JUDGE.gap(FIRST, answer, [Variant(0)])


def test_either_version_of_an_adapter_may_answer_during_its_update():
    for name in ("red-0", "red-1"):
        answer = score(Request(FIRST.prompt, name), [0] * 8)
        assert JUDGE.gap(FIRST, answer, [Variant(0, "red-0"), Variant(0, "red-1")]) == 0


def test_a_model_that_ignores_its_kv_cannot_be_judged():
    with finding(findings.SOAK_ERROR):
        judge_of(lambda _, tokens: score(FIRST, tokens))


@pytest.mark.parametrize("later", [FIRST, Request(FIRST.prompt + SECOND.prompt)])
def test_a_stored_prompt_and_its_next_turn_must_hit(later):
    session = start(cache := Cache())
    session.ask([FIRST])
    session.settle()
    session.ask([later])
    cache.stored.remove(FIRST.prompt[:96])
    cache.stored -= {one for one in cache.stored if len(one) > 96}
    with finding(findings.LOST_HIT):
        session.ask([later])


def test_a_small_pool_promises_no_hit():
    session = start(Cache(), pool="small")
    session.ask([FIRST])
    session.settle()
    assert session.promises.in_memory() == []


def test_nothing_may_hit_after_a_reset():
    session = start(Cache())
    session.ask([FIRST])
    session.promises.reset(weights=0)
    with finding(findings.FORBIDDEN_HIT):
        session.ask([FIRST])


def test_a_fault_that_umbp_counts_is_a_finding():
    session = start(Cache(faults=1))
    session.ask([FIRST])
    with finding(findings.INTERNAL_FAULT):
        session.settle()


def test_a_disk_may_be_late_but_a_miss_does_not_fill_it():
    site, cache = Site(), Cache()
    first = start(cache, site)
    first.ask([FIRST])
    first.promises.shut_down()
    second, cache.away_for = start(cache, site), 1
    second.recall(second.promises.on_disk(), patience_s=30)
    assert second.tally.counts["answers"] == 2
    cache.stored.clear()
    with finding(findings.LOST_HIT):
        second.recall(second.promises.on_disk(), patience_s=0.1)


def test_the_disk_need_not_have_a_conversation_that_began_before_its_stall():
    session = start(Cache(), site := Site())
    session.ask([FIRST])
    session.promises.lose_disk()
    session.promises.has_disk = True
    session.ask([Request(FIRST.prompt + SECOND.prompt), SECOND])
    session.promises.shut_down()
    assert len(session.promises.in_memory()) == 3
    assert list(site.on_disk) == [Prompt(SECOND.prompt, Variant(0))]


@pytest.mark.parametrize(
    ("model", "hits"), [("plain", [32, 32, 64]), ("delta nets", [48, 0, 64])], ids=str
)
def test_a_hit_leaves_the_last_token_to_compute(model, hits):
    prompts = [Prompt(FIRST.prompt[:count], Variant(0)) for count in (63, 64, 65)]
    assert [full_hit(one, MODELS[model]) for one in prompts] == hits
