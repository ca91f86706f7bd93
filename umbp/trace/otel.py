# SPDX-License-Identifier: Apache-2.0
"""Sends spans with OpenTelemetry, on a separate thread.

When a request ends, the scheduler puts the request's spans into a queue. The thread sends the spans
to OpenTelemetry. If the thread fails, only spans are lost.
"""

import atexit
import logging
import threading
import time
from collections.abc import Callable
from functools import cached_property, partial
from pathlib import Path
from typing import TYPE_CHECKING, Any

import umbp
from umbp.errors import ConfigError
from umbp.trace.spans import Lifecycle, Span, SpanLog
from umbp.utils.text import one_line
from umbp.utils.threads import Thread
from umbp.utils.write_behind import WriteBehind

if TYPE_CHECKING:
    from opentelemetry.trace import Tracer

logger = logging.getLogger(__name__)


def open_spans(endpoint: str, open_exporter: Callable[[str], Any]) -> SpanLog:
    """Returns a ``SpanLog`` that sends spans to ``endpoint``."""
    return SpanLog(OtelSpans(partial(open_exporter, endpoint)))


def wall_offset_s() -> float:
    """Returns how many seconds to add to ``time.monotonic()`` to get the time of day."""
    return time.time() - time.monotonic()


class OtelSpans:
    """Sends spans to the tracer provider of the process, or else to one of its own.

    Only the latter needs ``open_exporter``. No thread starts before the first span.
    """

    def __init__(
        self, open_exporter: Callable[[], Any], *, offset_s: Callable[[], float] = wall_offset_s
    ) -> None:
        from opentelemetry import trace

        self._offset_s = offset_s
        self._write: WriteBehind | None = None
        self._is_closed = False
        self._has_warned = False
        self._has_ended = threading.Event()
        self._own_exporter = None
        if isinstance(trace.get_tracer_provider(), trace.ProxyTracerProvider):
            try:
                self._own_exporter = open_exporter()
            except ValueError as error:
                raise ConfigError(
                    f"spans cannot be sent: {error}; check the variables OTEL_*, of which "
                    "OTEL_EXPORTER_OTLP_TRACES_PROTOCOL must be grpc or http/protobuf"
                ) from None

    def put(self, lifecycle: Lifecycle) -> None:
        """Queues the spans of one request. Never blocks, and never raises an error."""
        if not self._is_closed:
            self._try(self._queue, lambda: send(self._tracer, lifecycle, self._offset_s()))

    def close(self, timeout_s: float) -> None:
        """Sends the spans in the queue, for at most ``timeout_s``. Idempotent."""
        was_closed, self._is_closed = self._is_closed, True
        if was_closed or self._write is None:
            return
        self._try(self._queue, self._end)
        atexit.unregister(self._write.close)  # It would wait once more, and keep the thread.
        if not self._has_ended.wait(timeout_s * 0.75) and self._own_exporter is not None:
            # Its retries would go on, and log. In older releases, this call waits for them.
            self._try(Thread(self._own_exporter.shutdown, "umbp-spans-end").start)
        self._has_ended.wait(timeout_s * 0.25)
        self._write = None

    @cached_property
    def _provider(self) -> Any:
        from opentelemetry import trace
        from opentelemetry.sdk.trace import TracerProvider
        from opentelemetry.sdk.trace.export import BatchSpanProcessor

        if self._own_exporter is None:
            return trace.get_tracer_provider()
        provider = TracerProvider()
        provider.add_span_processor(BatchSpanProcessor(self._own_exporter))
        return provider

    @cached_property
    def _tracer(self) -> Any:
        return self._provider.get_tracer("umbp", umbp.__version__)

    def _queue(self, call: Callable[[], None]) -> None:
        self._write = self._write or WriteBehind(Path("OpenTelemetry"))
        if not self._write(partial(self._try, call)):
            self._warn("too many requests are waiting already")

    def _end(self) -> None:
        try:
            if self._own_exporter is None:
                self._provider.force_flush()  # vLLM goes on using it.
            else:
                self._provider.shutdown()
        finally:
            self._has_ended.set()

    def _try(self, call: Callable[..., object], *arguments: object) -> None:
        try:
            call(*arguments)
        except Exception as error:  # Raised by any sampler or exporter, or for lack of threads.
            self._warn(f"{type(error).__name__}: {one_line(error)}")

    def _warn(self, why: str) -> None:
        if not self._has_warned:
            self._has_warned = True
            logger.warning("spans are lost: %s", why)


def send(tracer: "Tracer", lifecycle: Lifecycle, offset_s: float) -> None:
    """Sends the spans of one request. Adds ``offset_s`` to each time, to get Unix time."""
    from opentelemetry import trace
    from opentelemetry.trace.propagation.tracecontext import TraceContextTextMapPropagator

    headers = lifecycle.headers
    parent = TraceContextTextMapPropagator().extract(headers) if headers else None
    whole = _start(tracer, lifecycle.whole, parent, offset_s)
    if whole.is_recording():
        inside = trace.set_span_in_context(whole)
        for span in lifecycle.spans:
            _start(tracer, span, inside, offset_s).end(_nanoseconds(span.end_s, offset_s))
    whole.end(_nanoseconds(lifecycle.whole.end_s, offset_s))


def _start(tracer: "Tracer", span: Span, context: Any, offset_s: float) -> Any:
    from opentelemetry.trace import Status, StatusCode

    started = tracer.start_span(
        span.name,
        context=context,
        attributes=span.facts,
        start_time=_nanoseconds(span.begin_s, offset_s),
    )
    for event in span.events:
        started.add_event(event.name, event.facts, _nanoseconds(event.at_s, offset_s))
    if span.error:
        started.set_status(Status(StatusCode.ERROR, span.error))
    return started


def _nanoseconds(at_s: float, offset_s: float) -> int:
    return int((at_s + offset_s) * 1e9)
