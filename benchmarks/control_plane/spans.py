# SPDX-License-Identifier: Apache-2.0
"""Measures the cost of OpenTelemetry spans, in the scheduler and in the thread that sends them.

python benchmarks/spans.py [--check] [--json FILE]
"""

import argparse
import json
import sys
from collections.abc import Mapping
from pathlib import Path
from typing import Any

from opentelemetry.sdk.trace import TracerProvider
from opentelemetry.sdk.trace.export import BatchSpanProcessor, SpanExporter, SpanExportResult

from benchmarks.common.measure import Operation, Timing, origin, time_operations
from benchmarks.control_plane.lifecycle import UNIT_TOKENS, live_through
from umbp.fsm import Core, CoreLimits
from umbp.trace.otel import send, wall_offset_s
from umbp.trace.recorder import ObservedCore
from umbp.trace.spans import Lifecycle, SpanLog

OFF = "lifecycle, tracing off"
AGAIN = "the same, measured twice"
NOTED = "lifecycle, spans noted"
CHECKED = "one step of the connector, tracing off"
SENT = "on the thread: made into spans"

NOTED_RATIO_MAX = 6.0
"""Highest time of a lifecycle with its five spans, as a multiple of its time without spans."""


class Last:
    """Receives the traces of requests, and keeps only the latest trace."""

    def __init__(self) -> None:
        self.lifecycle: Lifecycle | None = None

    def put(self, lifecycle: Lifecycle) -> None:
        self.lifecycle = lifecycle

    def close(self, timeout_s: float) -> None: ...


class Nowhere(SpanExporter):  # type: ignore[misc]
    """An exporter that drops all spans."""

    def export(self, spans: Any) -> SpanExportResult:
        return SpanExportResult.SUCCESS


def lifecycles(core: Core) -> Operation:
    """Returns an operation that runs whole lifecycles, one after another."""

    def run(count: int) -> None:
        for _ in range(count):
            live_through(core, "request", core.now_s)
        core.tick(core.now_s + 0.01)

    return run


def spanned() -> tuple[Core, Last]:
    """Returns umbp's state machine with tracing on, and the sink for its traces."""
    last: Any = Last()  # It has the methods of ``OtelSpans`` that ``SpanLog`` calls.
    observer = SpanLog(last).moved
    return ObservedCore(CoreLimits(hash_tokens=UNIT_TOKENS), observer=observer), last


def checks() -> Operation:
    """Returns the check for tracing that the connector makes in every step."""

    class Connector:
        _spans = None

    connector = Connector()

    def run(count: int) -> None:
        for _ in range(count):
            if connector._spans is not None:
                raise AssertionError

    return run


def sending() -> Operation:
    """Returns an operation that makes spans of a lifecycle with OpenTelemetry and drops them."""
    core, last = spanned()
    live_through(core, "request", 0.0)
    lifecycle = last.lifecycle
    assert lifecycle is not None
    provider = TracerProvider()
    provider.add_span_processor(BatchSpanProcessor(Nowhere()))
    tracer = provider.get_tracer("benchmark")

    def run(count: int) -> None:
        for _ in range(count):
            send(tracer, lifecycle, wall_offset_s())

    return run


def print_report(timings: Mapping[str, Timing]) -> None:
    """Prints a table of the times."""
    unit_us = timings[OFF].median_us
    for name, timing in timings.items():
        lowest, highest = timing.spread_us
        rounds = f"{lowest:.2f} to {highest:.2f}"
        ratio = timing.median_us / unit_us
        print(f"{name:42}{timing.median_us:7.2f} µs  {rounds:>18}{ratio:8.3f}x")


def main() -> int:
    """Measures, prints, and returns the exit status."""
    parser = argparse.ArgumentParser(description="What spans cost.")
    parser.add_argument("--check", action="store_true", help="fail when a bound is not kept")
    parser.add_argument("--json", type=Path, metavar="FILE", help="write all samples to FILE")
    options = parser.parse_args()
    timings = time_operations(
        {
            OFF: lifecycles(Core(CoreLimits(hash_tokens=UNIT_TOKENS))),
            AGAIN: lifecycles(Core(CoreLimits(hash_tokens=UNIT_TOKENS))),
            NOTED: lifecycles(spanned()[0]),
            CHECKED: checks(),
            SENT: sending(),
        }
    )
    print_report(timings)
    if options.json is not None:
        result = {
            "origin": origin(("umbp", "opentelemetry-sdk"), sys.argv[1:]),
            "rounds_us": {name: timing.rounds_us for name, timing in timings.items()},
        }
        options.json.write_text(json.dumps(result, indent=1) + "\n", encoding="utf-8")
    ratio = timings[NOTED].median_us / timings[OFF].median_us
    if options.check and ratio >= NOTED_RATIO_MAX:
        print(f"bound: {NOTED}: {ratio:.2f}x, not below {NOTED_RATIO_MAX:g}x", file=sys.stderr)
        return 1
    return 0


if __name__ == "__main__":
    sys.exit(main())
