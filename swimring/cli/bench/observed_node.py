"""Node process with chosen observers: ``python -m swimring.cli.bench.observed_node OBSERVERS TARGET …``."""

import argparse

import trio

from swimring.cli.common.importer import load_services
from swimring.errors import MissingExtra
from swimring.instrument import Instrument
from swimring.node import ServingInfo, open_node, open_parent_channel
lazy from swimring.observe.metrics import Metrics  # optional
lazy from swimring.observe.tracing import Tracing  # optional


def create_observers(name: str) -> list[Instrument]:
    """Create the observers that `OBSERVERS` lists under `name`.

    Raises:
        MissingExtra: a package that they need is not installed.
    """
    match name:
        case "metrics":
            return [Metrics()]
        case "tracing" | "sampled":
            return [_tracing(sampled=name == "sampled")]
        case _:
            return []


def _tracing(*, sampled: bool) -> Instrument:

    try:
        from opentelemetry.sdk.metrics import MeterProvider  # noqa: PLC0415 - the same
        from opentelemetry.sdk.metrics.export import InMemoryMetricReader  # noqa: PLC0415 - the same
        from opentelemetry.sdk.trace import SpanProcessor, TracerProvider  # noqa: PLC0415 - the same
        from opentelemetry.sdk.trace.sampling import ALWAYS_OFF, ALWAYS_ON  # noqa: PLC0415 - the same
    except ImportError as missing:
        raise MissingExtra("tracing", "opentelemetry-sdk") from missing
    provider = TracerProvider(sampler=ALWAYS_ON if sampled else ALWAYS_OFF)
    provider.add_span_processor(SpanProcessor())  # does nothing: the cost of an exporter is not measured
    meters = MeterProvider(metric_readers=[InMemoryMetricReader()])
    return Tracing(tracer_provider=provider, meter_provider=meters)


async def _serve(options: argparse.Namespace) -> None:
    stop = trio.Event()
    async with (
        open_parent_channel(supervised=True, leave=stop.set) as parent,
        open_node(
            *load_services(options.target),
            cluster=options.cluster,
            name=options.name,
            listen=options.listen,
            join=[options.join],
            instruments=create_observers(options.observers),
        ) as node,
    ):
        await parent.send_serving(ServingInfo(name=node.name, address=str(node.me.address), url=None))
        await stop.wait()


def main() -> None:
    """Serve until the parent process ends or sends a signal."""
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("observers")
    parser.add_argument("target")
    for option in ("--cluster", "--name", "--listen", "--join"):
        parser.add_argument(option, required=True)
    trio.run(_serve, parser.parse_args())


if __name__ == "__main__":
    main()
