# SPDX-License-Identifier: Apache-2.0
"""Traffic at ten times each limit of the model of reuse. umbp may then be plain LRU, but no worse.

The model's memory is cut to ``HISTORY`` requests here, and the traffic is smaller in proportion.
"""

import bisect
import heapq
import itertools
import random
from collections import OrderedDict

import pytest

from umbp.retention.learning import HitEnds, Queued, ReuseModel
from umbp.retention.learning.remnants import Remnant, Remnants
from umbp.retention.learning.stack import TwoStacks
from umbp.sizing.engine import ReplayedCache
from umbp.sizing.gpu import PrefixCache, leading
from umbp.sizing.replay import _Engine

HISTORY, GPU = 256, 50
NUMBERS = itertools.count()


@pytest.fixture(autouse=True)
def small_memory(monkeypatch):
    monkeypatch.setattr("umbp.retention.learning.model._HISTORY", HISTORY)
    monkeypatch.setattr("umbp.retention.learning.outputs._HASHES_MAX", 5 * HISTORY)


def text(length):
    return [next(NUMBERS).to_bytes(8, "little") for _ in range(length)]


def own(size, **more):
    return ReuseModel(GPU, size, **more)


def shared(size, **more):
    return ReuseModel(GPU, 0, capacity=size, **more)


def unknown(_, **more):
    return ReuseModel(GPU, 0, **more)


POOLS = pytest.mark.parametrize("pool", [own, shared, unknown])
SYSTEM = text(8)
TINY = {
    "no block": lambda: ([], []),
    "two blocks": lambda: (text(2), []),
    "a block of output": lambda: ([], text(1)),
    "a system prompt": lambda: (SYSTEM, []),
    "a system prompt and a block": lambda: (SYSTEM + text(1), []),
}


class Lru:
    """A plain pool. It stores the outputs that a model chooses, or all."""

    def __init__(self, size, model=None):
        self._size, self._model, self._blocks = size, model, OrderedDict()
        self.computed = self.stored = 0

    def ask(self, prompt, output, *, fails=False):
        found = 0 if fails else leading([one in self._blocks for one in prompt])
        self.computed += len(prompt) - found
        is_kept = self._model is None or self._model.stores_decode_kv()
        self.stored += is_kept
        for block in reversed(prompt + output * is_kept):
            self._blocks[block] = self._blocks.pop(block, None)
        while len(self._blocks) > self._size:
            self._blocks.popitem(last=False)
        if self._model is not None:
            self._model.observe(prompt, output, is_kept=is_kept, found=found)
        return prompt + output

    def wave(self, count, length, *, question=2, brings=list, fails=0):
        """Runs two turns in lock step. Returns the share of first outputs that it has stored."""
        self.stored = 0
        first = [self.ask(text(question), text(length)) for _ in range(count)]
        share = self.stored / count
        for number, one in enumerate(first):
            again = one[:question] + brings(one[question:]) + text(1)
            self.ask(again, text(length), fails=number < fails)
        return share


# ------------------------------------------------------------ outputs


# A guessed size leaves little credit, and the few remnants of this small model may miss the chats.
FLOODS = [(pool, tiny) for pool in (own, shared, unknown) for tiny in TINY]
FLOODS.remove((unknown, "a block of output"))


@pytest.mark.parametrize(("pool", "tiny"), FLOODS)
def test_chats_keep_their_outputs_in_a_flood_of_tiny_requests(pool, tiny):
    lru, chats = Lru(40_000, pool(40_000)), [text(3) for _ in range(12)]
    for _ in range(4):
        lru.computed = 0
        chats = [lru.ask(one, text(6)) + text(1) for one in chats]
        computed = lru.computed
        for _ in range(10 * HISTORY):
            lru.ask(*TINY[tiny]())
    assert computed == len(chats)


@POOLS
@pytest.mark.parametrize(("count", "length"), [(10 * HISTORY, 8), (40, 320)])
def test_a_large_wave_keeps_its_outputs(pool, count, length):
    size = 3 * count * (length + 2)
    lru = Lru(size, pool(size))
    first, *later = (lru.wave(count, length) for _ in range(3))
    assert later == [1, 1]
    assert first == 1 or pool is unknown


@pytest.mark.parametrize("pool", [own, shared])
def test_a_large_wave_brings_outputs_back_into_a_pool_that_has_given_them_up(pool):
    lru = Lru(60_000, pool(60_000))
    for _ in range(600):
        lru.ask(text(1), text(200))
    assert [lru.wave(10 * HISTORY, 8) for _ in range(2)] == [0, 1]


def test_a_guessed_size_stretches_to_outputs_that_were_not_stored():
    lru = Lru(60_000, unknown(60_000))
    for _ in range(100):
        lru.ask(text(1), text(50))
    assert [lru.wave(100, 100, question=1) for _ in range(2)] == [0, 1]


@POOLS
@pytest.mark.parametrize(
    ("size", "brings", "checkpoint_size"),
    [
        (30_000, lambda _: [], 0),
        (30_000, lambda output: output[:4], 1),
        (15_000, list, 0),
    ],
    ids=["never", "rewritten in a hybrid", "too late"],
)
def test_a_large_wave_stores_no_outputs_that_cannot_hit(pool, size, brings, checkpoint_size):
    lru = Lru(size, pool(size, ends=HitEnds(rounding=0, checkpoint_size=checkpoint_size)))
    shares = [lru.wave(10 * HISTORY, 12, brings=brings) for _ in range(3)]
    assert shares[-1] < 0.1


@pytest.mark.parametrize(("size", "stored"), [(9_000, 0), (40_000, 1)])
def test_forgotten_documents_count_against_their_outputs(size, stored):
    lru, documents = Lru(size, own(size)), [text(20) for _ in range(300)]
    for _ in range(4):
        lru.stored = 0
        for document in documents:
            lru.ask(document + text(1), text(20))
            lru.ask(lru.ask(text(1), text(1)) + text(1), [])
            for _ in range(7):
                lru.ask(SYSTEM, [])
    assert lru.stored / (10 * len(documents)) == pytest.approx(stored, abs=0.3)


def test_a_huge_pool_pays_for_useless_outputs_only_for_a_while():
    model, stored = own(1_000_000), 0
    for begin in range(0, 3_000_000, 500):
        stored += 500 * model.stores_decode_kv()
        model.observe(text(1), range(begin, begin + 500))
    assert 900_000 < stored < 1_500_000
    model.observe(prompt := text(1), output := text(400))
    model.observe(prompt + output)
    assert model.stores_decode_kv()


@pytest.mark.parametrize("pool", [shared, unknown])
def test_failed_lookups_stop_outputs_only_until_they_expire(pool):
    """The later prompts are too short to show a hit, so none cancels these misses."""
    lru = Lru(9000, pool(9000))
    for _ in range(20):
        lru.wave(2, 50, question=3, fails=2)
    shares = [lru.wave(8, 50) for _ in range(20)]
    assert shares[5:10] == [0] * 5
    assert shares[-1] == 1


# ------------------------------------------------------------ priorities and the exclusive mode


def chats(count, pause, *, turns=6, first=0.8, samples=1):
    """Yields prompts and outputs. A first turn comes back with the chance ``first``."""
    dice, due = random.Random(1), []
    for now in range(count):
        history, turn = heapq.heappop(due)[2:] if due and due[0][0] <= now else ([], 1)
        prompt = history + text(3)
        for _ in range(samples):
            yield prompt, (output := text(1))
        if turn < turns and (turn > 1 or dice.random() < first):
            later = now + pause * dice.uniform(0.8, 1.2)
            heapq.heappush(due, (later, now, prompt + output, turn + 1))


def waves(count):
    while True:
        yield from (first := [(text(4), text(2)) for _ in range(count)])
        yield from ((prompt + output + text(1), text(1)) for prompt, output in first)


def mixed(*streams):
    return [one for group in zip(*streams, strict=False) for one in group]


def flooded(requests, tiny, every, count):
    bursts = ([TINY[tiny]() for _ in range(count * (at % every == 0))] for at in itertools.count())
    return [
        one for request, burst in zip(requests, bursts, strict=False) for one in (request, *burst)
    ]


def branches():
    """Yields 80 questions on each of some documents, which are common long before their last."""
    documents = [text(20) for _ in range(12)]
    for _ in range(80):
        yield from ((one + text(1), text(1)) for one in documents)


def computed_by_lru(requests, size):
    lru, gpu, computed = Lru(size), PrefixCache(GPU), 0
    for prompt, output in requests:
        hit = gpu.hit(prompt)
        computed += len(prompt) - hit - leading([one in lru._blocks for one in prompt[hit:]])
        gpu.use(lru.ask(prompt, output))
    return computed


def computed_by_umbp(requests, size):
    """Runs the cache manager and the policy of backend ``memory``."""
    gpu = ReplayedCache(16, GPU, GPU, max(len(prompt + output) for prompt, output in requests))
    pool, computed = _Engine(gpu, size, size), 0
    for number, (prompt, output) in enumerate(requests):
        hit = gpu.cached.hit(prompt)
        found = hit + pool.load(prompt[hit:])
        computed += len(prompt) - found
        pool.run(prompt + output, hit, found, 16 * len(prompt) + number % 16)
    return computed


TRAFFIC = {
    "waves beyond the memory": lambda: mixed(chats(2500, 100), waves(2 * HISTORY)),
    "sixty turns": lambda: list(chats(1200, 15, turns=60, first=0.1)),
    "forty samples": lambda: list(chats(60, 8, samples=40)),
    "eighty branches": lambda: mixed(chats(960, 30), branches()),
}


@pytest.mark.slow
@pytest.mark.parametrize("traffic", TRAFFIC)
def test_a_pool_that_is_just_large_enough_for_lru_is_so_for_umbp(traffic):
    requests = TRAFFIC[traffic]()
    limit = 1.01 * computed_by_lru(requests, 1 << 30)
    sizes = [int(100 * 1.05**step) for step in range(128)]
    size = sizes[bisect.bisect(sizes, 0, key=lambda one: computed_by_lru(requests, one) <= limit)]
    assert computed_by_umbp(requests, size) <= 1.01 * limit


def test_priorities_are_those_of_lru_in_a_pool_that_outlasts_the_memory():
    def penalty(size):
        model = shared(size)
        for prompt, output in chats(4 * HISTORY, 20, first=0.2):
            model.observe(prompt, output)
        return model.now + 1 - model.observe(text(3))

    assert penalty(500) > penalty(1500) > penalty(10_000) == 0


@pytest.mark.parametrize("tiny", ["a system prompt", "a system prompt and a block"])
def test_a_flood_with_one_system_prompt_does_not_shorten_the_usual_pause(monkeypatch, tiny):
    monkeypatch.setattr("umbp.retention.learning.model._HISTORY", 8192)
    size = 600 if tiny == "a system prompt" else 2800
    model = own(size)
    for prompt, output in flooded(chats(201, 50, first=0.3), tiny, 25, 640):
        model.observe(prompt, output)
    assert model._judge.is_ample
    assert model._judge.slack_size < size / 2


def test_requests_without_a_block_change_no_decision():
    requests = list(chats(600, 40, first=0.3))

    def decisions(count):
        model, made = own(150), []
        for prompt, output in flooded(requests, "no block", 25, count):
            priority = model.observe(prompt, output)
            made += [(priority, model.is_exclusive, model.stores_decode_kv())] * bool(prompt)
        return made

    assert decisions(10 * HISTORY) == (few := decisions(1))
    assert {is_exclusive for _, is_exclusive, _ in few} == {True, False}


def test_a_request_without_a_block_never_has_the_number_of_one_with_an_output():
    model = own(400)
    model.observe(text(4), text(4))
    model.observe([])
    assert [one.number for one in model.take_dropped()] == [model.now - 1]


# ------------------------------------------------------------ the bounded parts


def test_prompts_that_repeat_a_hash_are_forgotten_like_others():
    model = own(400)
    for _ in range(2 * HISTORY):
        model.observe(text(1) * 5)
    assert len(model._prompts) == len(model._by_sample) == HISTORY


def test_the_stack_measures_any_distance_in_bounded_room():
    stack, dice, sizes = TwoStacks(HISTORY), random.Random(0), [0]
    for number in range(1, 50_001):
        sizes.append(dice.choice([0, 0, 1, 2, 300]))
        stack.begin(number)
        stack.add_prompt(number, sizes[-1])
    assert stack._count <= len(stack._firsts) < 5000
    for back in (10, HISTORY - 1, 3000, 20_000, 49_999):
        real = sum(sizes[-1 - back : -1])
        measured = stack.distance(50_000 - back, 50_000, Queued(0, 0)).without_outputs
        assert real <= measured <= real * (1 if back < HISTORY else 1.04)
        number = stack.number_at(real, 50_000, with_outputs=False)
        assert 50_000 - number == pytest.approx(back, rel=0.04, abs=5)


@pytest.mark.parametrize("count", [1000, 100_000])
def test_remnants_stand_for_all_that_was_forgotten(count):
    remnants, sizes = Remnants(4096), [1 + 99 * (number % 10 == 0) for number in range(count)]
    for number, size in enumerate(sizes):
        remnants.add(number, Remnant(number, size, 0))
    assert len(remnants._by_key) == len(remnants._heap) == min(count, 4096)
    for part in (range(count // 2), range(count // 2, count)):
        total = sum(one.size for one in remnants.take_back(part))
        assert total == pytest.approx(sum(sizes) / 2, rel=0.2)
    assert not remnants.take_back(range(count))
