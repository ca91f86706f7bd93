# SPDX-License-Identifier: Apache-2.0
"""Times the planning of a step while a long conversation waits for room, with windows or state.

The GPU has the conversation's attention blocks, but not its window or its state. vLLM searches its
cache in every step, whether the pool has the rest or not. The engines are simulated.
"""

import contextlib
import time
from typing import Final

from benchmarks.control_plane.cases import Samples
from lab.sim.engine import SimEngine
from lab.sim.models import EngineOptions, ModelKind, sim_model
from lab.sim.site import SimWorld

KINDS: Final = (ModelKind.WINDOW, ModelKind.HYBRID)
_STEP_TOKENS: Final = 256


def name_of(kind: ModelKind, *, is_stored: bool) -> str:
    return f"{kind.value}, {'a hit' if is_stored else 'no hit'} in the pool"


def _text(first: int, count: int) -> list[int]:
    return [(first + place * place) % 499 for place in range(count)]


def _full_engine(kind: ModelKind, tokens: int, steps: int, *, is_stored: bool) -> SimEngine:
    """Returns an engine that runs one request for ``steps`` steps, while the conversation waits."""
    longest = 2 * tokens + _STEP_TOKENS
    block_tokens = sim_model(EngineOptions(kind=kind)).groups[-1].block_tokens
    # Room for the conversation's next turn, but not beside the request that runs.
    blocks = (longest + 2 * _STEP_TOKENS) // block_tokens
    options = EngineOptions(
        kind=kind, num_blocks=blocks, step_tokens=_STEP_TOKENS, max_tokens=longest
    )
    engine = SimEngine(SimWorld(sim_model(options), capacity_objects=1 << 20))
    engine.add(_text(0, tokens + 1), 1)
    engine.drain()
    running = engine.add(_text(1, tokens // 2), steps + 3)
    while not running.received:
        engine.step()
    engine.forget(keeps=lambda _: True)
    for store in () if is_stored else engine.world.stores:
        store.evict(list(store))
    engine.add(_text(0, tokens + 1) + _text(2, tokens + _STEP_TOKENS - 2), 1)
    engine.step()
    return engine


def _step_us(engine: SimEngine) -> float:
    plan, took_s = engine.scheduler.schedule, 0.0

    def timed() -> object:
        nonlocal took_s
        begin_s = time.thread_time()
        output = plan()
        took_s = time.thread_time() - begin_s
        return output

    engine.scheduler.schedule = timed
    engine.step()
    del engine.scheduler.schedule
    if [one.source.num_computed_tokens > 0 for one in engine.live()] != [True, False]:
        raise RuntimeError("the conversation does not wait beside a running request")
    return took_s * 1e6


def measure_waiting_hits(tokens: int, rounds: int) -> Samples:
    """Plans a step with each engine in turn. Returns microseconds a step, by ``name_of``."""
    with contextlib.ExitStack() as stack:
        engines = {}
        for kind in KINDS:
            for is_stored in (True, False):
                engine = _full_engine(kind, tokens, rounds, is_stored=is_stored)
                stack.callback(engine.close)
                engines[name_of(kind, is_stored=is_stored)] = engine
        samples: Samples = {name: [] for name in engines}
        for _ in range(rounds):
            for name, engine in engines.items():
                samples[name].append(_step_us(engine))
    return samples
