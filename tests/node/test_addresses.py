"""Nodes on real sockets whose addresses are not IPv4 literals: IPv6, and host names that are advertised."""

from __future__ import annotations

from typing import TYPE_CHECKING

import pytest
import trio

from swimring.errors import NameConflict, Unreachable
from swimring.node import Node, open_node
from swimring.node.settings import check_settings
from swimring.service import Request, Service
from swimring.swim import MemberFailed, MemberSuspected, Status
from tests.support.simulation.simulated_nodes import PORT, node_at, simulated
from tests.support.suite.hanging import HANGS

if TYPE_CHECKING:
    from swimring.testing import SimulatedNetwork

pytestmark = pytest.mark.slow

kv = Service("kv")


@kv.on("where")
async def where(request: Request) -> str:
    return str(request.node.name)


async def check_they_talk(one: Node, other: Node) -> None:
    with trio.fail_after(HANGS):
        for node in (one, other):
            await node.wait_ring("kv", nodes=2)
        assert await one.peer(other.name).call(where) == other.name
        assert await other.peer(one.name).call(where) == one.name
    assert {member.status for member in one.members} == {Status.ALIVE}


async def test_nodes_on_ipv6_join_and_call_each_other() -> None:
    async with open_node(kv, listen="[::1]:0", name="one", join=["[::1]:1"]) as one:
        assert one.me.address.host == "::1"
        async with open_node(kv, listen="[::1]:0", name="other", join=[str(one.me.address)]) as other:
            await check_they_talk(one, other)


async def test_an_advertised_host_name_is_resolved_by_the_other_nodes() -> None:
    where_to = "127.0.0.1:0"
    async with open_node(kv, listen=where_to, advertise="localhost", name="one", join=["127.0.0.1:1"]) as one:
        assert one.me.address.host == "localhost"
        join = [f"localhost:{one.me.address.port}"]
        async with open_node(kv, listen=where_to, advertise="localhost", name="other", join=join) as other:
            await check_they_talk(one, other)


@simulated
async def test_an_advertised_name_that_moves_to_another_machine_is_followed(network: SimulatedNetwork) -> None:
    network.set_name("moving", "old")
    advertise = f"moving:{PORT}"
    async with node_at(network, "a", kv) as a:
        async with node_at(network, "old", kv, name="b", advertise=advertise, join=["a"]):
            await a.wait_ring("kv", nodes=2)
        network.set_name("moving", "new")
        async with node_at(network, "new", kv, name="b", advertise=advertise, join=["a"]) as b, a.events() as events:
            await a.wait_ring("kv", nodes=2)
            await trio.sleep(120)  # an old address is believed for a minute
            await check_they_talk(a, b)
            with trio.move_on_after(60):
                async for event in events:
                    assert not isinstance(event, MemberSuspected | MemberFailed)


@simulated
async def test_two_machines_that_advertise_localhost_are_told_so(network: SimulatedNetwork, caplog) -> None:
    with pytest.RaisesGroup(pytest.RaisesExc(NameConflict, match="two machines advertise"), flatten_subgroups=True):
        async with trio.open_nursery(), node_at(network, "a", kv, name="same", advertise="localhost"):
            await trio.sleep(1)
            async with node_at(network, "b", kv, name="same", advertise="localhost", join=["a"]):
                await trio.sleep(5)
    assert [getattr(record, "event", "") for record in caplog.records].count("node.unreachable") == 2


@simulated
async def test_a_node_that_reaches_itself_at_the_address_of_a_member_says_so(network: SimulatedNetwork) -> None:
    network.set_name("here", "b")
    async with node_at(network, "a", kv) as a, node_at(network, "b", kv, advertise="here", join=["a"]):
        network.set_name("here", "a")
        with trio.fail_after(5), pytest.raises(Unreachable, match=r"has dialled itself.*advertised address"):
            await a.peer("b").call(where)


@pytest.mark.parametrize(
    ("listen", "advertise", "warnings"),
    [("127.0.0.1:0", "::1", 1), ("[::1]:0", "127.0.0.1", 1), ("[::1]:0", "::1", 0), ("[::1]:0", "localhost", 0)],
)
def test_an_advertised_address_of_the_other_family_is_accepted_with_a_warning(listen, advertise, warnings, caplog):
    check_settings((kv,), listen=listen, advertise=advertise)  # it may be forwarded, as a container's port is
    assert [getattr(record, "event", "") for record in caplog.records].count("node.other_family") == warnings


@pytest.mark.slow
async def test_a_host_name_that_means_loopback_is_unreachable_and_not_exposed(caplog) -> None:
    async with open_node(kv, listen="LOCALHOST:0", advertise="shop.example", insecure=True, join=["127.0.0.1:1"]):
        events = {getattr(record, "event", "") for record in caplog.records}
    assert events & {"node.unreachable", "node.exposed"} == {"node.unreachable"}
