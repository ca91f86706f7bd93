# SPDX-License-Identifier: Apache-2.0
"""Draws a set-up from a number: a family, a backend, sizes, vLLM's flags and classes of clients."""

import functools
import itertools
import math
from collections.abc import Iterator
from statistics import fmean
from typing import Any, Final

import attrs

from benchmarks.hits.clock.cases import Disk
from benchmarks.hits.clock.times import TIMES
from benchmarks.hits.judge.flags import FAMILIES, Flags, draw_flags
from benchmarks.hits.random_traffic import (
    Bounds,
    Dice,
    Request,
    Stream,
    draw_stream,
    length,
    working_set,
)

BACKENDS: Final = {"memory": "umbp", "shared": "umbp-shared", "plain": "umbp-plain"}
"""The clock's connector for each. ``plain`` stands for MORI's pools."""

TURNS: Final = 600
WARM_UP_TURNS: Final = 200
"""A run ends after ``TURNS`` answers, of which these first ones do not count."""

BOUNDS: Final = Bounds(wave=120, longest=240, wave_turns=(2, 5, 30, 30))
_ODDS: Final = 4, 6, 3, 1
"""Waves are the most common streams, because those with many turns stand for agents."""
_ODD_NUMBER: Final = 2654435761
_READ_AHEAD: Final = 2000
"""The conversations in this many requests of a stream are handed out together."""
_SAMPLE: Final = 300
"""The sizes of GPU and pool follow from this many requests of each class."""
_RARE_ODDS: Final = 0.3
"""The share of the draws without a flag for the order that have agents and a rare urgent class."""
_PRIORITIES: Final = "classes", "classes", "spread", "deadlines"
_ORDERS: Final = "policy", "cache_aware_admission_window"
_AGENTS: Final = {"kind": "waves", "turns": 30, "go_on": 1, "samples": 1}
_FLOOD_EVERY, _FLOOD_AT = 5, 3
"""One draw in five has a class that saturates the engines, beside a light one."""
_NO_PAUSE_LOAD: Final = 1000
_CONTEXTS_MIN: Final = 4
"""A GPU holds at least this many requests of the mean length."""


@attrs.frozen(slots=False)
class ClientClass:
    """Clients that take their conversations from one stream of random traffic.

    Attributes:
        name: Chooses the stream's shape.
        count: How many there are. Each has one conversation at a time, and pauses after a turn.
        block_tokens: The tokens for which a block of the stream stands.
        answer_tokens: The same for a block of an answer. Long answers would hide all prefill.
        load: What they would ask of the engines, in times their capacity without any hit.
        begin_turns: They begin when the others have had this many answers.
        patience_s: They give up after this time without a first token.
        waits_for_end: Whether only the whole answer ends their wait. They allow for its length.
        retries: Whether they send a request once more after they have given up.
    """

    name: str
    count: int
    block_tokens: int
    answer_tokens: int
    load: float
    begin_turns: int = 0
    patience_s: float = math.inf
    waits_for_end: bool = False
    retries: bool = False

    def stream(self, seed: int) -> Stream:
        """Returns their requests. A seed changes these, and not their shape."""
        dice = Dice(self.name)
        stream = draw_stream(dice, BOUNDS, _ODDS)
        dice.seed(f"{self.name} {seed}")
        return stream

    def conversations(self, seed: int) -> Iterator[Iterator[list[Request]]]:
        """Yields the turns of each conversation. A turn has a request for each sample.

        The texts have a number for each token, and not for each block.
        """
        requests = itertools.chain.from_iterable(self.stream(seed))
        answers: set[int] = set()

        def spelled(piece: range) -> range:
            size = self.answer_tokens if piece.start in answers else self.block_tokens
            first = piece.start * self.block_tokens
            # A text ends anywhere within its last block.
            return range(first, first + size * len(piece) - _ODD_NUMBER * piece.stop % size)

        def turns(own: list[Request]) -> Iterator[list[Request]]:
            for prompt, samples in itertools.groupby(own, lambda one: one.prompt):
                text = tuple(map(spelled, prompt))
                yield [one._replace(prompt=text, answer=spelled(one.answer)) for one in samples]

        while True:
            found: dict[int, list[Request]] = {}
            for one in itertools.islice(requests, _READ_AHEAD):
                answers.add(one.answer.start)
                found.setdefault(one.conversation, []).append(one)
            yield from map(turns, found.values())

    @functools.cached_property
    def sample(self) -> list[Request]:
        """The first requests of the seed 0, if the clients take turns."""
        conversations = self.conversations(0)
        clients = [itertools.chain.from_iterable(conversations) for _ in range(self.count)]
        turns = (next(one) for one in itertools.cycle(clients))
        return list(itertools.islice(itertools.chain.from_iterable(turns), _SAMPLE))

    def __str__(self) -> str:
        words = [f"{self.count} clients, load {self.load:.2g}"]
        words += [f"blocks of {self.block_tokens} and {self.answer_tokens} tokens"]
        words += [f"from turn {self.begin_turns}"] * bool(self.begin_turns)
        if self.patience_s < math.inf:
            what = "the end" if self.waits_for_end else "the first token"
            words += [f"wait {self.patience_s:.0f} s for {what}" + " and retry" * self.retries]
        shape = " ".join(f"{key}={value}" for key, value in self.stream(0).shape.items())
        return f"{', '.join(words)}: {shape}"


@attrs.frozen(slots=False, kw_only=True)
class Flood(ClientClass):
    """A batch job, or a stream of tiny requests. It never pauses, and each prompt is new.

    Its answers do not count towards the end of a run.
    """

    system_tokens: int
    own_tokens: int

    def conversations(self, seed: int) -> Iterator[Iterator[list[Request]]]:
        system = (range(self.system_tokens),) * bool(self.system_tokens)
        for number in itertools.count():
            begin = self.system_tokens + number * (self.own_tokens + self.answer_tokens)
            end = begin + self.own_tokens
            prompt = *system, range(begin, end)
            yield iter([[Request(number, number, prompt, range(end, end + self.answer_tokens))]])

    def __str__(self) -> str:
        prompts = f"{self.system_tokens} shared and {self.own_tokens} new tokens"
        return f"{self.count} clients without a pause: {prompts}, answers of {self.answer_tokens}"


@attrs.frozen
class Setup:
    """All that the contenders of a draw have in common.

    Attributes:
        contexts: How many requests of ``typical_tokens`` each engine's GPU holds.
        pool: Each engine's share of the pool, in times the GPU's KV cache.
        priorities: ``classes``: one for each class. ``spread``: random ones within each class's
            range. ``deadlines``: the time of arrival plus a slack. Without the policy ``priority``,
            vLLM ignores them.
        classes: The most urgent comes first.
    """

    number: int
    family: str
    backend: str
    engines: int
    contexts: int
    typical_tokens: int
    pool: float
    flags: Flags
    priorities: str
    classes: tuple[ClientClass, ...]

    @property
    def urgent_count(self) -> int:
        """How many of the first classes vLLM serves first."""
        return 1 if "policy" in self.flags else len(self.classes)

    @property
    def longest_tokens(self) -> int:
        """No request is longer with its answer."""
        return BOUNDS.longest * max(one.block_tokens for one in self.classes)

    @property
    def disk(self) -> Disk:
        """A disk for its pool. It may be smaller than the pool, and far slower than prefill."""
        dice, times = Dice(f"disk {self.number}"), TIMES[self.family]
        tokens = self.typical_tokens
        prefill_gb_per_s = tokens * times.token_bytes / times.prefill_s(0, tokens) / 1e9
        write, read = dice.between(0.01, 3), dice.between(0.1, 30)
        numbers = (
            self.pool * dice.between(0.7, 16),
            write * prefill_gb_per_s,
            read * prefill_gb_per_s,
        )
        return Disk(*(float(f"{one:.2g}") for one in numbers))

    def work_s(self, known_tokens: int, prompt_tokens: int, answer_tokens: int) -> float:
        """Returns what a turn takes of a full engine's time, if its hit has ``known_tokens``."""
        times = TIMES[self.family]
        batch = min(self.contexts, int(self.flags.get("max_num_seqs") or self.contexts))
        token_s = times.decode_s(batch, batch * self.typical_tokens) / batch
        return times.prefill_s(known_tokens, prompt_tokens) + answer_tokens * token_s

    def pause_s(self, clients: ClientClass) -> float:
        """Returns the mean pause with which a class causes its load."""
        work_s = fmean(self.work_s(0, length(r.prompt), len(r.answer)) for r in clients.sample)
        return clients.count * work_s / (clients.load * self.engines)

    def __str__(self) -> str:
        sizes = f"{self.engines} x {self.contexts} contexts of {self.typical_tokens:,} tokens"
        head = f"draw {self.number}: {self.family}, {self.backend}, {sizes}, pool {self.pool:g}x"
        flags = " ".join(f"{name}={value}" for name, value in self.flags.items()) or "none"
        classes = (f"  class {at}: {one}" for at, one in enumerate(self.classes))
        return "\n".join((head, f"  flags: {flags}; priorities: {self.priorities}", *classes))


def _draw_class(name: str, load: float, *, is_first_to_begin: bool) -> ClientClass:
    dice = Dice(f"clients {name}")
    block_tokens = dice.choice([32, 128, 128, 256, 256])
    clients = ClientClass(
        name,
        count=round(dice.between(6, 100)),
        block_tokens=block_tokens,
        answer_tokens=max(1, block_tokens // dice.choice([2, 8, 16, 32, 64])),
        load=load,
    )
    if dice.random() < 0.4 and not is_first_to_begin:
        clients = attrs.evolve(clients, begin_turns=dice.randrange(WARM_UP_TURNS))
    if dice.random() < 0.25:
        waits_for_end, retries = dice.choices([False, True], k=2)
        patience_s = dice.between(10, 200)
        clients = attrs.evolve(
            clients, patience_s=patience_s, waits_for_end=waits_for_end, retries=retries
        )
    return clients


def _long_talks(name: str, *fields: Any, **more: Any) -> ClientClass:
    """Returns a class with these fields, whose conversations have many turns."""
    drawn = (ClientClass(f"{name} {at}", *fields, **more) for at in itertools.count())
    return next(one for one in drawn if _AGENTS.items() <= one.stream(0).shape.items())


def _draw_flood(number: int, dice: Dice) -> tuple[ClientClass, Flood]:
    """Returns conversations that leave the engines time, and a class that takes all of it."""
    is_tiny = dice.random() < 0.5
    # Beside tiny requests, many long answers are under way in an engine that has room.
    answer_tokens = dice.choice([8, 32] if is_tiny else [1, 2])
    fields = dice.randint(60, 120), 256, answer_tokens, dice.uniform(0.5, 0.9)
    light = _long_talks(f"{number}.light", *fields)
    if dice.random() < 0.4:
        light = attrs.evolve(light, patience_s=dice.between(10, 60), retries=True)
    own_tokens = round(dice.between(16, 64) if is_tiny else dice.between(2000, 16000))
    return light, Flood(
        f"{number}.flood",
        count=round(dice.between(2, 6)),
        block_tokens=light.block_tokens,
        answer_tokens=1 if is_tiny else 10,
        load=_NO_PAUSE_LOAD,
        begin_turns=WARM_UP_TURNS,
        system_tokens=dice.choice([0, 0, 2048 if is_tiny else 32768]),
        own_tokens=own_tokens,
    )


def _draw_agents(number: int, dice: Dice) -> tuple[ClientClass, ClientClass]:
    """Returns a monitor or a few interactive users, and a queue of long conversations."""
    rare = ClientClass(f"{number}.rare", dice.randint(1, 3), 32, 1, dice.between(0.005, 0.03))
    count, load = dice.randint(20, 50), dice.between(5, 30)
    return rare, _long_talks(f"{number}.agents", count, 256, 4, load)


def draw_setup(number: int) -> Setup:
    """Returns the set-up of a draw. Its pool is around the size that its traffic needs."""
    dice = Dice(f"set-up {number}")
    family = dice.choices(FAMILIES, [3, 2, 2, 1])[0]
    backend = dice.choices(list(BACKENDS), [2, 1, 1])[0]
    engines = dice.choices([1, 2], [2 if backend == "shared" else 1, backend == "shared"])[0]
    flags = draw_flags(family, number)
    count = dice.choice([1, 2, 2, 2, 2, 3] if "policy" in flags else [1, 1, 2, 3])
    loads = [dice.between(0.3, 30) for _ in range(count)]
    if dice.random() < 0.75:  # Urgent clients that overload the engine leave no turn to others.
        loads.sort()
    classes = tuple(
        _draw_class(f"{number}.{at}", load, is_first_to_begin=at == len(loads) - 1)
        for at, load in enumerate(loads)
    )
    own = Dice(f"rare class {number}")
    has_rare = own.random() < _RARE_ODDS and flags.keys().isdisjoint(_ORDERS)
    has_flood = number % _FLOOD_EVERY == _FLOOD_AT
    if has_flood:
        classes, has_rare = _draw_flood(number, own), False
    elif has_rare:
        classes, flags["policy"] = _draw_agents(number, own), "priority"
    samples = [one.sample for one in classes if not isinstance(one, Flood)]
    typical = fmean(length(one.prompt) + len(one.answer) for some in samples for one in some)
    needed = sum(map(working_set, samples)) / typical / engines
    pool = round(dice.between(1, 8), 1)
    share = dice.between(0.6, 1) if has_rare else dice.between(0.2, 1.6)
    if has_flood:  # The GPU has room for the running requests, and the pool loses many others.
        pool, share = round(own.between(0.3, 1.5), 1), own.between(0.3, 0.9)
    contexts = max(_CONTEXTS_MIN, round(share * needed / (1 + pool)))
    priorities = dice.choice(["classes"] if has_rare else _PRIORITIES)
    sizes = engines, contexts, round(typical), pool
    return Setup(number, family, backend, *sizes, flags, priorities, classes)
