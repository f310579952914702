"""A tracing observer with the SDK of OpenTelemetry, which keeps what it exports."""

from __future__ import annotations

from contextlib import contextmanager
from typing import TYPE_CHECKING, Any

from opentelemetry.sdk.metrics import MeterProvider
from opentelemetry.sdk.metrics.export import InMemoryMetricReader
from opentelemetry.sdk.resources import Resource
from opentelemetry.sdk.trace import ReadableSpan, TracerProvider
from opentelemetry.sdk.trace.export import SimpleSpanProcessor
from opentelemetry.sdk.trace.export.in_memory_span_exporter import InMemorySpanExporter

from swimring.observe.tracing import Tracing

if TYPE_CHECKING:
    from collections.abc import Iterator

    from opentelemetry.trace import SpanKind


class Collector:
    """A tracing observer and the spans that it exported."""

    def __init__(self, *, keys: bool = False, sampler: Any = None) -> None:
        self.exporter, self.reader = InMemorySpanExporter(), InMemoryMetricReader()
        self.provider = TracerProvider(sampler=sampler, resource=Resource({}))
        self.provider.add_span_processor(SimpleSpanProcessor(self.exporter))
        self.meters = MeterProvider(metric_readers=[self.reader], resource=Resource({}))
        self.tracing = Tracing(tracer_provider=self.provider, meter_provider=self.meters, keys=keys)
        self.tracer = self.provider.get_tracer("program")

    def spans(self, name: str = "", kind: SpanKind | None = None) -> list[ReadableSpan]:
        ended = self.exporter.get_finished_spans()
        return [one for one in ended if name in (one.name, "") and kind in {one.kind, None}]

    def only(self, name: str, kind: SpanKind) -> ReadableSpan:
        (found,) = self.spans(name, kind)
        return found


@contextmanager
def collecting(**how: Any) -> Iterator[Collector]:
    found = Collector(**how)
    yield found
    found.provider.shutdown()
    found.meters.shutdown()
