"""A call whose deadline passes is a failure for every observer, on both sides. One that is cancelled is none."""

from __future__ import annotations

from collections.abc import AsyncIterator
from contextlib import suppress

import pytest
import trio
from prometheus_client.parser import text_string_to_metric_families

from swimring import DeadlineExceeded, Request, Service
from swimring.observe import Traffic
from swimring.observe.metrics import Metrics
from swimring.testing import SimulatedNetwork
from tests.support.monitoring.span_recorder import collecting
from tests.support.simulation.simulated_nodes import key_of, nodes_at, simulated

pytestmark = pytest.mark.slow

app = Service("slow")


@app.on("hang")
async def hang(request: Request) -> None:
    await trio.sleep_forever()


@app.on("relay")
async def relay(request: Request, to: str) -> None:
    await request.node.call(hang, to)


@app.on("drip")
async def drip(request: Request) -> AsyncIterator[int]:
    yield 1
    await trio.sleep_forever()


async def by_scope(node, key):
    with trio.move_on_after(1):
        await node.call(hang, key)


async def by_limit(node, key):
    with pytest.raises(trio.TooSlowError):
        await node.within(1).call(hang, key)


async def at_a_peer(node, key):
    with trio.move_on_after(1):
        await node.peer(node.lookup(key).name).call(hang, key)


async def with_items(node, key):
    with trio.move_on_after(1):
        async with node.open(drip, key) as items:
            async for _ in items:
                pass


def total(metrics: Metrics, name: str, **labels: str) -> float:
    samples = [one for family in text_string_to_metric_families(metrics.text().decode()) for one in family.samples]
    return sum(one.value for one in samples if one.name == f"swimring_{name}" and labels.items() <= one.labels.items())


@simulated
@pytest.mark.parametrize("traced", [False, True])
@pytest.mark.parametrize("time_out", [by_scope, by_limit, at_a_peer, with_items])
async def test_a_call_that_times_out_has_failed(network: SimulatedNetwork, time_out, traced: bool) -> None:
    metrics, traffic = Metrics(), Traffic()
    with collecting() as collector:
        observers = [metrics, traffic, *[collector.tracing] * traced]
        async with nodes_at(network, "ab", app, instruments=observers) as (a, _b):
            for owner in "abb":  # the first call to b dials, and the second one finds its connection
                with suppress(DeadlineExceeded):
                    await time_out(a, key_of(a, owner))
            await trio.sleep(1)
            (row,) = traffic.handlers()
            assert a.counters()["failed"] == 3
        durations = collector.reader.get_metrics_data()
    assert (row.failed, row.timed_out, row.calls_timed_out, row.cancelled, row.given_up) == (3, 3, 3, 0, 0)
    assert total(metrics, "requests_failed_total", code="DeadlineExceeded") == 3
    assert total(metrics, "requests_total", service="slow", code="DeadlineExceeded") == 3
    for side in ("caller", "handler"):
        assert total(metrics, "requests_deadline_exceeded_total", where=side) == 3
    assert total(metrics, "requests_cancelled_total") == 0
    if traced:
        assert [span.attributes["error.type"] for span in collector.spans()] == ["DeadlineExceeded"] * 9
        (client,) = [one for one in durations.resource_metrics[0].scope_metrics[0].metrics if "client" in one.name]
        points = {
            (p.attributes["server.address"], p.attributes["error.type"]): p.count for p in client.data.data_points
        }
        assert points == {("a", "DeadlineExceeded"): 1, ("b", "DeadlineExceeded"): 2}


@simulated
async def test_the_calls_of_a_handler_time_out_with_it(network: SimulatedNetwork) -> None:
    traffic = Traffic()
    async with nodes_at(network, "abc", app, instruments=[traffic]) as (a, *_):
        for _ in range(10):
            with trio.move_on_after(1), suppress(DeadlineExceeded):
                await a.call(relay, key_of(a, "b"), key_of(a, "c"))
        await trio.sleep(1)
        assert [(row.timed_out, row.calls_timed_out) for row in traffic.handlers()] == [(10, 10)] * 2


@simulated
async def test_a_call_that_is_cancelled_before_its_deadline_has_not_failed(network: SimulatedNetwork) -> None:
    metrics = Metrics()
    async with nodes_at(network, "ab", app, instruments=[metrics]) as (a, _b):
        with trio.fail_after(10):
            async with trio.open_nursery() as nursery:
                nursery.start_soon(a.within(5).call, hang, key_of(a, "b"))
                await trio.sleep(1)
                nursery.cancel_scope.cancel()
                with suppress(trio.Cancelled):  # a call in a scope that is cancelled already
                    await a.call(hang, key_of(a, "b"))
        await trio.sleep(1)
        assert total(metrics, "requests_cancelled_total", by="caller") == 2
        assert total(metrics, "requests_total", service="slow", code="cancelled") == 1
        assert total(metrics, "requests_failed_total") == total(metrics, "requests_deadline_exceeded_total") == 0
