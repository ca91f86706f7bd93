# SPDX-License-Identifier: Apache-2.0
"""Times the engine's thread in the steps of a chat's turn, on the stand-in for a GPU.

The step that computes the turn's prompt waits for the host, and all running requests wait with it.
vLLM's scheduler and both sides of each connector are real. The forward pass only sleeps.
"""

import contextlib
import random
import tempfile
import time
from collections import defaultdict
from collections.abc import Mapping, Sequence
from typing import Any, Final
from unittest import mock

from benchmarks.control_plane.beside_copies import Runner
from benchmarks.control_plane.cases import Samples
from benchmarks.control_plane.engine import Engine, PlaneEngine
from benchmarks.control_plane.peers import SimpleCpu
from benchmarks.control_plane.timed_gpu import TimedGpu
from umbp.connector.worker import parts

CONNECTORS: Final = ("umbp", "umbp shared", SimpleCpu.name)
PROMPT_STEP: Final = "the engine's thread in the step that computes a chat's turn"
OTHER_STEPS: Final = "in the nine decode steps around it"
QUIET_STEP: Final = "in a decode step without transfers"
WAIT: Final = "steps that the turn waits (a count)"

STORED_TOKENS: Final = 4000
NEW_TOKENS: Final = 200
_CHATS: Final = 8
"""KV memory holds fewer conversations, and the pool more."""
_RUNNING: Final = 4
_TURN_STEPS: Final = 10
_DECODE_S: Final = 0.006
_PROMPT_S: Final = 0.010


class _Runner(Runner):
    """Only a step with a prompt calls the hooks of its layers. The others run in a full graph."""

    has_prompt = False

    def execute(self, metadata: Any) -> tuple[list[Any], set[str]]:
        worker = self._worker
        worker.bind_connector_metadata(metadata)
        for layer in self._layers if self.has_prompt else ():
            worker.wait_for_layer_load(layer)
        worker.start_load_kv(None)
        worker.wait_for_save()
        received = worker.get_transfer_results(set()).finished_recving
        answer = worker.build_connector_worker_meta()
        worker.clear_connector_metadata()
        return [] if answer is None else [answer], set(received or ())

    def open(self, engine: Engine) -> None:
        with mock.patch.object(parts, "pass_kind", self._pass_kind):
            super().open(engine)

    def _pass_kind(self) -> str | None:
        return "prompt" if self.has_prompt else None


class _Chats:
    """One engine, in which some requests always decode."""

    def __init__(self, name: str, folder: str) -> None:
        self.samples: Samples = defaultdict(list)
        self._runner, self._source = _Runner(name, folder), random.Random(0)
        self.engine = PlaneEngine(self._runner, Runner.shape, timed_hooks=())
        self._chats = [self._text(STORED_TOKENS) for _ in range(_CHATS)]

    def _text(self, tokens: int) -> list[int]:
        return self._source.choices(range(10, 100_000), k=tokens)

    def _step(self) -> tuple[int, float]:
        """Returns the tokens of prompts that a step computes, and its microseconds."""
        engine, runner = self.engine, self._runner
        begun_s = time.thread_time()
        output = engine.schedule()
        tokens = output.total_num_scheduled_tokens - len(output.num_scheduled_tokens)
        runner.has_prompt = tokens > 0
        results = runner.execute(engine.metadata)
        launched_s = time.thread_time()
        time.sleep(_PROMPT_S if tokens else _DECODE_S)
        woken_s = time.thread_time()
        engine.complete(output, *results)
        return tokens, 1e6 * (launched_s - begun_s + time.thread_time() - woken_s)

    def play(self, index: int, *, is_timed: bool) -> None:
        """Runs one turn. The other requests fill no block, so all transfers are its own."""
        for _ in range(_RUNNING):
            self.engine.add_prompt(self._text(2), _TURN_STEPS + 3)
        for _ in range(2):
            self._step()
        turn = self.engine.add_prompt(self._chats[index % _CHATS] + self._text(NEW_TOKENS), 2)
        steps = [self._step() for _ in range(_TURN_STEPS)]
        self._step()
        if not is_timed:
            return
        prompts = [at for at, (tokens, _) in enumerate(steps) if tokens]
        if not turn.is_finished() or [steps[at][0] for at in prompts] != [NEW_TOKENS - 1]:
            raise RuntimeError(f"{self._runner.name} has not restored a turn: {steps}")
        prompt_us = steps[prompts[0]][1]
        self.samples[PROMPT_STEP].append(prompt_us)
        self.samples[OTHER_STEPS].append(sum(step_us for _, step_us in steps) - prompt_us)
        self.samples[QUIET_STEP].append(steps[-1][1])
        self.samples[WAIT].append(prompts[0])


def measure_turns(rounds: int, names: Sequence[str] = CONNECTORS) -> Mapping[str, Samples]:
    """Returns the samples of each connector. The connectors take turns."""
    with contextlib.ExitStack() as stack:
        stack.enter_context(TimedGpu().installed())
        engines = {}
        for name in names:
            engines[name] = _Chats(name, stack.enter_context(tempfile.TemporaryDirectory()))
            stack.callback(engines[name].engine.close)
        # The first rounds store the chats, and let umbp measure its loads.
        for index in range(-2 * _CHATS, rounds):
            for chats in engines.values():
                chats.play(index, is_timed=index >= 0)
        return {name: chats.samples for name, chats in engines.items()}
