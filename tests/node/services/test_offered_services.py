"""Services that a running node offers and withdraws."""

from __future__ import annotations

from typing import TYPE_CHECKING

import pytest
import trio

from swimring.errors import ConfigError
from swimring.service import Service
from swimring.swim import HANDOFF_TAG
from tests.support.simulation.simulated_nodes import Shop, node_at, nodes_at, simulated

if TYPE_CHECKING:
    from swimring.testing import SimulatedNetwork

pytestmark = pytest.mark.slow


@simulated
async def test_a_withdrawn_service_leaves_the_ring_of_all_members_and_comes_back(network: SimulatedNetwork) -> None:
    shop, other = Shop(), Shop("other")
    async with nodes_at(network, "abc", shop.service, other.service) as nodes:
        a, b, _c = nodes
        owners = {key: b.lookup(key, "shop").name for key in (f"k{n}" for n in range(100))}
        await a._wiring.offered_services.withdraw("shop")
        assert "shop" not in a._wiring.offered_services
        assert not any(a.owns(key, "shop") for key in owners), "this node routes by its new record at once"
        with trio.fail_after(5):
            await b.wait_ring("shop", nodes=2)
        assert len(b.ring("other")) == 3
        assert {await a.call(shop.where, key) for key in owners} == {"b", "c"}
        await a._wiring.offered_services.offer("shop")
        with trio.fail_after(5):
            await b.wait_ring("shop", nodes=3)
        assert {key: b.lookup(key, "shop").name for key in owners} == owners


@simulated
async def test_services_change_beside_other_changes_of_the_metadata(network: SimulatedNetwork) -> None:
    shop = Shop()
    async with nodes_at(network, "a", shop.service) as (a,), trio.open_nursery() as nursery:
        nursery.start_soon(a._wiring.offered_services.offer, "books")
        nursery.start_soon(lambda: a.update(tags={"rack": "7"}))
        nursery.start_soon(a._wiring.offered_services.withdraw, "shop")
        nursery.start_soon(a.cordon)
        await trio.testing.wait_all_tasks_blocked()
        assert a.me.metadata.services == ("books",)
        assert a.me.metadata.tags == {"rack": "7", HANDOFF_TAG: "shop"}, "others ask it for states"
        assert a.me.metadata.serving_state.phase == 1
        await a._wiring.offered_services.finish_handoff("shop")
        assert a.me.metadata.tags == {"rack": "7"}


@simulated
async def test_a_service_without_space_in_the_metadata_is_refused(network: SimulatedNetwork) -> None:
    async with nodes_at(network, "a", Shop().service, tags={"t": "x" * 440}) as (a,):
        await a._wiring.offered_services.offer("fits")
        with pytest.raises(ConfigError, match="512 bytes"):
            await a._wiring.offered_services.offer("s" * 60)
        assert a.me.metadata.services == ("fits", "shop")
        await a.update(tags={"t": "x" * 465})
        await a._wiring.offered_services.withdraw("shop")
        assert a.me.metadata.services == ("fits",), "also without room for the tag"


@simulated
async def test_the_log_says_what_a_long_wait_for_a_ring_is_for(
    network: SimulatedNetwork, caplog: pytest.LogCaptureFixture
) -> None:
    async with node_at(network, "a", Service("greeter")) as a:
        with trio.move_on_after(20):
            await a.wait_ring("greter", nodes=1)
        lines = [one.getMessage() for one in caplog.records if getattr(one, "event", "") == "ring.awaited"]
    assert lines == [
        "wait_ring waits for 1 nodes with service 'greter'; it has 0, and the services of the cluster are: greeter"
    ]
