"""Numbers that a service reports about itself."""

from __future__ import annotations

import math
import sys
from typing import TYPE_CHECKING

import pytest

from swimring import ConfigError, NodeView, Request, Service
from swimring.observe.metrics import Metrics
from tests.support.simulation.simulated_nodes import key_of, node_at, nodes_at, simulated

if TYPE_CHECKING:
    from swimring.testing import SimulatedNetwork

pytestmark = pytest.mark.slow


@simulated
async def test_what_a_service_reports_is_in_statistics_reports_and_metrics(network: SimulatedNetwork) -> None:
    shop, metrics = Service("shop"), Metrics()

    @shop.gauge
    def baskets(node: NodeView) -> int:
        return {"a": 3, "b": 4}[node.name]

    async with nodes_at(network, "ab", shop) as (a, b):
        assert a.statistics().gauges == {"shop": {"baskets": 3}}
        report = await a.peer("b").request({"ns": "swimring", "cmd": "statistics"}, idempotent=True)
        assert report["gauges"] == {"shop": {"baskets": 4}}
        metrics.watch(b)
        assert b'swimring_service_gauge{gauge="baskets",service="shop"} 4.0' in metrics.text()


@simulated
async def test_the_copies_of_each_service_with_state_are_counted(network: SimulatedNetwork) -> None:
    carts, notes = Service("carts"), Service("notes")
    states = carts.own_keys(int, replicas=1)
    notes.own_keys(int, replicas=0)

    @carts.on("add")
    async def add(request: Request) -> None:
        await states.of(request).checkpoint()

    @carts.on("drop")
    async def drop(request: Request) -> None:
        await states.of(request).delete()

    async with nodes_at(network, "ab", carts, notes) as (a, b):
        for node in (a, b):
            for _ in range(2):
                await a.call(add, key_of(a, node.name, carts))
        assert [node.statistics().gauges for node in (a, b)] == [{"carts": {"copies": 2}, "notes": {"copies": 0}}] * 2
        await a.call(drop, key_of(a, "a", carts))
        assert [node.statistics().gauges["carts"]["copies"] for node in (a, b)] == [1, 1]


@simulated
async def test_a_gauge_that_fails_is_logged_and_the_others_are_shown(
    network: SimulatedNetwork, caplog: pytest.LogCaptureFixture
) -> None:
    shop, other = Service("shop"), Service("other")

    @other.gauge
    def broken(node: NodeView) -> int:
        raise ConnectionError("no database")

    @other.gauge
    def exits(node: NodeView) -> int:
        sys.exit("no configuration")

    @other.gauge
    def no_number(node: NodeView) -> float:
        return math.nan

    @other.gauge
    def own_share(node: NodeView) -> int:
        return node.owns("k")  # of the service of this gauge, as in its handlers

    async with node_at(network, "a", shop, other) as node:
        for _ in range(3):  # as long as it fails, one line is enough
            gauges = node.statistics().gauges
        assert gauges == {"shop": {}, "other": {"own_share": 1}}
        assert type(gauges["other"]["own_share"]) is int  # the dashboard cannot show true
    failed = [record.getMessage() for record in caplog.records if record.__dict__.get("event") == "gauge.failed"]
    assert failed == [f"gauge {name} of other failed" for name in ("broken", "exits", "no_number")]


def test_a_function_that_cannot_be_a_gauge_is_an_error() -> None:
    shop = Service("shop")

    async def waits(node: NodeView) -> int:
        return 1

    for function in (waits, lambda: 1, lambda node: 1):
        with pytest.raises(ConfigError, match="gauge"):
            shop.gauge(function)  # type: ignore[type-var]

    @shop.gauge
    def baskets(node: NodeView) -> int:
        return 1

    with pytest.raises(ConfigError, match="a second gauge of this name"):
        shop.gauge(baskets)

    def copies(node: NodeView) -> int:
        return 1

    with pytest.raises(ConfigError, match="the number of its states"):
        shop.gauge(copies)
