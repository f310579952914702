"""A client drops the members whose death the node that it follows could never report, unless they answer."""

import pytest
import trio

from swimring import Request, Service
from swimring.client import connect
from swimring.testing import open_sim_cluster
from tests.support.membership.gossip_nodes import simulated

app = Service("names")


@app.on("where", idempotent=True)
async def where(request: Request) -> str:
    return request.node.name


async def owners(mesh):
    return {await mesh.within(2).call(where, f"key {number}") for number in range(30)}


def active(mesh):
    return {member.name for member in mesh.members if member.status.active}


@pytest.mark.parametrize("end", ["crash", "freeze"])
@simulated
async def test_a_client_calls_the_nodes_that_have_replaced_all_others(end):
    async with open_sim_cluster(rules=()) as cluster:
        old = await cluster.start(2, app)
        await cluster.settled()
        async with connect("n1:7979", "n3:7979") as mesh:
            assert await owners(mesh) == {"n1", "n2"}
            for node in old:
                getattr(node, end)()
            await cluster.start(2, app)
            await trio.sleep(90)
            assert active(mesh) == await owners(mesh) == {"n3", "n4"}


@simulated
async def test_a_client_calls_a_node_of_the_same_name_whose_generation_is_lower():
    async with open_sim_cluster(rules=()) as cluster:
        [node] = await cluster.start(1, app)
        async with connect("n1:7979") as mesh:
            before = node.node.me.generation
            node.crash()
            with cluster.clock_skew(-3600, node):
                await node.restart(data=False)
                assert node.node.me.generation < before
                await trio.sleep(10)
                assert await owners(mesh) == {"n1"}


@simulated
async def test_a_node_that_is_alone_makes_a_client_drop_only_members_that_do_not_answer():
    async with open_sim_cluster(rules=()) as cluster:
        old = await cluster.start(6, app)
        await cluster.settled()
        async with connect("n1:7979", "n7:7979") as mesh:
            await cluster.start(1, app, join=())
            await trio.sleep(1)
            with cluster.refuse(old):  # so that the client turns to its second address
                old[0].crash()
                await trio.sleep(0.3)
            await trio.sleep(60)
            assert active(mesh) == {"n2", "n3", "n4", "n5", "n6", "n7"}
            old[1].crash()
            await trio.sleep(5)
            assert active(mesh) == {"n3", "n4", "n5", "n6", "n7"}
