# SPDX-License-Identifier: Apache-2.0
"""Measures how much a connector's threads delay the thread that launches the forward pass.

python -m benchmarks.control_plane.beside_copies [--connectors NAME ...] [--rounds N] [--json FILE]

vLLM's scheduler and both sides of each connector are real, and copies take their real time. The
forward pass is thousands of short calls that release the GIL. It needs two idle cores.
"""

import argparse
import contextlib
import logging
import os
import random
import resource
import statistics
import sys
import tempfile
import threading
import time
from collections import defaultdict
from collections.abc import Iterator, Mapping, Sequence
from pathlib import Path
from typing import Any, Final

import attrs
import numpy as np
import torch
from vllm.distributed.kv_transfer.kv_connector.factory import KVConnectorFactory
from vllm.distributed.kv_transfer.kv_connector.v1.base import KVConnectorRole

from benchmarks.common.measure import origin
from benchmarks.common.results import note, save
from benchmarks.control_plane.cases import settled_heap
from benchmarks.control_plane.engine import BLOCK_TOKENS, STEPS_MAX, Engine, PlaneEngine, Shape
from benchmarks.control_plane.ours import UmbpInProcess
from benchmarks.control_plane.peers import SimpleCpu
from benchmarks.control_plane.report import table
from benchmarks.control_plane.timed_gpu import (
    BLOCK_BYTES,
    LAYERS,
    LOAD,
    STAGED,
    STORE,
    Stream,
    TimedGpu,
)

PLANTED: Final = "planted poll"
PLAIN_LOADS: Final = "umbp, no overlap"
CONNECTORS: Final[Mapping[str, Mapping[str, object]]] = {
    "umbp": {"load_overlap": True},
    "umbp shared": {"load_overlap": True, "backend": "shared", "key_namespace": "benchmark"},
    PLAIN_LOADS: {"load_overlap": False},
    SimpleCpu.name: {},
    PLANTED: {"load_overlap": True},
}
"""Options by name. The last is umbp beside a thread that wakes every millisecond."""

QUIET: Final = "ten decode steps"
SHORT_STORE: Final = "a store of 700 tokens"
LONG_STORE: Final = "a store of 16,000 tokens"
RESTORE: Final = "a load of 16,000 tokens"
DELAY: Final = "ms by which the forward passes take longer"
HOOKS: Final = "ms in the worker's hooks"
OTHERS: Final = "ms of CPU time on the other threads"
WAKES: Final = "times that the other threads wake"

_LONG_TOKENS: Final = 16_000
_SHORT_TOKENS: Final = 700
_CONTEXTS: Final = 4
"""So many long prompts take turns. KV memory holds fewer, and the pool more."""
_RUNNING: Final = 8
_CALLS_OF_A_LAYER: Final = 64
_POLL_S: Final = 0.001
_SHAPE: Final = Shape(layers=LAYERS, blocks=1500, requests=16, step_tokens=8192)
_POOL_BYTES: Final = 12_000 * BLOCK_BYTES

Samples = dict[str, dict[str, list[float]]]
"""A value for each round, by figure and case."""


@attrs.define
class _Times:
    """What the launching thread has spent. Each layer makes the same calls."""

    layers_s: list[float] = attrs.field(factory=list)
    hooks_s: float = 0.0

    @property
    def delay_s(self) -> float:
        # Undisturbed layers of the same steps show how fast the machine is at this moment.
        return sum(self.layers_s) - len(self.layers_s) * float(np.quantile(self.layers_s, 0.1))


class Runner:
    """A ``Connector`` with its real worker, which it calls as vLLM's model runner does."""

    finds_any = False
    shape = _SHAPE

    def __init__(self, name: str, folder: str) -> None:
        self.name, self.times = name, _Times()
        self._options = dict(CONNECTORS[name])
        kind = SimpleCpu if name == SimpleCpu.name else UmbpInProcess
        self.module, self.type_name = kind.module, kind.type_name
        if name == SimpleCpu.name:
            self._options["cpu_bytes_to_use"] = _POOL_BYTES
        else:
            self._options |= {"capacity_bytes": _POOL_BYTES, "lookup_timeout_ms": 60_000}
        if self._options.get("backend") == "shared":
            self._options["address"] = f"unix://{folder}/pool.sock"
        self._values = torch.ones(2048)

    def options(self, shape: Shape) -> dict[str, Any]:
        return dict(self._options)

    def open(self, engine: Engine) -> None:
        self._worker: Any = KVConnectorFactory.create_connector(
            engine.rank_config(0), KVConnectorRole.WORKER, engine.kv_cache_config
        )
        self._layers = engine.kv_cache_config.kv_cache_tensors[0].layers
        memory = torch.zeros((LAYERS, _SHAPE.block_count, BLOCK_BYTES // LAYERS), dtype=torch.uint8)
        self._worker.register_kv_caches(dict(zip(self._layers, memory, strict=True)))

    def execute(self, metadata: Any) -> tuple[list[Any], set[str]]:
        worker, values, times = self._worker, self._values, self.times
        begun_s, before = time.perf_counter(), len(times.layers_s)
        worker.bind_connector_metadata(metadata)
        for layer in self._layers:
            worker.wait_for_layer_load(layer)
            layer_s = time.perf_counter()
            for _ in range(_CALLS_OF_A_LAYER):
                torch.neg(values, out=values)
            times.layers_s.append(time.perf_counter() - layer_s)
        worker.start_load_kv(None)
        worker.wait_for_save()
        received = worker.get_transfer_results(set()).finished_recving
        answer = worker.build_connector_worker_meta()
        worker.clear_connector_metadata()
        times.hooks_s += time.perf_counter() - begun_s - sum(times.layers_s[before:])
        Stream.model.synchronize()  # The step may wait for a load.
        return [] if answer is None else [answer], set(received or ())

    def expect(self, *, found: bool) -> None:
        pass

    def close(self) -> None:
        self._worker.shutdown()


def _of_other_threads() -> dict[str, float]:
    """Returns their totals so far. A thread also sleeps and wakes when it waits for the GIL."""
    own, all_threads = map(resource.getrusage, (resource.RUSAGE_THREAD, resource.RUSAGE_SELF))
    busy_s = time.process_time() - time.thread_time()
    return {OTHERS: 1e3 * busy_s, WAKES: all_threads.ru_nvcsw - own.ru_nvcsw}


@contextlib.contextmanager
def _on_separate_cores() -> Iterator[None]:
    """On a small machine, Linux lets threads take turns on one core. A GPU's host has many."""

    def place(own: set[int], others: set[int]) -> None:
        for thread in map(int, os.listdir("/proc/self/task")):
            with contextlib.suppress(ProcessLookupError):
                os.sched_setaffinity(thread, own if thread == os.getpid() else others)

    cores = os.sched_getaffinity(0)
    place({min(cores)}, cores - {min(cores)} or cores)
    try:
        yield
    finally:
        place(cores, cores)


@contextlib.contextmanager
def _polling() -> Iterator[None]:
    stop = threading.Event()

    def poll() -> None:
        while not stop.wait(_POLL_S):
            pass

    thread = threading.Thread(target=poll)
    thread.start()
    try:
        yield
    finally:
        stop.set()
        thread.join()


class _Run:
    """One engine, in which some requests always decode."""

    def __init__(self, name: str, folder: str, gpu: TimedGpu) -> None:
        self.samples: Samples = defaultdict(lambda: defaultdict(list))
        self._runner, self._gpu, self._source = Runner(name, folder), gpu, random.Random(0)
        self.engine = PlaneEngine(self._runner, _SHAPE, timed_hooks=())
        self._contexts = [self._text(_LONG_TOKENS) for _ in range(_CONTEXTS)]

    def warm_up(self) -> None:
        """Fills the pool, and lets the connector learn the speed of its loads."""
        for _ in range(_POOL_BYTES // BLOCK_BYTES * BLOCK_TOKENS // _LONG_TOKENS):
            self._ask(self._text(_LONG_TOKENS))
        for prompt in 2 * self._contexts:
            self._ask(prompt)

    def play(self, index: int) -> None:
        """Measures each case once."""
        running = [self.engine.add_prompt(self._text(32), STEPS_MAX) for _ in range(_RUNNING)]
        self._ask(self._text(1))
        kind = STAGED if CONNECTORS[self._runner.name].get("load_overlap") else LOAD
        self._measure(QUIET, [], STORE)
        self._measure(SHORT_STORE, self._text(_SHORT_TOKENS), STORE)
        self._measure(LONG_STORE, self._text(_LONG_TOKENS), STORE)
        self._measure(RESTORE, self._contexts[index % _CONTEXTS], kind)
        for request in running:
            request.max_tokens = request.num_output_tokens + 1

    def _text(self, tokens: int) -> list[int]:
        return self._source.choices(range(10, 100_000), k=tokens)

    def _ask(self, prompt: Sequence[int], kind: str | None = None) -> None:
        """Runs at least ten steps, until a request has ended and had a copy of this kind."""
        request = self.engine.add_prompt([*prompt, 7], 1) if prompt else None
        copied, quiet = self._gpu.copied, 0
        expected = copied[kind] + 0.9 * len(prompt) / BLOCK_TOKENS * BLOCK_BYTES if kind else 0
        for step in range(1, STEPS_MAX):
            before = copied.total()
            self.engine.step()
            is_copying = not self._gpu.is_idle or copied.total() > before
            is_open = (request and not request.is_finished()) or (kind and copied[kind] < expected)
            quiet = 0 if is_copying or is_open else quiet + 1
            if quiet > 3 and step >= 10:
                return
        raise RuntimeError(f"{self._runner.name} has not ended a {kind} in {STEPS_MAX} steps")

    def _measure(self, case: str, prompt: Sequence[int], kind: str) -> None:
        times = self._runner.times = _Times()
        with _on_separate_cores():
            before = _of_other_threads()
            self._ask(prompt, kind)
            figures = {name: total - before[name] for name, total in _of_other_threads().items()}
        figures |= {DELAY: 1e3 * times.delay_s, HOOKS: 1e3 * times.hooks_s}
        for figure, value in figures.items():
            self.samples[figure][case].append(value)


def measure(name: str, rounds: int) -> Samples:
    """Measures one connector. No other is open meanwhile, so all other threads are its own."""
    gpu = TimedGpu()
    with contextlib.ExitStack() as stack:
        stack.enter_context(gpu.installed())
        run = _Run(name, stack.enter_context(tempfile.TemporaryDirectory()), gpu)
        stack.callback(run.engine.close)
        run.warm_up()
        stack.enter_context(settled_heap())
        if name == PLANTED:
            stack.enter_context(_polling())
        for index in range(rounds):
            run.play(index)
    return run.samples


def main() -> None:
    """Prints a table of medians for each figure."""
    parser = argparse.ArgumentParser(description=__doc__.splitlines()[0])
    add = parser.add_argument
    add("--connectors", nargs="+", choices=CONNECTORS, default=list(CONNECTORS), metavar="NAME")
    add("--rounds", type=int, default=31)
    add("--json", type=Path, help="write all samples to this file")
    options = parser.parse_args()
    if options.rounds < 1:
        parser.error(f"--rounds is {options.rounds}; give at least 1")
    results = {}
    for name in options.connectors:
        note(f"measuring {name}")
        results[name] = measure(name, options.rounds)
    for figure in (DELAY, HOOKS, OTHERS, WAKES):
        rows = {
            case: {name: statistics.median(one[figure][case]) for name, one in results.items()}
            for case in (QUIET, SHORT_STORE, LONG_STORE, RESTORE)
        }
        print(*table(f"\n{figure}", rows, list(results)), sep="\n")
    save(options.json, {**origin(["umbp", "torch"], sys.argv[1:]), "samples": results})


if __name__ == "__main__":
    # vLLM and the connectors log many warnings about engines without a model.
    logging.disable(logging.WARNING)
    main()
