# SPDX-License-Identifier: Apache-2.0
"""Times vLLM's planning of a step while many requests wait whose prefixes are lost.

All prompts begin with one long system prompt, which vLLM searches again for each request that it
passes. The pool holds a tenth of the conversations, and a request ends in about every third step.
"""

import contextlib
import itertools
import time
from collections.abc import Callable, Mapping
from typing import Any, Final

from benchmarks.control_plane.cases import Samples, settled_heap
from benchmarks.control_plane.engine import BLOCK_TOKENS, Connector, PlaneEngine, Shape
from benchmarks.hits.connectors import LAYERS, Umbp, open_connectors

_RUNNING: Final = 32
_ANSWER_TOKENS: Final = range(64, 128, 3)
_ROUND_STEPS: Final = 100
_ENDLESS_PERCENT: Final = 10**9
"""No model runs, so the default wait would be over at once."""


class _Conversations:
    """An engine that has served each conversation once. Each sends its next turn without pause."""

    def __init__(self, peer: Connector, engine: PlaneEngine, count: int, system: int) -> None:
        self._peer, self.engine, self._system = peer, engine, system
        self._outputs = itertools.cycle(_ANSWER_TOKENS)
        self._live: dict[Any, int] = {}
        self._turns = 0
        for number in range(count):
            self._send(number, 2)
        while self._turns < count:
            self._step_s()

    def _send(self, number: int, outputs: int) -> None:
        prompt = [*range(self._system), number, *range(_own_tokens(self._system))]
        self._live[self.engine.add_prompt(prompt, outputs)] = number

    def _step_s(self) -> float:
        engine, begin_s = self.engine, time.thread_time()
        output = engine.schedule()
        took_s, running = time.thread_time() - begin_s, list(engine.scheduler.running)
        engine.complete(output, *self._peer.execute(output.kv_connector_metadata))
        for request in running:
            if request.is_finished():
                self._turns += 1
                self._send(self._live.pop(request), next(self._outputs))
        return took_s

    def step_us(self) -> float:
        """Runs a round, and returns the mean time to plan a step."""
        return sum(self._step_s() for _ in range(_ROUND_STEPS)) / _ROUND_STEPS * 1e6


def _own_tokens(system: int) -> int:
    """Just enough that a conversation's loss counts as a lost prefix."""
    return system * 3 // 8


def measure_lost(waiting: int, system: int, rounds: int) -> Samples:
    """Returns microseconds a step, by connector. The system prompt has ``system`` tokens."""
    own = _own_tokens(system)
    blocks = (system + _RUNNING * (own + _ANSWER_TOKENS.stop)) // BLOCK_TOKENS
    shape = Shape(
        layers=LAYERS, requests=4 * _RUNNING, blocks=blocks, step_tokens=8192, model_tokens=16384
    )
    with contextlib.ExitStack() as stack:
        makers: Mapping[str, Callable[[], Connector]] = {
            "umbp": lambda: Umbp(3 * blocks, lost_prefix_wait_percent=_ENDLESS_PERCENT),
            "umbp, in vLLM's order": lambda: Umbp(3 * blocks, lost_prefix_wait_percent=0),
            "SimpleCPUOffload": lambda: stack.enter_context(
                open_connectors("simple", 3 * blocks, 1)
            )[0],
        }
        engines = {}
        for name, make in makers.items():
            engine = PlaneEngine(peer := make(), shape, timed_hooks=())
            stack.callback(engine.close)
            engines[name] = _Conversations(peer, engine, _RUNNING + waiting, system)
        samples: Samples = {name: [] for name in engines}
        with settled_heap():
            for _, name in itertools.product(range(rounds), engines):
                samples[name].append(engines[name].step_us())
        if not engines["umbp"].engine.connector.scheduler_side.core.counters.requests_set_aside:
            raise RuntimeError("umbp has set no request aside, so the times say nothing")
    return samples
