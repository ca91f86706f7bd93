# SPDX-License-Identifier: Apache-2.0
"""Plays the classes of clients of a set-up on the clock's engines, and sums up what they saw."""

import functools
import itertools
import math
import random
from collections.abc import Callable, Iterator
from typing import Final, TypeAlias

import attrs
import numpy as np

from benchmarks.hits.clock.jobs import Job
from benchmarks.hits.clock.run import Run
from benchmarks.hits.clock.times import TIMES
from benchmarks.hits.engine import Hung
from benchmarks.hits.judge.setups import TURNS, WARM_UP_TURNS, ClientClass, Flood, Setup
from benchmarks.hits.judge.verdict import ClassFigures, Figures
from benchmarks.hits.random_traffic import Request, length
from benchmarks.hits.trace import Turn
from lab.waiting import Waited, Waits

_Client: TypeAlias = Iterator[list[Request]]
"""Yields the requests of each turn."""

_TEMPLATE_TOKENS: Final = 5
_PRIORITY_RANGE: Final = 100
"""With ``spread``, each class has this many priorities."""
_SLACK_S: Final = 5.0
"""With ``deadlines``, the slack of the first class is up to this, and that of each next one is up
to ten times as long."""
_HUNG_S: Final = 20_000.0
"""An engine hangs if no answer ends for this many simulated seconds."""
_SENT_MAX: Final = 5 * TURNS
"""A run in which most clients give up ends after this many requests."""
_FLOODED_SENT_MAX: Final = 2 * TURNS


def as_turn(request: Request, hash_tokens: int, origin: int) -> Turn:
    """Returns a request with an id for each hash. All its ids are at least ``origin``.

    The number of a token always follows the same beginning, so it can stand for a hash.
    """
    pieces = [np.arange(one.start, one.stop) for one in (*request.prompt, request.answer)]
    numbers = np.concatenate(pieces) + origin
    # The next turn lacks the answer, so its first tokens can stand for the end of the template.
    answer_tokens = max(1, len(pieces[-1]) - request.has_template * _TEMPLATE_TOKENS)
    tokens = len(numbers) - answer_tokens
    ids, count = numbers[hash_tokens - 1 :: hash_tokens].tolist(), tokens // hash_tokens
    return Turn(
        0, 0, tokens, ids[:count], ids[count:], True, request.session, answer_tokens=answer_tokens
    )


class _Clients:
    """The clients of one class. None waits for another, so vLLM decides who gets ahead."""

    def __init__(self, run: Run, setup: Setup, at: int, seed: int, hash_tokens: int) -> None:
        self._run, self._setup, self._at, self._hash_tokens = run, setup, at, hash_tokens
        self.spec: ClientClass = setup.classes[at]
        self._conversations = self.spec.conversations(seed)
        self._dice = random.Random(f"pauses {self.spec.name} {seed}")
        self._pause_s = setup.pause_s(self.spec)
        self._open: dict[Job, tuple[_Client, Request]] = {}
        # The tokens of each piece of text that an earlier request has had.
        self._known: dict[int, int] = {}
        self.gave_up: dict[Job, float] = {}
        # The first try of each turn by its last one, and the engine's steps when a job gave up.
        self._first_tries: dict[Job, Job] = {}
        self._gave_up_steps: dict[Job, float] = {}

    def waits(self, begin_s: float) -> Iterator[Waited]:
        """Yields each turn's wait from its first try, unless that wait was over at ``begin_s``."""
        run = self._run
        for job, first in self._first_tries.items():
            end_s = job.first_s or self.gave_up.get(job, run.now_s)
            steps = job.first_step or self._gave_up_steps.get(job)
            steps = steps or run.engine_of[job].steps_until(run.now_s)
            if end_s > begin_s:
                yield Waited(end_s - first.arrived_s, steps - first.arrived_step)

    def begin(self) -> None:
        for _ in range(self.spec.count):
            self._pause(itertools.chain.from_iterable(self._conversations))

    def ended(self, job: Job) -> None:
        client, _ = self._open.pop(job)
        if all(other is not client for other, _ in self._open.values()):
            self._pause(client)

    def _pause(self, client: _Client) -> None:
        def ask() -> None:
            for request in next(client):
                self._send(client, request)

        self._run.after(self._dice.expovariate(1 / self._pause_s), ask)

    def _send(self, client: _Client, request: Request, first_try: Job | None = None) -> None:
        run, spec = self._run, self.spec
        turn = as_turn(request, self._hash_tokens, self._at << 48)
        known = sum(min(len(one), self._known.get(one.start, 0)) for one in request.prompt)
        for one in (*request.prompt, request.answer):
            self._known[one.start] = max(len(one), self._known.get(one.start, 0))
        turn = attrs.evolve(turn, shared_tokens=known)
        job = Job(self._at, turn, run.now_s, priority=self._priority(request))
        self._open[job], self._first_tries[job] = (client, request), first_try or job
        may_retry = spec.retries and first_try is None
        abort = run.send(job)
        if spec.patience_s < math.inf:
            answer_s = 2 * job.turn.answer_tokens * TIMES[self._setup.family].step_s
            give_up = functools.partial(self._give_up, job, abort, may_retry=may_retry)
            run.after(spec.patience_s + spec.waits_for_end * answer_s, give_up)

    def _give_up(self, job: Job, abort: Callable[[], None], *, may_retry: bool) -> None:
        if job not in self._open or not (job.first_s is None or self.spec.waits_for_end):
            return
        abort()
        self.gave_up[job] = self._run.now_s
        self._gave_up_steps[job] = self._run.engine_of[job].steps_until(self._run.now_s)
        if may_retry:
            self._send(*self._open.pop(job), self._first_tries.pop(job))
        else:
            self.ended(job)

    def _priority(self, request: Request) -> int:
        share = random.Random(request.answer.start + length(request.prompt)).random()
        match self._setup.priorities:
            case "spread":
                return int(_PRIORITY_RANGE * (self._at + share))
            case "deadlines":
                return round(1000 * (self._run.now_s + share * _SLACK_S * math.pow(10, self._at)))
        return self._at


class ClassRun(Run):
    """A run with the clients of a set-up."""

    def __init__(self, setup: Setup, seed: int, hash_tokens: int) -> None:
        super().__init__(self._ended)
        self._setup = setup
        self._classes = [
            _Clients(self, setup, at, seed, hash_tokens) for at in range(len(setup.classes))
        ]
        self._ends_s: list[float] = []
        self._begin_classes()

    def play(self) -> Figures:
        """Lets the clients have their turns.

        Raises:
            Hung: No answer has ended for a long time.
        """
        is_flooded = any(isinstance(one, Flood) for one in self._setup.classes)
        sent_max = _FLOODED_SENT_MAX if is_flooded else _SENT_MAX
        while len(self._ends_s) < TURNS and len(self.jobs) < sent_max:
            if not self.advance((self._ends_s or [0])[-1] + _HUNG_S):
                raise Hung(f"no answer ends after {len(self._ends_s)} turns")
        warm_up = min(WARM_UP_TURNS, len(self._ends_s) // (1 if is_flooded else 3))
        begin_s = self._ends_s[warm_up - 1] if warm_up else 0.0
        classes = tuple(self._figures(at, begin_s) for at in range(len(self._classes)))
        return Figures(self.now_s - begin_s, classes)

    def _ended(self, job: Job) -> None:
        clients = self._classes[job.agent]
        clients.ended(job)
        if not isinstance(clients.spec, Flood):
            self._ends_s.append(self.now_s)
            self._begin_classes()

    def _begin_classes(self) -> None:
        for clients in self._classes:
            if clients.spec.begin_turns == len(self._ends_s):
                clients.begin()

    def _figures(self, at: int, begin_s: float) -> ClassFigures:
        """A request without a first token counts with its wait so far."""
        gave_up = self._classes[at].gave_up
        jobs = [one for one in self.jobs if one.agent == at]
        done = [one for one in jobs if (one.ended_s or 0) > begin_s]
        lost = [one for one, then_s in gave_up.items() if then_s > begin_s]
        firsts = ((one.first_s or gave_up.get(one, self.now_s), one.arrived_s) for one in jobs)
        waits = [first_s - arrived_s for first_s, arrived_s in firsts if first_s > begin_s]
        p50, p90 = map(float, np.percentile(waits or [0.0], [50, 90]))
        served = done + [one for one in lost if one.first_s is not None]
        turns = [one.turn for one in done]
        work_s = sum(self._setup.work_s(t.shared_tokens, t.tokens, t.answer_tokens) for t in turns)
        return ClassFigures(
            turns=len(done),
            gave_up=len(lost),
            work_s=round(work_s, 3),
            prompt_tokens=sum(one.turn.tokens for one in served),
            new_tokens=sum(one.turn.tokens - one.turn.shared_tokens for one in served),
            prefill_tokens=sum(one.computed for one in served),
            ttft_p50_s=round(p50, 3),
            ttft_p90_s=round(p90, 3),
            waits=Waits.of(self._classes[at].waits(begin_s)),
        )
