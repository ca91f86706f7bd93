# SPDX-License-Identifier: Apache-2.0
"""Times vLLM's whole step while KV memory is full and a long queue of requests waits.

Every prompt is in the pool and not in KV memory. A request ends every few steps, and a load takes
about as long, so most steps have an open load. New requests keep the queue at its length.
"""

import contextlib
import itertools
import time
from collections import deque
from collections.abc import Callable, Sequence
from typing import Any, Final

from benchmarks.control_plane.cases import Samples, settled_heap
from benchmarks.control_plane.engine import BLOCK_TOKENS, Connector, PlaneEngine, Shape

_RUNNING: Final = 32
_PROMPTS: Final = 3 * _RUNNING
_PROMPT_TOKENS: Final = 1025
_ANSWER_TOKENS: Final = range(64, 128, 3)
_LOAD_STEPS: Final = 4
_ROUND_STEPS: Final = 100
_BUDGET_S: Final = 60.0
"""No round begins after this much processor time. Steps that walk the queue would take minutes."""

_SHAPE: Final = Shape(
    # Blocks must run out first. At its limit of requests, vLLM does not look at the queue.
    requests=4 * _RUNNING,
    blocks=_RUNNING * (_PROMPT_TOKENS + _ANSWER_TOKENS.stop) // BLOCK_TOKENS,
    step_tokens=8192,
    model_tokens=2048,
)


class _FullEngine:
    """An engine that has stored all prompts, with ``waiting`` requests beyond those that fit."""

    def __init__(self, peer: Connector, engine: PlaneEngine, waiting: int) -> None:
        self._peer = peer
        self._engine = engine
        self._request_count = _RUNNING + waiting
        self._prompts = itertools.cycle(range(_PROMPTS))
        self._outputs = itertools.cycle(_ANSWER_TOKENS)
        self._answers: deque[tuple[list[Any], set[str]]] = deque([([], set())] * _LOAD_STEPS)
        for prompt in range(_PROMPTS):
            engine.add(_PROMPT_TOKENS, first_token=prompt)
            engine.run()
        engine.forget()
        peer.expect(found=True)
        self.step_us()

    def step_us(self) -> float:
        """Runs a round, and returns the mean time to plan a step and to take its results."""
        engine, took_s, loads, tokens = self._engine, 0.0, 0, 0
        for _ in range(_ROUND_STEPS):
            while len(engine.scheduler.requests) < self._request_count:
                prompt, outputs = next(self._prompts), next(self._outputs)
                engine.add(_PROMPT_TOKENS, first_token=prompt, outputs=outputs)
            begin_s = time.thread_time()
            output = engine.schedule()
            took_s += time.thread_time() - begin_s
            self._answers.append(self._peer.execute(output.kv_connector_metadata))
            answers, received = self._answers.popleft()
            begin_s = time.thread_time()
            engine.complete(output, answers, received)
            took_s += time.thread_time() - begin_s
            loads += len(received)
            tokens += output.total_num_scheduled_tokens
        # A connector that leaves the engine half empty would have short steps.
        if 2 * loads < _RUNNING or tokens < 0.8 * _RUNNING * _ROUND_STEPS:
            raise RuntimeError(f"{self._peer.name}: a round had {loads} loads and {tokens} tokens")
        return took_s / _ROUND_STEPS * 1e6


def measure_steps(makers: Sequence[Callable[[], Connector]], waiting: int, rounds: int) -> Samples:
    """Runs rounds with each connector in turn. Returns microseconds a step, by connector."""
    with contextlib.ExitStack() as stack:
        engines = {}
        for make in makers:
            peer = make()
            engine = PlaneEngine(peer, _SHAPE, timed_hooks=())
            stack.callback(engine.close)
            engines[peer.name] = _FullEngine(peer, engine, waiting)
        samples: Samples = {name: [] for name in engines}
        with settled_heap():
            end_s = time.thread_time() + _BUDGET_S
            for _ in range(rounds):
                for name, full in engines.items():
                    samples[name].append(full.step_us())
                if time.thread_time() > end_s:
                    break
    return samples
