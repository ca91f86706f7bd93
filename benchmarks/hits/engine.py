# SPDX-License-Identifier: Apache-2.0
"""Runs requests on vLLM's scheduler with a family's KV cache, a step at a time and without a model.

Steps and copies take simulated time, in the proportions of an 8B model on an H200.
"""

import contextlib
import ctypes
import functools
import importlib.metadata
import mmap
from collections import deque
from collections.abc import Callable, Iterator, Sequence
from typing import Any, Final, NamedTuple
from unittest import mock

import torch
from vllm.v1.outputs import KVConnectorOutput
from vllm.v1.request import Request

from benchmarks.control_plane.engine import Engine, Shape, transfer_config
from benchmarks.hits.connectors import Counted
from benchmarks.hits.families import Plan
from benchmarks.hits.reports import Report, take_due
from benchmarks.hits.traffic import Query
from lab import builder
from umbp.backends.host import buffer, options, pool
from umbp.connector.identity import settings
from umbp.connector.vllm_compat.dry_run import empty_kv_caches

CLIENTS: Final = 4

_STEP_S: Final = 0.006
_TOKEN_S: Final = 25e-6
_STRIDE: Final = 32
"""Far from its end, an answer grows by up to this many tokens in a step, which saves time."""
_LEAP: Final = 512
_LAST_STEPS: Final = 3
"""A leap ends this many tokens before its goal, because the scheduler plans ahead."""
_STOP: Final = 2
_IDLE_STEPS_MAX: Final = 5000
_NO_RESERVE: Final = 0x4000  # Module mmap does not name it.
_entry_points: Final = functools.cache(importlib.metadata.entry_points)
"""Each start of umbp searches all installed packages several times."""


class Hung(Exception):
    """The engine has requests, and computes nothing."""


class Counts(NamedTuple):
    """Tokens of all prompts, tokens computed before answers went on, and bytes stored."""

    prompt: int
    computed: int
    stored_bytes: int


def _untouched(size_bytes: int, **_: Any) -> torch.Tensor:
    """Returns a tensor that has addresses, but takes no memory."""
    mapping = mmap.mmap(-1, size_bytes, flags=mmap.MAP_PRIVATE | mmap.MAP_ANONYMOUS | _NO_RESERVE)
    return torch.frombuffer((ctypes.c_uint8 * size_bytes).from_buffer(mapping), dtype=torch.uint8)


class _NoCopies:
    def store(self, *_: Any) -> None:
        """Moves nothing."""

    load = store

    def with_pool(self, _: Any) -> "_NoCopies":
        """Returns the copier for a server's pool."""
        return self


@contextlib.contextmanager
def _without_bytes() -> Iterator[None]:
    with (
        mock.patch.object(buffer, "open_buffer", _untouched),
        mock.patch.object(pool, "open_copier", return_value=_NoCopies()),
        mock.patch.object(options, "memory_limits", return_value=None),
        mock.patch.object(settings, "hardware", dict),
        mock.patch.object(importlib.metadata, "entry_points", _entry_points),
    ):
        yield


class Hashes:
    """vLLM's hashes of prompts. All runs share them, because they take much of a run's time."""

    def __init__(self, plan: Plan, queries: Sequence[Query]) -> None:
        self._hash = builder.make_hasher(plan.vllm_config, plan.scheduler_cache)
        self._model_tokens = plan.scale.model_tokens
        self._known = {one: self._request("", one, self._hash).block_hashes for one in queries}

    def request(self, request_id: str, query: Query) -> Request:
        """Returns vLLM's request for a query."""
        known = self._known[query]
        return self._request(
            request_id, query, lambda one: self._hash(one) if one.block_hashes else known
        )

    def _request(self, request_id: str, query: Query, hasher: Callable[[Request], Any]) -> Request:
        # No connector may know where the answer ends.
        room = self._model_tokens - len(query.prompt)
        sampling = {"ignore_eos": False, "stop_token_ids": [_STOP]}
        return builder.make_request(request_id, list(query.prompt), room, hasher, sampling=sampling)


class PlannedEngine(Engine):
    """An engine with a family's KV cache, and with further fields of ``SchedulerConfig``."""

    def __init__(self, plan: Plan, connector: Counted, **scheduling: Any) -> None:
        config = builder.copy_config(plan.vllm_config, **scheduling)
        config.kv_transfer_config = transfer_config(connector, Shape())
        super().__init__(connector, Shape(), config, plan.worker_cache)
        connector.open(self)  # First, as in vLLM: a worker starts the server of ``shared``.
        self.scheduler = builder.make_scheduler(config, plan.scheduler_cache)

    def kv_caches(self) -> dict[str, torch.Tensor]:
        """Returns vLLM's own views of KV memory, on memory that nothing touches."""
        views = empty_kv_caches(self.kv_cache_config)
        size_bytes = max(one.untyped_storage().nbytes() for one in views.values())
        memory = _untouched(size_bytes).untyped_storage()
        return {
            name: torch.empty(0, dtype=one.dtype).set_(
                memory, one.storage_offset(), one.shape, one.stride()
            )
            for name, one in views.items()
        }


class FamilyEngine:
    """One run.

    With ``leaps``, an answer takes only a few steps, which saves most of a run's time.
    """

    def __init__(
        self, plan: Plan, connector: Counted, hashes: Hashes, *, leaps: bool = False
    ) -> None:
        # If the leaps of all clients exceed a step, their windows cause preemptions.
        step_tokens = plan.vllm_config.scheduler_config.max_num_batched_tokens
        self._leaps = leaps and step_tokens >= CLIENTS * _LEAP
        self._is_hybrid = len(plan.scheduler_cache.kv_cache_groups) > 1
        self._plan, self._connector, self._hashes = plan, connector, hashes
        context_copy_s = plan.scale.typical_tokens * _TOKEN_S / 10
        self._block_s = context_copy_s * plan.contexts / plan.scheduler_cache.num_blocks
        self._running: dict[str, tuple[Request, Query]] = {}
        # How far each request has once had KV, but at least the length of its prompt.
        self._reached: dict[str, int] = {}
        self._steps: deque[tuple[Any, set[str], KVConnectorOutput]] = deque()
        self._reports: deque[Report] = deque()
        self._now_s = self._link_free_s = 0.0
        self.computed = 0
        self._drafts = plan.vllm_config.speculative_config is not None

    def run(self, queries: Sequence[Query]) -> Counts:
        """Starts the engine, answers all queries, and closes it."""
        with self.started():
            self._play(deque(queries))
        prompt = sum(len(one.prompt) for one in queries)
        return Counts(prompt, self.computed, round(self._connector.stored * self._plan.block_bytes))

    @contextlib.contextmanager
    def started(self) -> Iterator[None]:
        """Starts the engine, and closes it in the end."""
        with (
            _without_bytes(),
            contextlib.closing(PlannedEngine(self._plan, self._connector)) as engine,
        ):
            self.scheduler = engine.scheduler
            yield

    @property
    def queries(self) -> list[Query]:
        """Those that it has not answered yet."""
        return [query for _, query in self._running.values()]

    def send(self, request_id: str, query: Query) -> None:
        """Puts a query into vLLM's queue."""
        request = self._hashes.request(request_id, query)
        self._running[request_id], self._reached[request_id] = (request, query), len(query.prompt)
        self.scheduler.add_request(request)

    def _play(self, waiting: deque[Query]) -> None:
        play([self], waiting, lambda _: self)

    def step(self) -> bool:
        """Plans a step, and takes the result of the oldest one. Returns whether it computes."""
        output, sampling = self.scheduler.schedule(), set()
        for request_id, count in output.num_scheduled_tokens.items():
            request, _ = self._running[request_id]
            # After a preemption, vLLM computes the answer so far again.
            known, end = self._reached[request_id], request.num_computed_tokens
            self.computed += max(0, count - max(0, end - known))
            self._reached[request_id] = max(known, end - request.num_output_placeholders)
            if not request.is_prefill_chunk:
                sampling.add(request_id)
        tokens = output.total_num_scheduled_tokens
        self._steps.append((output, sampling, self._transfer(output, tokens)))
        if len(self._steps) >= self._plan.vllm_config.max_concurrent_batches:
            self._complete(*self._steps.popleft())
        return bool(tokens)

    def _transfer(self, output: Any, tokens: int) -> KVConnectorOutput:
        """Runs a step's transfers at once, but reports them only when a link would be done."""
        connector, reports = self._connector, self._reports
        before = connector.stored + connector.loaded
        answers, received = connector.execute(output.kv_connector_metadata)
        if answers or received:
            took_s = (connector.stored + connector.loaded - before) * self._block_s
            self._link_free_s = max(self._link_free_s, self._now_s) + took_s
            reports.append(Report(self._link_free_s, answers, received, connector.failed))
        self._now_s += _STEP_S + tokens * _TOKEN_S
        return take_due(reports, self._now_s)

    def _stride(self, query: Query, at: int) -> int:
        """Returns by how many tokens an answer may grow in this step."""
        left = len(query.answer) - at
        if not self._leaps:
            return min(_STRIDE, left // 4)
        # vLLM keeps a state at an answer's last boundary of blocks only if decode has crossed it.
        to_boundary = left - (len(query.prompt) + len(query.answer)) % self.scheduler.block_size
        goal = to_boundary if to_boundary >= 0 and self._is_hybrid else left
        return min(_LEAP, goal - _LAST_STEPS)

    def _complete(self, output: Any, sampling: set[str], result: KVConnectorOutput) -> None:
        ids, sampled = list(output.num_scheduled_tokens), []
        for request_id in ids:
            if request_id in sampling and request_id in self._running:
                request, query = self._running[request_id]
                # The model accepts the first draft.
                count = 1 + bool(output.scheduled_spec_decode_tokens.get(request_id))
                at = request.num_output_tokens
                if not self._drafts:
                    # vLLM would hash and check these one by one.
                    stride = max(1, self._stride(query, at))
                    request.append_output_token_ids(query.answer[at : at + stride - 1])
                    at += stride - 1
                sampled.append([*query.answer[at : at + count], _STOP][:count])
            else:
                sampled.append([])
        self.scheduler.update_from_output(output, builder.runner_output(ids, sampled, result))
        for request_id in ids:
            if request_id in self._running and self._running[request_id][0].is_finished():
                del self._running[request_id]


def play(
    engines: Sequence[FamilyEngine], waiting: deque[Query], route: Callable[[Query], FamilyEngine]
) -> None:
    """Answers all queries on engines that have started. They take their steps in turn."""

    def may_send(query: Query) -> bool:
        running = [one for engine in engines for one in engine.queries]
        return (query.is_rushed or len(running) < CLIENTS * len(engines)) and all(
            one.conversation != query.conversation or one.prompt is query.prompt for one in running
        )

    idle_steps = 0
    while waiting or any(one.queries for one in engines):
        while waiting and may_send(waiting[0]):
            query = waiting.popleft()
            route(query).send(f"request-{len(waiting)}", query)
        idle_steps = 0 if sum(one.step() for one in engines) else idle_steps + 1
        if idle_steps > _IDLE_STEPS_MAX:
            raise Hung(f"{sum(len(one.queries) for one in engines)} requests never end")
