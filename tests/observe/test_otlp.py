"""Export of spans by OpenTelemetry's protocol."""

from __future__ import annotations

import contextvars

import pytest
from opentelemetry.exporter.otlp.proto.http.trace_exporter import OTLPSpanExporter
from opentelemetry.sdk.resources import Resource
from opentelemetry.sdk.trace import TracerProvider
from opentelemetry.sdk.trace.export import SimpleSpanProcessor

from swimring.instrument import Span, SpanKind
from swimring.observe.tracing import Tracing
from tests.support.monitoring.span_collector import receiving

pytestmark = pytest.mark.slow


def test_a_failed_call_is_exported_by_otlp() -> None:
    with receiving() as received:
        provider = TracerProvider(resource=Resource({"service.name": "a"}))
        provider.add_span_processor(SimpleSpanProcessor(OTLPSpanExporter(endpoint=received.otlp_url, timeout=10)))
        tracing = Tracing(tracer_provider=provider)
        call = Span(kind=SpanKind.CALL, ns="shop", cmd="buy", key="secret")
        attempt = Span(kind=SpanKind.ATTEMPT, ns="shop", cmd="buy", key="secret", peer="b", call=call)

        def fail() -> None:
            tracing.span_started(call)
            tracing.span_started(attempt)
            tracing.span_ended(attempt, "Unreachable")
            tracing.span_ended(call, "Unreachable")

        contextvars.copy_context().run(fail)  # each call has its own context, in which its span stays entered
        provider.shutdown()
    spans = [span for _, span in received.spans()]
    assert [span.name for span in spans] == ["shop/buy", "shop/buy"]
    assert spans[0].parent_span_id == spans[1].span_id
    assert {each.key: each.value.string_value for each in spans[0].attributes}["error.type"] == "Unreachable"
    assert "secret" not in str(received.otlp)
