# SPDX-License-Identifier: Apache-2.0
"""Records when an engine's calls begin and end. The worker must be in the engine's process.

Each row is a label, the begin and the end by ``time.monotonic``, a detail, and on a GPU the times
at which that has reached the begin and the end. ``benchmarks/serve/timeline.py`` reads them.
"""

import contextlib
import inspect
import json
import sys
import time
from collections.abc import Callable
from pathlib import Path
from typing import Any, Final
from unittest import mock

import torch
from vllm.distributed.kv_transfer import get_kv_transfer_group, has_kv_transfer_group
from vllm.distributed.kv_transfer.kv_connector.v1.base import KVConnectorBase_V1
from vllm.v1.engine.core import EngineCore

_OF_EACH_LAYER: Final = ("save_kv_layer", "wait_for_layer_load")
"""Timing these hooks would take longer than they do."""

_Detail = Callable[..., object]
"""Gets the result of a call, and then its arguments."""


def _calling_engine() -> Any:
    frame = inspect.currentframe()
    while frame is not None:
        if isinstance(engine := frame.f_locals.get("self"), EngineCore):
            return engine
        frame = frame.f_back
    raise RuntimeError("a timeline needs the worker in the engine's process")


def _mark() -> torch.Event | None:
    if not torch.cuda.is_available():
        return None
    stream = torch.accelerator.current_stream()
    event = torch.Event(stream.device, enable_timing=True)
    event.record(stream)
    return event


def _planned(step: Any, *_: object, **__: object) -> dict[str, object]:
    tokens = step.num_scheduled_tokens
    modes = {}
    for load in getattr(step.kv_connector_metadata, "loads", ()):
        if overlap := getattr(load, "overlap", None):
            modes[load.request_id] = "load in the step" if overlap.in_step else "head start"
    return {
        "tokens": step.total_num_scheduled_tokens,
        "decoding": sum(count == 1 for count in tokens.values()),
        "new": [request.req_id for request in step.scheduled_new_reqs],
        "modes": modes,
    }


class Probe:
    """Records from its construction until ``save``."""

    def __init__(self) -> None:
        self._rows: list[tuple[str, float, float, object, Any, Any]] = []
        self._patches = contextlib.ExitStack()
        self._answered: set[str] = set()
        self._origin = _mark()
        if self._origin is not None:
            self._origin.synchronize()
        self._origin_s = time.monotonic()
        engine = _calling_engine()
        self._time(engine, "preprocess_add_request", "hash", lambda _, one: one.request_id)
        self._time(engine, "add_request", "add", lambda _, one, *__: one.request_id)
        self._time(engine.scheduler, "schedule", "plan", _planned)
        self._time(engine.scheduler, "update_from_output", "update", self._first_tokens)
        for name in ("execute_model", "sample_tokens"):
            self._time(engine.model_executor, name, "launch", on_gpu=True)
        if has_kv_transfer_group():
            self._time_hooks(engine.scheduler.connector)
            self._time_hooks(get_kv_transfer_group())
        self._time_umbp()

    def save(self, path: Path) -> None:
        """Ends the recording, and writes the rows."""
        self._patches.close()
        if self._origin is not None:
            torch.cuda.synchronize()
        rows = [[*row[:4], *map(self._seconds, row[4:])] for row in list(self._rows)]
        path.write_text(json.dumps(rows), encoding="utf-8")

    def _seconds(self, event: torch.Event | None) -> float | None:
        if self._origin is None or event is None:
            return None
        return self._origin_s + self._origin.elapsed_time(event) / 1000

    def _time_hooks(self, connector: object) -> None:
        details: dict[str, _Detail] = {
            "update_state_after_alloc": lambda _, one, __, tokens: (one.request_id, tokens)
        }
        hooks = inspect.getmembers(KVConnectorBase_V1, inspect.isfunction)
        for name in ("request_finished_all_groups", *(name for name, _ in hooks)):
            if not name.startswith("_") and name not in _OF_EACH_LAYER and hasattr(connector, name):
                self._time(connector, name, f"hook {name}", details.get(name))

    def _time_umbp(self) -> None:
        if runners := sys.modules.get("umbp.backends.job_runner"):
            self._time(runners.JobRunner, "_execute", "job", lambda _, __, kind, job: kind.value)
        if layers := sys.modules.get("umbp.connector.worker.layers"):
            loads = layers.LayerLoads
            self._time(loads, "start", "staged", lambda _, __, plan, *a, **k: plan.job_id)
            self._time(loads, "poll", "arrived", lambda ended, _: [one.job_id for one in ended])

    def _first_tokens(self, outputs: Any, *_: object) -> list[str]:
        new = [
            output.request_id
            for of_client in (outputs or {}).values()
            for output in of_client.outputs
            if output.new_token_ids and output.request_id not in self._answered
        ]
        self._answered.update(new)
        return new

    def _time(
        self,
        owner: object,
        name: str,
        label: str,
        detail: _Detail | None = None,
        *,
        on_gpu: bool = False,
    ) -> None:
        call, rows = getattr(owner, name), self._rows

        def timed(*arguments: object, **named: object) -> object:
            begin_s, begin = time.monotonic(), _mark() if on_gpu else None
            result = call(*arguments, **named)
            end_s, end = time.monotonic(), _mark() if on_gpu else None
            found = detail and detail(result, *arguments, **named)
            rows.append((label, begin_s, end_s, found, begin, end))
            return result

        self._patches.enter_context(mock.patch.object(owner, name, timed))
