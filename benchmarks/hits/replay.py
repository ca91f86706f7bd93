# SPDX-License-Identifier: Apache-2.0
"""Replays traffic through connectors on vLLM's real scheduler, without a model.

To save time, one of the engine's blocks stands for one of the trace's larger blocks. Steps take no
time. After its prompt, a request gets no token, so it keeps its blocks until its duration is over.
Then it computes its whole answer at once, and ends.
"""

import contextlib
import heapq
import itertools
import random
from collections import deque
from collections.abc import Callable, Iterator, Sequence
from typing import Final

import attrs
from vllm.v1.request import RequestStatus

from benchmarks.control_plane.engine import BLOCK_TOKENS, PlaneEngine, Shape
from benchmarks.hits.balancers import Balancer, sticky
from benchmarks.hits.connectors import LAYERS, Counted
from benchmarks.hits.reports import Report, take_due
from benchmarks.hits.trace import Traffic, Turn
from lab.builder import fixed_output

WARM_UP: Final = 0.2
"""This share of the requests fills the caches, and is not counted."""

_RUNNING_MAX: Final = 256

_FURTHER: Final[Iterator[Turn]] = iter(())
"""The client of each sample after the first. It sends nothing."""


@attrs.frozen
class Setup:
    """Each engine, and the length of a run. A transfer ends ``delay_steps`` after its own step."""

    gpu_tokens: int
    step_tokens: int
    requests: int
    delay_steps: int = 0


@attrs.frozen
class Result:
    """Numbers of the trace's tokens, after the warm-up."""

    prompt: int
    computed: int
    stored: int
    loaded: int


def _tokens(blocks: list[int]) -> list[int]:
    """Only a block's last token has its id, so that an answer can complete its prompt's block."""
    tokens = [0] * (len(blocks) * BLOCK_TOKENS)
    tokens[BLOCK_TOKENS - 1 :: BLOCK_TOKENS] = blocks
    return tokens


class _Engine:
    """An engine, and what it has computed. ``on_start`` gets the id of each request that starts."""

    def __init__(
        self, connector: Counted, traffic: Traffic, setup: Setup, on_start: Callable[[str], None]
    ) -> None:
        self.connector = connector
        self.prompt = self.computed = 0
        self._on_start = on_start
        self._delay_steps = setup.delay_steps
        self._scale = traffic.block_tokens // BLOCK_TOKENS
        step_tokens = setup.step_tokens // self._scale
        shape = Shape(
            layers=LAYERS,
            blocks=setup.gpu_tokens // traffic.block_tokens + 1,
            requests=min(_RUNNING_MAX, step_tokens),
            step_tokens=step_tokens,
            model_tokens=traffic.tokens_max // self._scale + BLOCK_TOKENS,
        )
        self._engine = PlaneEngine(connector, shape, timed_hooks=())
        self._unstarted: set[str] = set()
        self._last_tokens: dict[str, list[int]] = {}
        self._reports: deque[Report] = deque()
        self._steps = 0

    @property
    def open_count(self) -> int:
        """Number of requests that wait or run."""
        return len(self._last_tokens)

    def add(self, turn: Turn, answer_blocks: list[int]) -> str:
        """Adds a request for one sample, and returns its id."""
        rest = max(1, turn.tokens // self._scale % BLOCK_TOKENS)
        answer = _tokens(answer_blocks)[rest:]
        request = self._engine.add_prompt(_tokens(turn.blocks) + [0] * rest, len(answer) + 1)
        request_id: str = request.request_id
        self._unstarted.add(request_id)
        self._last_tokens[request_id] = answer
        return request_id

    def end(self, request_id: str) -> None:
        """Computes the answer of a request, and ends it."""
        scheduler = self._engine.scheduler
        if answer := self._last_tokens.pop(request_id):
            scheduler.requests[request_id].append_output_token_ids(answer)
            self.settle()
        scheduler.finish_requests(request_id, RequestStatus.FINISHED_STOPPED)

    def settle(self) -> None:
        """Runs steps until nothing more happens."""
        # A connector may put a request off for a step without a transfer.
        while self._step() or (self._unstarted and self._step()):
            pass

    def close(self) -> None:
        """Shuts the engine down."""
        self._engine.close()

    def _step(self) -> bool:
        """Runs a step. Returns whether it computed anything, or a transfer was under way."""
        scheduler = self._engine.scheduler
        output = scheduler.schedule()
        answers, received = self.connector.execute(output.kv_connector_metadata)
        self._steps += 1
        if answers or received:
            due = self._steps + self._delay_steps
            self._reports.append(Report(due, answers, received, self.connector.failed))
        is_busy = bool(self._reports or output.num_scheduled_tokens)
        for request_id, count in output.num_scheduled_tokens.items():
            request = scheduler.requests[request_id]
            answered = max(0, request.num_computed_tokens - request.num_prompt_tokens)
            self.computed += max(0, count - answered)
            if request_id in self._unstarted:
                self._unstarted.remove(request_id)
                self.prompt += request.num_prompt_tokens
                self._on_start(request_id)
        report = take_due(self._reports, self._steps)
        scheduler.update_from_output(output, fixed_output(scheduler, output, report))
        return is_busy


class Replay:
    """One run, with an engine for each connector."""

    def __init__(
        self,
        connectors: Sequence[Counted],
        traffic: Traffic,
        setup: Setup,
        balancer: Balancer = sticky,
    ) -> None:
        self._connectors = connectors
        self._traffic = traffic
        self._setup = setup
        self._balancer = balancer
        self._engines: list[_Engine] = []
        self._now_s = 0.0
        # A turn arrives, or the request with this id ends.
        self._events: list[tuple[float, int, Turn | str, Iterator[Turn]]] = []
        self._order = itertools.count()
        self._open: dict[str, tuple[_Engine, float, Iterator[Turn]]] = {}
        self._started = 0
        self._random = random.Random(0)
        for client in traffic.clients():
            self._expect(client)

    def run(self) -> Result:
        """Starts the engines, replays the traffic, and closes them."""
        engines = self._engines
        with contextlib.ExitStack() as stack:
            for connector in self._connectors:
                engines.append(_Engine(connector, self._traffic, self._setup, self._start))
                stack.callback(engines[-1].close)
            self._play(int(WARM_UP * self._setup.requests))
            for one in engines:
                one.prompt = one.computed = one.connector.stored = one.connector.loaded = 0
            self._play(self._setup.requests)
        block = self._traffic.block_tokens
        scale = block // BLOCK_TOKENS
        return Result(
            sum(one.prompt for one in engines) * scale,
            sum(one.computed for one in engines) * scale,
            round(sum(one.connector.stored for one in engines) * block),
            round(sum(one.connector.loaded for one in engines) * block),
        )

    def _play(self, request_count: int) -> None:
        while self._started < request_count:
            if not self._events:
                raise RuntimeError(f"{len(self._open)} requests never start")
            self._now_s, _, event, client = heapq.heappop(self._events)
            if isinstance(event, Turn):
                counts = [one.open_count for one in self._engines]
                engine = self._engines[self._balancer(event, counts)]
                self._open[engine.add(event, event.answer)] = engine, event.duration_s, client
                # Samples differ in length, so other requests end between them.
                for answer in event.other_answers:
                    duration_s = event.duration_s * self._random.random()
                    self._open[engine.add(event, answer)] = engine, duration_s, _FURTHER
            else:
                engine, _, _ = self._open.pop(event)
                engine.end(event)
                self._expect(client)
            engine.settle()

    def _start(self, request_id: str) -> None:
        _, duration_s, client = self._open[request_id]
        self._started += client is not _FURTHER
        self._after(duration_s, request_id, client)

    def _expect(self, client: Iterator[Turn]) -> None:
        if (turn := next(client, None)) is not None:
            self._after(turn.pause_s, turn, client)

    def _after(self, seconds: float, event: Turn | str, client: Iterator[Turn]) -> None:
        heapq.heappush(self._events, (self._now_s + seconds, next(self._order), event, client))
