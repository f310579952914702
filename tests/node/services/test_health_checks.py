"""Health checks that run on a node, and services that it withdraws while they fail."""

from __future__ import annotations

import itertools
import logging
import sys
from typing import TYPE_CHECKING

import pytest
import trio

from swimring.errors import ConfigError
from swimring.policies import OfferStatus
from swimring.service import NodeView, Service
from swimring.swim import UNWELL_TAG
from tests.support.simulation.simulated_nodes import CheckedShop, Shop, node_at, nodes_at, simulated

if TYPE_CHECKING:
    from swimring.node import Node
    from swimring.testing import SimulatedNetwork

pytestmark = pytest.mark.slow


def status(node: Node, service: str = "shop") -> OfferStatus:
    return next(one.status for one in node._wiring.health_checker.health if one.service == service)


@simulated
async def test_a_service_whose_check_fails_leaves_the_ring_and_comes_back(network: SimulatedNetwork) -> None:
    shop, other = CheckedShop(), Shop("other")
    async with nodes_at(network, "abc", shop.service, other.service) as nodes:
        a, b, _c = nodes
        shop.broken = {"a"}
        with trio.fail_after(4 * CheckedShop.every + 5):
            await b.wait_ring("shop", nodes=2)
        assert status(a) is OfferStatus.WITHDRAWN
        assert len(b.ring("other")) == 3, "its other services stay"
        assert {await a.call(shop.where, f"k{n}") for n in range(50)} == {"b", "c"}
        shop.broken = set()
        with trio.fail_after(10 + 3 * CheckedShop.every):
            await b.wait_ring("shop", nodes=3)
        assert a.me.metadata.tags == {}


@simulated
async def test_calls_without_a_key_avoid_a_node_only_while_it_has_withdrawn_the_service(
    network: SimulatedNetwork,
) -> None:
    shop = CheckedShop()
    async with nodes_at(network, "abc", shop.service) as nodes:
        a, b, _c = nodes
        assert {await a.call(shop.where, None) for _ in range(10)} == {"a"}
        await a._wiring.offered_services.withdraw("shop")
        await b.wait_ring("shop", nodes=2)
        assert {await a.call(shop.where, None) for _ in range(10)} == {"b", "c"}
        assert "a" not in {await b.call(shop.where, None) for _ in range(10)}
        await b._wiring.offered_services.withdraw("shop")
        await nodes[2]._wiring.offered_services.withdraw("shop")
        await a.wait_ring("shop", nodes=0)
        assert await a.call(shop.where, None) == "a", "no other member offers it"


@simulated
async def test_the_check_of_a_hanging_dependency_is_cancelled_and_counts_as_failed(network: SimulatedNetwork) -> None:
    shop = CheckedShop()
    async with nodes_at(network, "ab", shop.service) as (a, b):
        shop.hanging = {"a"}
        with trio.fail_after(5 * CheckedShop.every + 5):
            await b.wait_ring("shop", nodes=1)
        (health,) = a._wiring.health_checker.health
        assert health.errors == {"stock_answers": "TimeoutError"}


@simulated
async def test_a_check_that_cannot_be_cancelled_counts_as_failed_while_it_runs(network: SimulatedNetwork) -> None:
    service = Service("shop")
    began = []

    @service.health_check(every=1)
    async def waits_for_a_thread(node: NodeView) -> None:
        began.append(node.name)
        with trio.CancelScope(shield=node.name == "a"):
            await trio.sleep(30 if node.name == "a" else 0)

    async with nodes_at(network, "ab", service) as (a, b):
        with trio.fail_after(10):
            await b.wait_ring("shop", nodes=1)
        assert status(a) is OfferStatus.WITHDRAWN
        assert began.count("a") == 1, "no second run beside the first"
        await trio.sleep(30)


@simulated
async def test_a_check_that_exits_returns_false_or_fails_in_a_nursery_has_failed_and_the_node_goes_on(
    network: SimulatedNetwork,
) -> None:
    service = Service("shop")

    @service.health_check(every=1)
    async def exits(node: NodeView) -> None:
        sys.exit("no configuration")

    @service.health_check(every=1)
    async def is_interrupted(node: NodeView) -> None:
        raise KeyboardInterrupt

    @service.health_check(every=1)
    async def ends_a_generator(node: NodeView) -> None:
        raise GeneratorExit

    @service.health_check(every=1)
    async def returns_false(node: NodeView) -> bool:
        return False

    @service.health_check(every=1)
    async def fails_in_a_nursery(node: NodeView) -> None:
        async with trio.open_nursery() as nursery:
            nursery.start_soon(trio.sleep_forever)
            raise ConnectionError

    async with nodes_at(network, "a", service) as (a,):
        await trio.sleep(5)
        (health,) = a._wiring.health_checker.health
        assert health.errors == {
            "exits": "SystemExit", "is_interrupted": "KeyboardInterrupt", "ends_a_generator": "GeneratorExit",
            "returns_false": "ValueError", "fails_in_a_nursery": "ConnectionError",
        }  # fmt: skip


@simulated
async def test_checks_begin_at_different_moments_and_keep_their_interval(network: SimulatedNetwork) -> None:
    shop = CheckedShop()
    async with nodes_at(network, "abc", shop.service):
        await trio.sleep(10 * CheckedShop.every)
    offsets = set()
    for name in "abc":
        times = [at for node, at in shop.runs if node == name]
        assert [round(later - at, 6) for at, later in itertools.pairwise(times)] == [CheckedShop.every] * (
            len(times) - 1
        )
        offsets.add(times[0] % CheckedShop.every)
    assert len(offsets) == 3


@simulated
async def test_a_single_node_keeps_an_unwell_service(network: SimulatedNetwork) -> None:
    shop = CheckedShop()
    shop.broken = {"a"}
    async with nodes_at(network, "a", shop.service) as (a,):
        await trio.sleep(100)
        assert status(a) is OfferStatus.UNWELL
        assert await a.call(shop.where, "k") == "a"


@simulated
async def test_the_last_node_takes_back_what_it_has_withdrawn(network: SimulatedNetwork) -> None:
    shop = CheckedShop()
    async with node_at(network, "a", shop.service) as a:
        async with node_at(network, "b", shop.service, join=["a"]):
            shop.broken = {"a"}
            await a.wait_ring("shop", nodes=2)
            with trio.fail_after(5 * CheckedShop.every + 5):
                await a.wait_ring("shop", nodes=1)
            assert status(a) is OfferStatus.WITHDRAWN
        with trio.fail_after(1):
            assert await a.call(shop.where, "k") == "a"


@simulated
async def test_the_mark_of_an_unwell_service_survives_other_tags_and_cannot_be_set(network: SimulatedNetwork) -> None:
    shop = CheckedShop()
    shop.broken = {"a"}
    async with nodes_at(network, "a", shop.service) as (a,):
        await trio.sleep(5 * CheckedShop.every)
        await a.update(tags={"role": "db"})
        assert a.me.metadata.tags == {"role": "db", UNWELL_TAG: "shop"}
        await a.update(tags={**a.me.metadata.tags, "load": "2"})
        assert a.me.metadata.tags == {"role": "db", "load": "2", UNWELL_TAG: "shop"}
        with pytest.raises(ConfigError, match="reserved"):
            await a.update(tags={UNWELL_TAG: "books"})
    with pytest.raises(ConfigError, match="reserved"):
        async with node_at(network, "b", shop.service, tags={UNWELL_TAG: "books"}):
            pass


@simulated
async def test_a_node_keeps_space_for_the_mark(network: SimulatedNetwork) -> None:
    almost_full = {"t": "x" * 470}
    async with node_at(network, "a", Shop().service, tags=almost_full):
        pass
    with pytest.raises(ConfigError, match="health checks"):
        async with node_at(network, "a", CheckedShop().service, tags=almost_full):
            pass
    async with node_at(network, "a", CheckedShop().service) as a:
        with pytest.raises(ConfigError, match="health checks"):
            await a.update(tags=almost_full)
        await a.update(tags={"t": "x" * 455})
        await a._wiring.offered_services.offer("shop", unwell=True)
        with pytest.raises(ConfigError):
            await a._wiring.offered_services.offer("another-one", checked=True)


@simulated
async def test_the_log_names_the_failing_check_and_both_changes(
    network: SimulatedNetwork, caplog: pytest.LogCaptureFixture
) -> None:
    shop = CheckedShop()
    with caplog.at_level(logging.INFO, "swimring.node"):
        async with nodes_at(network, "ab", shop.service) as (_a, b):
            shop.broken = {"a"}
            await b.wait_ring("shop", nodes=1)
            shop.broken = set()
            await b.wait_ring("shop", nodes=2)
    lines = {
        record.__dict__["event"]: record for record in caplog.records if record.__dict__["event"][:8] == "service."
    }
    assert [*lines] == ["service.unwell", "service.withdrawn", "service.returned"]
    assert lines["service.unwell"].getMessage() == "the health check stock_answers of shop fails"
    assert "in stock_answers" in caplog.text
    withdrawn = "a has withdrawn shop until its checks succeed: stock_answers failed with ConnectionError"
    assert lines["service.withdrawn"].getMessage() == withdrawn
