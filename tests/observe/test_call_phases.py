"""A slow or failed call shows where it has spent its time, and other observers still see only handlers that run."""

from contextlib import suppress
from contextvars import ContextVar
from types import SimpleNamespace

import pytest
import trio
from opentelemetry import propagate, trace
from opentelemetry.trace import SpanKind

from swimring import CallError, CallNext, Instrument, Request, Service, instrument
from swimring.cli.cluster.trace import _calls, _line, _summary
from swimring.observe.tracing import Tracing
from swimring.tracing import Trace, current_trace, use_trace
from tests.support.monitoring.span_recorder import collecting

PARENT = f"00-{'a' * 32}-{'b' * 16}-01"

app = Service("carts")
carts = app.own_keys(int, durable=True)


@app.on("add", once=True, cancellable=True)
async def add(request: Request, seconds: float) -> None:
    await trio.sleep(seconds)  # which refuses a negative number
    carts.of(request).state += 1


@app.on("save", once=False)
async def save(request: Request, seconds: float) -> None:
    carts.of(request).state += 1
    await carts.of(request).checkpoint()
    await trio.sleep(seconds)


@pytest.fixture
def collector():
    with collecting() as found:
        yield found


def phases(span):
    """Return the phases of a span in whole seconds, without those that round to 0."""
    prefix = "swimring.seconds."
    found = {name.removeprefix(prefix): round(took) for name, took in span.attributes.items() if prefix in name}
    return {name: took for name, took in found.items() if took}


async def queue_behind_a_slow_call(node):
    """Let one call time out after 1 s in the queue of its key, and another wait there for 3 s."""
    async with trio.open_nursery() as nursery:
        nursery.start_soon(node.call, add, "ada", 4)
        await trio.sleep(1)
        nursery.start_soon(node.call, add, "ada", 1)
        with trio.move_on_after(1), suppress(CallError):
            await node.call(add, "ada", 0)


async def test_a_span_begins_when_its_call_arrives_also_if_it_times_out_in_the_queue(cluster, collector):
    [one] = await cluster.start(1, app)
    with one.node.observed_by(collector.tracing), use_trace(Trace.read(PARENT)):
        await queue_behind_a_slow_call(one.node)
    spans = late, _, waited = collector.spans(kind=SpanKind.SERVER)
    assert [phases(span) for span in spans] == [{"wait": 1}, {"handler": 4}, {"wait": 3, "handler": 1}]
    assert waited.end_time - waited.start_time > 2.9e9
    assert late.attributes["error.type"] == "DeadlineExceeded"
    assert late.parent.span_id in {span.context.span_id for span in collector.spans(kind=SpanKind.CLIENT)}
    assert not collector.tracing._phases


@pytest.mark.parametrize("handler", [add, save], ids=str)
async def test_a_slow_database_shows_as_load_and_commit(cluster, collector, handler):
    [one] = await cluster.start(1, app)
    with one.node.observed_by(collector.tracing), cluster.slow_storage(1):
        await one.node.call(handler, "ada", 5)
    found = phases(*collector.spans(kind=SpanKind.SERVER))
    assert found.keys() == {"load", "handler", "commit"}
    assert found["handler"] == 5


async def test_swimring_trace_shows_the_wait_and_the_call_that_timed_out(cluster):
    [one] = await cluster.start(1, app)
    async with one.node.open(_calls, None, of="ada") as items:
        await trio.sleep(0.1)
        await queue_behind_a_slow_call(one.node)
        calls = [await anext(aiter(items)) for _ in range(3)]
    found = [(call["outcome"], round(call["seconds"]), round(call["phases"]["wait"])) for call in calls]
    assert found == [("DeadlineExceeded", 0, 1), ("ok", 4, 0), ("ok", 1, 3)]
    assert "wait 3" in _line(calls[2])
    assert "commit " in _line(calls[2])


def test_the_summary_of_swimring_trace_counts_the_wait_and_the_slowest_of_few_calls():
    untimed = {"outcome": "ok", "seconds": 0.017, "missed": 0, "phases": {}}
    waited = {**untimed, "phases": {"wait": 2.993, "handler": 0.017}}
    summary = _summary([untimed, waited], SimpleNamespace(name="a"), 30)
    assert summary.endswith("half within 17.00 ms, 99 in 100 within 3010.00 ms")


async def test_an_observer_of_the_program_gets_spans_only_while_handlers_run(cluster, collector):
    began, durations = {}, []

    class Meter(Instrument):
        traced = True

        def span_started(self, span):
            began[span] = trio.current_time()
            return True

        def span_ended(self, span, outcome):
            if (span.kind, span.ns) == (instrument.SpanKind.HANDLER, "carts"):
                durations.append(round(trio.current_time() - began[span]))

    [one] = await cluster.start(1, app)
    with one.node.observed_by(collector.tracing), one.node.observed_by(Meter()):
        await queue_behind_a_slow_call(one.node)
    assert durations == [4, 1]


@pytest.mark.slow
async def test_redirected_calls_and_saved_answers_make_no_error_spans(cluster, collector):
    nodes = await cluster.start(2, app)
    await cluster.settled()
    other, owner = sorted(nodes, key=lambda one: one.node.owns("ada", service="carts"))
    with other.node.observed_by(collector.tracing), owner.node.observed_by(collector.tracing):
        async with trio.open_nursery() as nursery:
            for _ in range(20):
                nursery.start_soon(other.node.call, add, "ada", 0.3)
            await trio.sleep(0.5)
            await owner.drain()
        for _ in range(3):
            with pytest.raises(ValueError, match="negative"):
                await other.node.repeated_as("order 1", age=1).call(add, "ada", -1)
    failed = [span for span in collector.spans(kind=SpanKind.SERVER) if not span.status.is_ok]
    assert [span.attributes["error.type"] for span in failed] == ["ValueError"]


def shop_with(middleware):
    shop = Service("shop")
    shop.middleware(middleware)

    @shop.on("buy")
    async def buy(request: Request) -> None:
        trace.get_current_span().set_attribute("order", 7)

    return shop, buy


async def test_middleware_runs_in_the_trace_and_its_refusal_has_a_span_unless_a_subclass_drops_it(cluster, collector):
    class Quiet(Tracing):
        def span_started(self, span):
            return span.key != "noise" and super().span_started(span)

    async def authenticate(request: Request, call_next: CallNext) -> object:
        with collector.tracer.start_as_current_span("look up"):
            await trio.sleep(2)
        if request.key != "ada":
            raise PermissionError
        return await call_next(request)

    shop, buy = shop_with(authenticate)
    [one] = await cluster.start(1, shop)
    with one.node.observed_by(Quiet(tracer_provider=collector.provider)), use_trace(Trace.read(PARENT)):
        for key in "ada", "eve", "noise":
            with suppress(PermissionError):
                await one.node.call(buy, key)
    assert {span.context.trace_id for span in collector.spans()} == {int("a" * 32, 16)}
    found = [(span.attributes["rpc.status_code"], phases(span)) for span in collector.spans(kind=SpanKind.SERVER)]
    assert found == [("ok", {"middleware": 2}), ("PermissionError", {"middleware": 2})]


async def test_a_subclass_that_needs_the_context_of_a_handler_outlives_a_call_without_one(cluster, collector):
    tenant = ContextVar("tenant")

    class WithTenant(Tracing):
        def span_started(self, span):
            is_recorded = super().span_started(span)
            if is_recorded and span.kind is instrument.SpanKind.HANDLER:
                trace.get_current_span().set_attribute("tenant", tenant.get())
            return is_recorded

    async def authenticate(request: Request, call_next: CallNext) -> object:
        if request.key != "ada":
            raise PermissionError
        tenant.set("acme")
        return await call_next(request)

    shop, buy = shop_with(authenticate)
    [one] = await cluster.start(1, shop)
    with one.node.observed_by(WithTenant(tracer_provider=collector.provider)):
        with pytest.raises(PermissionError):
            await one.node.call(buy, "eve")
        await one.node.call(buy, "ada")
    refused, served = collector.spans(kind=SpanKind.SERVER)
    assert refused.attributes["error.type"] == "PermissionError"
    assert served.attributes["tenant"] == "acme"


@pytest.mark.parametrize(("chosen", "parent"), [(PARENT, int("b" * 16, 16)), ("", None)])
async def test_middleware_chooses_the_trace_of_the_handler_and_of_its_own_calls(cluster, collector, chosen, parent):
    async def choose(request: Request, call_next: CallNext) -> object:
        with use_trace(Trace.read(chosen)):
            await request.node.call(add, "ada", 0)
            return await call_next(request)

    shop, buy = shop_with(choose)
    [one] = await cluster.start(1, shop, app)
    with one.node.observed_by(collector.tracing):
        await one.node.call(buy, "ada")
    handler, call = collector.only("shop/buy", SpanKind.SERVER), collector.only("carts/add", SpanKind.INTERNAL)
    assert [span.parent and span.parent.span_id for span in (handler, call)] == [parent, parent]
    assert handler.attributes["order"] == 7


@pytest.mark.parametrize("flags", ["00", "01"])
async def test_a_long_tracestate_loses_its_last_entries(cluster, collector, flags):
    shop = Service("shop")

    @shop.on("state")
    async def state(request: Request) -> str:
        return current_trace().state

    entries = [f"v{number}={'x' * 200}" for number in range(3)]
    incoming = propagate.extract({"traceparent": PARENT[:-2] + flags, "tracestate": ",".join(entries)})
    [one] = await cluster.start(1, shop)
    with one.node.observed_by(collector.tracing), collector.tracer.start_as_current_span("GET /", incoming):
        assert await one.node.call(state, None) == ",".join(entries[:2])
