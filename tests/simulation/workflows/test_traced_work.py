"""A trace leads to the work that its request has left for later, and has an end although that work has none."""

import json
from collections import Counter
from contextlib import suppress

import pytest
import trio
from opentelemetry.sdk.trace.sampling import ALWAYS_OFF, Decision, ParentBased, SamplingResult, StaticSampler
from opentelemetry.trace import SpanKind

from swimring import Instrument, Reminder, Request, Service, instrument
from swimring.observe import JsonFormatter
from swimring.recipes import RunFailed, Step, WorkflowRun, Workflows
from swimring.tracing import Trace, use_trace
from tests.support.monitoring.span_recorder import collecting

REQUEST = Trace(trace_id="a" * 32, span_id="b" * 16)
TRACE_ID = int(REQUEST.trace_id, 16)

app, orders = Service("carts"), Workflows("orders")
carts = app.own_keys(int, durable=True)
orders.started_by(carts)


@app.on("post", once=True)
async def post(request: Request, rounds: int) -> None:
    if rounds:
        await carts.of(request).remind("send", after=5, data=rounds - 1)


@carts.on_reminder("send", shared=True)
async def send(request: Request, reminder: Reminder[int]) -> None:
    await request.node.call(post, f"key {reminder.data}", reminder.data)


@app.on("renew", once=True, cancellable=True)
async def renew(request: Request, rounds: int) -> None:
    if rounds:
        await month.start(carts.of(request), f"month {rounds}", rounds)


@orders.workflow("month")
async def month(run: WorkflowRun, rounds: int) -> None:
    await run.call(renew, "bob", rounds - 1)


@app.on("checkout", once=True, cancellable=True)
async def checkout(request: Request, runs: int, note: str) -> None:
    for number in range(runs):
        await purchase.start(carts.of(request), f"o{number}", note)


async def charge(step: Step) -> None:
    if step.attempt == 1:
        raise ConnectionError


@orders.workflow("purchase")
async def purchase(run: WorkflowRun, note: str) -> None:
    await run.step(charge)
    raise RuntimeError(note)


async def test_a_reminder_and_its_calls_link_to_the_span_that_has_set_it_on_a_node_that_is_gone(cluster):
    nodes = await cluster.start(2, app, orders)
    await cluster.settled()
    other, owner = sorted(nodes, key=lambda one: one.node.owns("ada", service="carts"))
    with collecting() as collector, other.node.observed_by(collector.tracing):
        with use_trace(REQUEST):
            await owner.node.call(post, "ada", 1)
        owner.crash()
        await trio.sleep(60)
    linked = [span for span in collector.spans() if span.links]
    assert [span.kind for span in linked] == [SpanKind.INTERNAL, SpanKind.SERVER]
    targets = {(link.context.trace_id, link.context.span_id) for span in linked for link in span.links}
    assert targets == {(TRACE_ID, int(REQUEST.span_id, 16))}
    assert collector.only("carts/post", SpanKind.SERVER).context.trace_id == linked[0].context.trace_id != TRACE_ID


async def test_a_run_that_a_write_staged_has_its_steps_its_failure_and_its_log_in_that_trace(cluster, caplog):
    tries = []

    class Meter(Instrument):
        def span_started(self, span):
            if span.kind is instrument.SpanKind.STEP:
                tries.append(span.cmd)

    caplog.handler.setFormatter(JsonFormatter())
    [one] = await cluster.start(1, app, orders)
    with collecting(keys=True) as collector, one.node.observed_by(collector.tracing), one.node.observed_by(Meter()):
        with use_trace(REQUEST):
            await one.node.call(checkout, "ada", 1, "a bug")
        with suppress(RunFailed):
            await purchase.result(one.node, "o0")
    spans = [*collector.spans("orders/step charge"), *collector.spans("orders/run purchase")]
    assert [span.attributes.get("error.type") for span in spans] == ["ConnectionError", None, "RuntimeError"]
    assert {(span.context.trace_id, span.attributes["swimring.key"]) for span in spans} == {(TRACE_ID, "o0")}
    logged = {line.get("event"): line.get("trace_id") for line in map(json.loads, caplog.text.splitlines())}
    assert logged["step.failed"] == logged["run.failed"] == REQUEST.trace_id
    assert tries == ["step charge"] * 2


class DropsTheState(StaticSampler):
    def should_sample(self, *args, **kwargs):
        return SamplingResult(Decision.RECORD_AND_SAMPLE)


@pytest.mark.parametrize(
    ("sampler", "recorded"), [(DropsTheState(Decision.RECORD_AND_SAMPLE), 9), (ParentBased(ALWAYS_OFF), 2)]
)
async def test_work_that_repeats_makes_no_endless_trace(cluster, sampler, recorded):
    [one] = await cluster.start(1, app, orders)
    with collecting(sampler=sampler) as collector, one.node.observed_by(collector.tracing):
        with use_trace(REQUEST):
            await one.node.call(post, "ada", 8)
            await one.node.call(renew, "bob", 8)
        await trio.sleep(45)
    rounds = Counter((span.context.trace_id, span.name) for span in collector.spans(kind=SpanKind.SERVER))
    assert max(rounds.values()) == 2
    assert len(collector.spans("carts/renew", SpanKind.SERVER)) == recorded


async def test_no_trace_fails_a_write_even_if_the_key_is_nearly_full(cluster):
    [one] = await cluster.start(1, app, orders, paused=True)
    with use_trace(REQUEST):
        await one.node.call(checkout, "ada", 800, "x" * 535)
