# SPDX-License-Identifier: Apache-2.0
"""Times connectors in four cases: one request, decode steps, waiting requests, and one store.

A sample is a time in microseconds, a number of calls, or the size of metadata in bytes.
"""

import contextlib
import gc
import pickle
import sys
import time
from collections import defaultdict
from collections.abc import Callable, Iterator, Mapping, Sequence
from typing import Any, TypeAlias
from unittest import mock

import attrs
import numpy as np

from benchmarks.control_plane.engine import (
    ADMIT,
    ANSWER,
    FINISH,
    MATCH,
    PLAN,
    Connector,
    PlaneEngine,
    Shape,
)
from benchmarks.control_plane.ours import UmbpOnSockets

MISS = "lookup, nothing found"
HIT = "lookup, all found"
AGAIN = "asked again"
ALLOCATED = "after allocation, all found"
STORE = "step that stores the prompt"
ANSWERS = "answers of all ranks"
LOAD = "step that loads the prompt"
LOADED = "end of the load"
END = "end of the request"
REQUEST = "lookup, allocation, store, answers and end"
PER_BLOCK_BYTES = "metadata, bytes a block"
DECODE = "decode step"
DECODE_CALLS = "calls in a decode step"
EMPTY_BYTES = "metadata of a decode step, bytes"
WAITING = "each waiting request, in a step"
FIRST_WAITING = "each waiting request, asked first"
SUBMIT = "hand-over of a store"
REFERENCE = "plans and ranges per block"

REQUEST_PARTS = (HIT, ALLOCATED, STORE, ANSWERS, END)
"""The hooks whose times add up to ``REQUEST``."""
GROWING = (MISS, HIT, ALLOCATED, STORE, ANSWERS, END, LOAD, LOADED)
"""Hooks whose time may grow with the prompt, but no faster."""

ASKED_AGAIN = 50
DECODING = 256
DECODE_PROMPT_TOKENS = 400
WAITING_REQUESTS = 1000
_COUNTED_STEPS = 9
STORE_BLOCKS = 512
STORE_LAYERS = 32
_ADDRESS = 1 << 40
_PAGE_BYTES = 1 << 16

Samples: TypeAlias = dict[str, list[float]]


@contextlib.contextmanager
def settled_heap() -> Iterator[None]:
    """Keeps the garbage collector away from all existing objects, such as those of torch and vLLM.

    A collection that visits them takes a second, and evicts our code from the processor's caches.
    """
    gc.collect()
    gc.freeze()
    try:
        yield
    finally:
        gc.unfreeze()


def measure_requests(
    makers: Mapping[Shape, Sequence[Callable[[], Connector]]], rounds: int
) -> dict[Shape, dict[str, Samples]]:
    """Measures one request in each engine in turn. Returns samples by shape and connector."""
    samples: dict[Shape, dict[str, Samples]] = {shape: {} for shape in makers}
    with contextlib.ExitStack() as stack:
        turns = []
        for shape, of_shape in makers.items():
            for make in of_shape:
                peer = make()
                engine = PlaneEngine(peer, shape)
                stack.callback(engine.close)
                turns.append(
                    (peer, engine, samples[shape].setdefault(peer.name, defaultdict(list)))
                )
        for round_ in range(rounds + 1):
            for peer, engine, own in turns:
                gc.collect()
                # The first round is a warm-up.
                _one_request(peer, engine, own if round_ else defaultdict(list))
    return samples


def _one_request(peer: Connector, engine: PlaneEngine, samples: Samples) -> None:
    """Computes and stores a prompt, and loads it again after vLLM's own cache was emptied."""
    tokens = engine.shape.tokens
    blocks = tokens // 16 * engine.shape.groups
    engine.forget()
    peer.expect(found=False)
    request = engine.add(tokens)
    miss_us, again_us = _asked(engine, request, found=False)
    stored_bytes = 0
    while engine.scheduler.requests:
        output = engine.schedule()
        packed = pickle.dumps(engine.metadata, pickle.HIGHEST_PROTOCOL)
        stored_bytes = max(stored_bytes, len(packed))
        engine.complete(output, *peer.execute(engine.metadata))
    engine.run()
    # A connector may plan a store in one step, and send it in the next.
    store_us, answers_us = sum(sorted(engine.took_us[PLAN])[-2:]), max(engine.took_us[ANSWER])
    (end_us,) = engine.took_us[FINISH]

    engine.forget()
    peer.expect(found=True)
    first_token = None if peer.finds_any else request.prompt_token_ids[0]
    request = engine.add(tokens, first_token=first_token)
    hit_us, hit_again_us = _asked(engine, request, found=True)
    output = engine.schedule()
    load_us, allocated_us = engine.took_us[PLAN][-1], engine.took_us[ADMIT][0]
    engine.complete(output, *peer.execute(engine.metadata))
    loaded_us = engine.took_us[ANSWER][-1]
    engine.run()

    found = {
        MISS: miss_us,
        HIT: hit_us,
        AGAIN: max(again_us, hit_again_us),
        ALLOCATED: allocated_us,
        STORE: store_us,
        ANSWERS: answers_us,
        END: end_us,
        LOAD: load_us,
        LOADED: loaded_us,
        PER_BLOCK_BYTES: stored_bytes / blocks,
    }
    for name, value in found.items():
        samples[name].append(value)


def _asked(engine: PlaneEngine, request: Any, *, found: bool) -> tuple[float, float]:
    """Repeats a lookup. Returns the time of the first call, and the mean time of later calls."""
    tokens, _ = getattr(engine.connector, MATCH)(request, 0)
    if bool(tokens) is not found:
        raise RuntimeError(f"{tokens} tokens were found of {request.request_id}; expected {found}")
    (first_us,) = engine.took_us[MATCH]
    begin_s = time.thread_time()
    for _ in range(ASKED_AGAIN):
        getattr(engine.connector, MATCH)(request, 0)
    return first_us, (time.thread_time() - begin_s) / ASKED_AGAIN * 1e6


def measure_decode(makers: Sequence[Callable[[], Connector]], rounds: int) -> dict[str, Samples]:
    """Times steps in which all requests decode, for each connector in turn, and counts calls."""
    shape = Shape(
        tokens=DECODE_PROMPT_TOKENS,
        requests=DECODING,
        blocks=DECODING * (DECODE_PROMPT_TOKENS + rounds + _COUNTED_STEPS + 64) // 16 + 1024,
    )
    with contextlib.ExitStack() as stack:
        engines = {}
        for make in makers:
            peer = make()
            engines[peer.name] = engine = PlaneEngine(peer, shape)
            stack.callback(engine.close)
            for _ in range(DECODING):
                engine.add(DECODE_PROMPT_TOKENS, outputs=rounds + _COUNTED_STEPS + 32)
            # These steps compute the prompts and store them.
            for _ in range(8):
                engine.step()
            engine.took_us.clear()
        gc.collect()
        for _ in range(rounds):
            for name, engine in engines.items():
                if engine.step().total_num_scheduled_tokens != DECODING:
                    raise RuntimeError(f"{name}: not all requests decode")
        return {
            name: {
                DECODE: list(engine.took_us[PLAN]),
                EMPTY_BYTES: [float(len(pickle.dumps(engine.metadata, pickle.HIGHEST_PROTOCOL)))],
                # Last, because counting slows the steps down.
                DECODE_CALLS: _calls_of_steps(engine),
            }
            for name, engine in engines.items()
        }


def _calls_of_steps(engine: PlaneEngine) -> list[float]:
    """Runs steps, and counts the calls into Python and C with which the connector plans each."""
    plan = getattr(engine.connector, PLAN).__wrapped__
    counts: list[float] = []

    def count(_frame: object, event: str, _argument: object) -> None:
        counts[-1] += event in {"call", "c_call"}

    def counted(output: Any) -> Any:
        counts.append(0.0)
        before = sys.getprofile()
        sys.setprofile(count)
        try:
            return plan(output)
        finally:
            sys.setprofile(before)

    with mock.patch.object(engine.connector, PLAN, counted):
        for _ in range(_COUNTED_STEPS):
            engine.step()
    return counts


def measure_waiting(tokens: int, rounds: int) -> Samples:
    """Measures how much time each waiting request adds to a step.

    All requests wait for lookups during the whole measurement. vLLM stops asking at the first
    request beyond the limit of open lookups.
    """
    peer = UmbpOnSockets(with_workers=False, lookup_async=True)
    engine = PlaneEngine(peer, Shape(tokens=tokens))
    samples: Samples = defaultdict(list)
    try:
        for _ in range(WAITING_REQUESTS):
            engine.add(tokens)
        for round_ in range(rounds + 1):
            engine.took_us.clear()
            engine.complete(engine.schedule(), [], ())
            if engine.scheduler.running or not engine.took_us[MATCH]:
                raise RuntimeError("not all requests wait")
            name = WAITING if round_ else FIRST_WAITING
            samples[name].append(sum(engine.took_us[MATCH]) / WAITING_REQUESTS)
    finally:
        engine.close()
    return samples


@attrs.frozen
class _Range:
    """The address and the size of one layer's KV in a block."""

    address: int
    range_bytes: int


@attrs.frozen
class _BlockPlan:
    key: bytes
    ranges: tuple[_Range, ...]


def plans_per_block(
    keys: Sequence[bytes], block_ids: Sequence[int], bases: Sequence[int]
) -> list[_BlockPlan]:
    """Returns the key and the memory ranges of each block."""
    return [
        _BlockPlan(key, tuple(_Range(base + block_id * _PAGE_BYTES, _PAGE_BYTES) for base in bases))
        for key, block_id in zip(keys, block_ids, strict=True)
    ]


def measure_store(rounds: int) -> Samples:
    """Measures how long a store of 512 blocks keeps the forward thread busy."""
    tokens = STORE_BLOCKS * 16
    peer = UmbpOnSockets()
    engine = PlaneEngine(peer, Shape(tokens=tokens, layers=STORE_LAYERS))
    samples: Samples = defaultdict(list)
    generator = np.random.default_rng(0)
    keys = [index.to_bytes(60, "big") for index in range(STORE_BLOCKS)]
    bases = [_ADDRESS + layer * (_PAGE_BYTES << 16) for layer in range(STORE_LAYERS)]
    try:
        for round_ in range(rounds + 1):
            gc.collect()
            engine.forget()
            engine.add(tokens)
            output = engine.schedule()
            took_us = _submit_us(peer.workers[0], pickle.loads(pickle.dumps(engine.metadata)))
            answer, _ = peer.wait_for(peer.workers[0], len(engine.metadata.stores))
            engine.complete(output, [answer], ())
            engine.run()
            block_ids = generator.permutation(STORE_BLOCKS).tolist()
            begin_s = time.thread_time()
            plans_per_block(keys, block_ids, bases)
            reference_us = (time.thread_time() - begin_s) * 1e6
            if round_:
                samples[SUBMIT].append(took_us)
                samples[REFERENCE].append(reference_us)
    finally:
        engine.close()
    return samples


def _submit_us(worker: Any, metadata: Any) -> float:
    worker.bind_connector_metadata(metadata)
    begin_s = time.thread_time()
    worker.start_load_kv(None)
    worker.wait_for_save()
    took_us = (time.thread_time() - begin_s) * 1e6
    worker.clear_connector_metadata()
    return took_us


def medians(samples: Mapping[str, Sequence[float]]) -> dict[str, float]:
    """Returns the median of each list of samples. For a request, also returns the total time."""
    found = {name: float(np.median(values)) for name, values in samples.items()}
    if HIT in found:
        found[REQUEST] = sum(found[part] for part in REQUEST_PARTS)
    return found
