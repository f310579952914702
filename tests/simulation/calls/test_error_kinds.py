"""Both sides of a call, its spans, the breaker and the balancer agree on the kind of an error."""

from collections import Counter
from collections.abc import AsyncIterator
from contextlib import suppress

import pytest
import trio

from swimring import (
    CircuitOpen,
    Instrument,
    InvalidRequest,
    InvalidResult,
    NoSuchHandler,
    Overloaded,
    Rate,
    Request,
    Service,
    ServiceDown,
    StreamReset,
)
from swimring.client import connect
from swimring.mux import error_kinds
from tests.support.monitoring.span_recorder import collecting


class SoldOut(Exception):
    pass


class Kinds(Instrument):
    def __init__(self):
        self.seen = []

    def error_classified(self, side, ns, cmd, outcome, kind):
        if ns == "shop":
            self.seen.append((side, cmd, kind))


RAISED = {
    "declared": (SoldOut, "declared"),
    "built in": (KeyError, "unclear"),
    "a TypeError on purpose": (TypeError, "unclear"),
    "a TypeError by mistake": (lambda: 1 + "", "fault"),
    "undeclared": (ZeroDivisionError, "fault"),
    "a time-out": (TimeoutError, "fault"),
    "a wrong inner call": (lambda: InvalidRequest(""), "unclear"),
    "a missing handler": (lambda: NoSuchHandler(""), "unclear"),
    "a reset": (lambda: StreamReset("", code=1), "unclear"),
    "a service that is down": (lambda: ServiceDown(""), "fault"),
    "an overloaded dependency": (lambda: Overloaded(""), "fault"),
    "a declared group": (lambda: ExceptionGroup("", [SoldOut(), ExceptionGroup("", [SoldOut()])]), "declared"),
    "an unclear group": (lambda: ExceptionGroup("", [SoldOut(), KeyError()]), "unclear"),
    "a group with a fault": (lambda: ExceptionGroup("", [KeyError(), OSError(), SoldOut()]), "fault"),
}
app, api = Service("shop", errors=[SoldOut]), Service("shop", contract=True)


@app.on("fail", breaker=True)
async def fail(request: Request, name: str) -> None:
    raise RAISED[name][0]()


@app.on("wait", rate=Rate(0.01, burst=2))
async def wait(request: Request) -> None:
    await trio.sleep_forever()


@app.on("price")
async def new_price(request: Request) -> str:
    return "3 EUR"


@api.on("price")
async def price(request: Request) -> int: ...


@app.on("prices")
async def new_prices(request: Request) -> AsyncIterator[str]:
    yield "3 EUR"


@api.on("prices")
async def prices(request: Request) -> AsyncIterator[int]:
    yield 3


async def observed(cluster, further=None):
    kinds = Kinds()

    async def observe(node):
        with node.observed_by(kinds), node.observed_by(further or Instrument()):
            await trio.sleep_forever()

    [one] = await cluster.start(1, app, beside=observe)
    await trio.sleep(0.1)
    return one.node, kinds.seen


@pytest.mark.parametrize("name", RAISED)
async def test_both_sides_and_all_spans_have_the_same_kind(cluster, name):
    with collecting() as collector:
        node, seen = await observed(cluster, collector.tracing)
        with suppress(Exception):
            await node.call(fail, None, name)
    kind = RAISED[name][1]
    assert seen == [("server", "fail", kind), ("client", "fail", kind)]
    spans = collector.spans("shop/fail")
    assert [(span.attributes["swimring.error.kind"], span.status.is_ok) for span in spans] == [(kind, False)] * 3


@pytest.mark.parametrize("name", RAISED)
async def test_only_faults_open_a_breaker(cluster, name):
    [one] = await cluster.start(1, app, fail_fast=True)
    for _ in range(12):
        with pytest.raises(Exception) as last:
            await one.node.within(0.1).call(fail, None, name)
    assert (last.type is CircuitOpen) == (RAISED[name][1] == "fault")


async def test_a_cancellation_has_no_kind_a_deadline_is_a_fault_and_a_rate_limits(cluster):
    node, seen = await observed(cluster)
    async with trio.open_nursery() as call:
        call.start_soon(node.call, wait)
        await trio.sleep(1)
        call.cancel_scope.cancel()
    for error in trio.TooSlowError, Overloaded:
        with pytest.raises(error):
            await node.within(1).call(wait)
    assert seen == [(side, "wait", kind) for kind in ("fault", "limited") for side in ("server", "client")]


async def test_an_unreadable_result_is_a_fault_at_its_caller_however_it_is_read(cluster):
    node, seen = await observed(cluster)
    for caller in node, node.peer(node.name):
        with pytest.raises(InvalidResult):
            await caller.call(price)
        async with caller.open(price) as call:
            with pytest.raises(InvalidResult):
                await call.result()
        for opening in caller.open, caller.follow:
            with pytest.raises(InvalidResult):
                async with opening(prices) as items:
                    await anext(items)
    assert Counter(seen) == {("client", "price", "fault"): 4, ("client", "prices", "fault"): 4}


async def test_an_open_call_has_its_own_error_and_not_that_of_its_block(cluster):
    node, seen = await observed(cluster)
    with pytest.raises(SoldOut):
        async with node.open(fail, None, "declared") as call:
            await call.result()
    with pytest.raises(ServiceDown):
        async with node.open(wait):
            raise ServiceDown("another service")
    with trio.move_on_after(1):
        async with node.open(wait) as call:
            await call.result()
    assert [row[1:] for row in seen if row[0] == "client"] == [("fail", "declared"), ("wait", "fault")]


@pytest.mark.parametrize("forward", [False, True])
@pytest.mark.parametrize("trouble", ["built in", "undeclared", "hangs", "declared"])
async def test_clients_and_forwarding_nodes_eject_a_node_whose_cost_is_usual(cluster, forward, trouble):
    service, begun = Service("shop", errors=[SoldOut]), Counter()

    @service.on("work")
    async def work(request: Request) -> None:
        begun[request.node.name] += 1
        if request.node.name != "n2":
            await trio.sleep(0.6)
        elif trouble == "hangs":
            await trio.sleep_forever()
        else:
            raise RAISED[trouble][0]()

    await cluster.start(1)
    await cluster.start(3, service)
    await cluster.settled()
    async with connect("n1:7979", forward=forward) as mesh:
        for _ in range(30):
            with suppress(Exception):
                await mesh.within(1).call(work)
    assert begun["n2"] >= 9 if trouble == "declared" else begun["n2"] == 3


async def test_a_group_that_is_always_a_fault_is_found(cluster, monkeypatch):
    monkeypatch.setattr(error_kinds, "_worst", lambda _kinds: "fault")
    with pytest.raises(AssertionError):
        await test_both_sides_and_all_spans_have_the_same_kind(cluster, "a declared group")
