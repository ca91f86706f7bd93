# SPDX-License-Identifier: Apache-2.0
"""Spans reach a real OTLP receiver, right and whole; nothing waits for one that is gone or slow."""

import subprocess
import sys
import threading
from collections.abc import Iterator
from typing import Any

import pytest

pytest.importorskip("vllm")

from opentelemetry import trace
from opentelemetry.sdk.trace import TracerProvider
from opentelemetry.sdk.trace.export import SimpleSpanProcessor, SpanExporter
from otlp_receiver import PATIENCE_S, Receiver, facts, grpc_receiver, http_receiver
from vllm.tracing.otel import get_span_exporter

from umbp.errors import ConfigError
from umbp.trace.otel import OtelSpans
from umbp.trace.spans import Lifecycle, Span, SpanEvent
from umbp.utils import write_behind

OFFSET_S = 1_000_000.0
NOWHERE = "http://127.0.0.1:9"  # For tests in which no exporter sends.
TRACE_ID, PARENT_ID = "0af7651916cd43dd8448eb211c80319c", "b7ad6b7169203331"
SAMPLED = {"traceparent": f"00-{TRACE_ID}-{PARENT_ID}-01"}
NOT_SAMPLED = {"traceparent": f"00-{TRACE_ID}-{PARENT_ID}-00"}


@pytest.fixture(autouse=True)
def no_provider(monkeypatch: pytest.MonkeyPatch) -> None:
    """No test sees the tracer provider that another test, or vLLM, has set for the process."""
    monkeypatch.setattr(trace, "_TRACER_PROVIDER", None)
    for name in ("OTEL_PYTHON_TRACER_PROVIDER", "OTEL_TRACES_SAMPLER", "OTEL_SDK_DISABLED"):
        monkeypatch.delenv(name, raising=False)
    # A batch leaves when it is told to, not by its own clock.
    monkeypatch.setenv("OTEL_BSP_SCHEDULE_DELAY", "1000000")


@pytest.fixture(autouse=True)
def no_thread_lives_on() -> Iterator[None]:
    """It would log into a later test."""
    before = set(threading.enumerate())
    yield
    for thread in set(threading.enumerate()) - before:
        thread.join(PATIENCE_S)
        assert not thread.is_alive(), thread.name


@pytest.fixture(params=["grpc", "http/protobuf"])
def receiver(request: Any, monkeypatch: pytest.MonkeyPatch) -> Iterator[Receiver]:
    monkeypatch.setenv("OTEL_EXPORTER_OTLP_TRACES_PROTOCOL", request.param)
    with grpc_receiver() if request.param == "grpc" else http_receiver() as receiver:
        yield receiver


def lifecycle(
    headers: dict[str, str] | None = None, *, name: str = "umbp.request", error: str = ""
) -> Lifecycle:
    """A request of one transfer, from 1 s to 4 s."""
    load = Span("umbp.load", 2.0, 3.5, {"umbp.bytes": 1 << 40, "umbp.synchronous": False})
    load.add_event("RankAnswered", 3.0, {"umbp.rank": 1})
    load.error = error
    state = Span("umbp.storing", 4.0, 4.0, {})
    whole = Span(name, 1.0, 4.0, {"umbp.request_id": "cmpl-1", "umbp.lives": 1})
    return Lifecycle(whole, headers, [load], state)


def opened(endpoint: str) -> OtelSpans:
    return OtelSpans(lambda: get_span_exporter(endpoint), offset_s=lambda: OFFSET_S)


def lost(caplog: pytest.LogCaptureFixture) -> list[str]:
    return [message for message in caplog.messages if message.startswith("spans are lost")]


def nanoseconds(at_s: float) -> int:
    return int((at_s + OFFSET_S) * 1e9)


def test_spans_are_children_of_the_requests_own_trace(receiver: Receiver) -> None:
    spans = opened(receiver.endpoint)
    spans.put(lifecycle(SAMPLED))
    spans.close(PATIENCE_S)
    whole, load = receiver.wait_for("umbp.request"), receiver.wait_for("umbp.load")
    assert whole.trace_id.hex() == load.trace_id.hex() == TRACE_ID
    assert whole.parent_span_id.hex() == PARENT_ID
    assert load.parent_span_id == whole.span_id
    assert facts(whole) == {"umbp.request_id": "cmpl-1", "umbp.lives": 1}
    assert facts(load) == {"umbp.bytes": 1 << 40, "umbp.synchronous": False}
    assert whole.start_time_unix_nano == nanoseconds(1.0)
    assert whole.end_time_unix_nano == nanoseconds(4.0)
    assert load.start_time_unix_nano == nanoseconds(2.0)
    assert load.end_time_unix_nano == nanoseconds(3.5)
    (event,) = load.events
    assert (event.name, event.time_unix_nano) == ("RankAnswered", nanoseconds(3.0))
    assert facts(event) == {"umbp.rank": 1}
    assert set(receiver.scopes.values()) == {"umbp"}
    assert load.status.code == load.status.STATUS_CODE_UNSET


@pytest.mark.parametrize("headers", [None, {}, {"traceparent": "nonsense"}])
def test_a_request_without_a_trace_begins_one_of_its_own(headers: dict[str, str] | None) -> None:
    with grpc_receiver() as receiver:
        spans = opened(receiver.endpoint)
        spans.put(lifecycle(headers, error="2 of 2 objects are missing"))
        spans.close(PATIENCE_S)
        whole, load = receiver.wait_for("umbp.request"), receiver.wait_for("umbp.load")
    assert whole.parent_span_id == b""
    assert load.parent_span_id == whole.span_id
    assert load.status.code == load.status.STATUS_CODE_ERROR
    assert load.status.message == "2 of 2 objects are missing"


def test_a_trace_that_is_not_sampled_stays_so() -> None:
    with grpc_receiver() as receiver:
        spans = opened(receiver.endpoint)
        spans.put(lifecycle(NOT_SAMPLED, name="unsampled"))
        spans.put(lifecycle(SAMPLED, name="sampled"))
        spans.close(PATIENCE_S)
        receiver.wait_for("sampled")
        assert receiver.named("unsampled") == []
        assert len(receiver.named("umbp.load")) == 1


def test_an_unknown_protocol_is_refused_at_the_start(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("OTEL_EXPORTER_OTLP_TRACES_PROTOCOL", "http/json")
    with pytest.raises(ConfigError, match=r"^.*http/json.*PROTOCOL .*grpc or http/protobuf$"):
        opened(NOWHERE)


class Kept(SpanExporter):
    """Keeps the names of spans. While ``gate`` is not set, it hangs."""

    def __init__(self) -> None:
        self.names: list[str] = []
        self.entered, self.gate = threading.Event(), threading.Event()
        self.gate.set()

    def export(self, spans: Any) -> Any:
        self.entered.set()
        self.gate.wait(PATIENCE_S)
        self.names += [span.name for span in spans]

    def shutdown(self) -> None:
        self.names.append("shut down")


@pytest.fixture
def kept(monkeypatch: pytest.MonkeyPatch) -> Iterator[Kept]:
    """The exporter of the process's own tracer provider."""
    exporter, provider = Kept(), TracerProvider()
    provider.add_span_processor(SimpleSpanProcessor(exporter))
    monkeypatch.setattr(trace, "_TRACER_PROVIDER", provider)
    yield exporter
    provider.shutdown()


def test_the_provider_of_the_process_is_used_and_stays_open(kept: Kept) -> None:
    spans = opened(NOWHERE)
    spans.put(lifecycle(SAMPLED))
    spans.close(PATIENCE_S)
    assert kept.names == ["umbp.load", "umbp.request"]


def test_a_hanging_exporter_blocks_neither_put_nor_close(
    kept: Kept, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    """Once the queue is full, further spans are dropped, with one warning."""
    monkeypatch.setattr(write_behind, "_CALLS_MAX", 4)
    kept.gate.clear()
    spans = opened(NOWHERE)
    for _ in range(10):
        spans.put(lifecycle(SAMPLED))
    assert kept.entered.wait(PATIENCE_S)
    write = spans._write
    spans.close(0.01)
    assert kept.names == []
    kept.gate.set()
    write.flush(PATIENCE_S)
    assert kept.names.count("umbp.request") == 4
    assert len(lost(caplog)) == 1


@pytest.mark.parametrize("protocol", ["grpc", "http/protobuf"])
def test_close_ends_the_retries_for_a_receiver_that_is_gone(
    protocol: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("OTEL_EXPORTER_OTLP_TRACES_PROTOCOL", protocol)
    monkeypatch.setenv("OTEL_EXPORTER_OTLP_TRACES_TIMEOUT", "1000")  # Seconds of retries.
    with grpc_receiver() if protocol == "grpc" else http_receiver() as receiver:
        spans = opened(receiver.endpoint)
    for _ in range(3):
        spans.put(lifecycle(SAMPLED))
    spans.close(0.2)
    spans.put(lifecycle(SAMPLED))
    assert spans._has_ended.wait(PATIENCE_S)


def test_a_library_that_raises_costs_spans_and_nothing_else(
    monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    class Broken:
        def get_tracer(self, *arguments: Any) -> Any:
            raise ValueError("no such sampler")

    monkeypatch.setattr(trace, "_TRACER_PROVIDER", Broken())
    spans = opened(NOWHERE)
    for _ in range(5):
        spans.put(lifecycle(SAMPLED))
    spans.close(PATIENCE_S)
    assert lost(caplog) == ["spans are lost: ValueError: no such sampler"]


def test_one_lifecycle_that_cannot_be_sent_does_not_end_the_others(
    kept: Kept, caplog: pytest.LogCaptureFixture
) -> None:
    spans = opened(NOWHERE)
    broken = lifecycle(SAMPLED)
    broken.spans[0].events.append(SpanEvent("x", "no number", {}))  # type: ignore[arg-type]
    spans.put(broken)
    spans.put(lifecycle(SAMPLED))
    spans.close(PATIENCE_S)
    assert len(lost(caplog)) == 1
    assert kept.names[-2:] == ["umbp.load", "umbp.request"]


def test_a_closed_way_out_takes_nothing_and_closes_again(kept: Kept) -> None:
    before = set(threading.enumerate())
    spans = opened(NOWHERE)
    spans.close(PATIENCE_S)
    spans.put(lifecycle())
    assert set(threading.enumerate()) <= before
    spans.close(PATIENCE_S)
    assert kept.names == []


def test_the_modules_import_neither_opentelemetry_nor_vllm() -> None:
    script = """
import sys
import umbp.trace.otel, umbp.trace.spans
print([name for name in sys.modules if name.startswith(("opentelemetry.", "vllm"))])
"""
    done = subprocess.run(
        [sys.executable, "-c", script], capture_output=True, text=True, check=True
    )
    assert done.stdout == "[]\n"
