"""``swimring run --tracing``: sends the spans of a node's calls to an OpenTelemetry collector.

If the program has set a tracer provider itself, that one is used. Otherwise this sets one that exports by OTLP over
HTTP, and is configured by the standard ``OTEL_`` variables. At the exit it sends the last spans, but only for a limited
time, so that a collector that is down cannot keep the process alive.
"""

import atexit
import logging
import os
import threading
from collections.abc import Callable, Sequence
from contextlib import suppress
from typing import Final

from swimring.errors import ConfigError, MissingExtra
lazy from swimring.instrument import Instrument
lazy from swimring.observe.tracing import Tracing
lazy from swimring.service import Service

# ruff: noqa: PLC0415 - OpenTelemetry is optional

_ONLY: Final = {"OTEL_TRACES_EXPORTER": "otlp", "OTEL_EXPORTER_OTLP_TRACES_PROTOCOL": "http/protobuf"}
"""Variables that choose an exporter. Only this one is installed, and it would send to a port of gRPC in vain."""
_TIME_LIMITS: Final = ("OTEL_EXPORTER_OTLP_TRACES_TIMEOUT", "OTEL_EXPORTER_OTLP_TIMEOUT")
_FLUSH_WITHIN: Final = 10.0
"""Seconds for the last spans if neither variable is set: the exporter's default for one batch."""

_log = logging.getLogger("swimring.tracing")


def tracing_for(services: Sequence[Service], *, keys: bool = False) -> Instrument:
    """Return the observer of a node with these ``services``. Call it after the program was imported.

    Raises:
        MissingExtra: a package of OpenTelemetry is not installed.
        ConfigError: a variable asks for another exporter than OTLP over HTTP.
    """
    try:
        from opentelemetry import trace
    except ImportError as missing:
        raise MissingExtra("otlp", "opentelemetry-api") from missing

    is_off = os.getenv("OTEL_TRACES_EXPORTER", "").strip().lower() == "none"
    if isinstance(trace.get_tracer_provider(), trace.ProxyTracerProvider) and not is_off:
        _set_provider("+".join(service.name for service in services) or "swimring")
    return Tracing(keys=keys)


def _set_provider(default_name: str) -> None:
    """Set the global provider, so that the program's own spans are exported, too. It sends the last ones at exit."""
    try:
        from opentelemetry import trace
        from opentelemetry.exporter.otlp.proto.http.trace_exporter import OTLPSpanExporter
        from opentelemetry.sdk.resources import SERVICE_NAME, Resource
        from opentelemetry.sdk.trace import TracerProvider
        from opentelemetry.sdk.trace.export import BatchSpanProcessor
    except ImportError as missing:
        raise MissingExtra("otlp", "opentelemetry-exporter-otlp-proto-http") from missing
    for variable, only in _ONLY.items():
        # The variable for all signals counts where that for traces is not set.
        name = next((name for name in (variable, variable.replace("_OTLP_TRACES", "_OTLP")) if os.getenv(name)), "")
        if name and os.environ[name].strip().lower() != only:
            raise ConfigError(name, os.environ[name], f"{only}; for another exporter, set a provider in your program")
    resource = Resource.create()
    if str(resource.attributes[SERVICE_NAME]).startswith("unknown_service"):
        resource = resource.merge(Resource({SERVICE_NAME: default_name}))
    provider = TracerProvider(resource=resource, shutdown_on_exit=False)
    _flush_at_exit(provider.shutdown, within=_time_limit())
    provider.add_span_processor(BatchSpanProcessor(OTLPSpanExporter()))
    trace.set_tracer_provider(provider)


def _time_limit() -> float:
    """Return the time limit of the exporter. The SDK for Python reads it as seconds, and reports a wrong one."""
    with suppress(ValueError):
        seconds = float(next(filter(None, map(os.getenv, _TIME_LIMITS)), _FLUSH_WITHIN))
        if 0 <= seconds < threading.TIMEOUT_MAX:
            return seconds
    return _FLUSH_WITHIN


def _flush_at_exit(flush: Callable[[], object], *, within: float) -> None:
    """Bound the whole flush. The SDK applies its time limit to each batch of spans, and many can be waiting."""
    exits = threading.Event()

    def flush_when_asked() -> None:
        exits.wait()
        flush()

    # Python starts no thread during its exit.
    thread = threading.Thread(target=flush_when_asked, name="swimring last spans", daemon=True)
    thread.start()

    @atexit.register
    def wait_flushed() -> None:
        exits.set()
        thread.join(within)
        if thread.is_alive():
            text = "the collector has not taken the last spans within %g s, so they are lost"
            _log.warning(text, within, extra={"event": "tracing.lost"})
