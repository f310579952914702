"""With ``expect=``, a node waits for other starting nodes in a new cluster. In a running one it serves meanwhile."""

import itertools
from functools import partial

import trio

from swimring import Request, Service, open_node, swim
from swimring.gossip import Gossiper

shop = Service("shop")
prices = Service("prices")


@prices.on("read")
async def read(request: Request) -> str:
    return request.node.name


async def test_a_node_that_joins_a_running_cluster_serves_beside_one_that_has_crashed_while_joining(cluster):
    async def join():
        machine = {"name": "lost", "network": cluster.network.at("lost"), "host": cluster.network.host("lost")}
        addresses = {"listen": "0.0.0.0:7979", "advertise": "lost:7979", "join": ["n1:7979"]}
        async with open_node(prices, cluster=cluster.name, expect=2, insecure=True, **machine, **addresses):
            await trio.sleep_forever()

    first, _ = await cluster.start(2, prices, expect=2)
    await cluster.settled()
    async with first.node.events() as events:
        lost = await cluster.run("lost", join)
        async for event in events:
            if event.member.name == "lost":
                break
    lost.crash()

    async def call_new_node():
        with trio.fail_after(0.8):
            for key in itertools.count():
                if await first.node.call(read, key) == "n3":
                    break
        [joining] = [member for member in first.node.members if member.name == "lost"]
        assert (joining.status, swim.is_bootstrapping(joining)) == (swim.Status.ALIVE, True)

    with trio.fail_after(1.5):
        async with trio.open_nursery() as nursery:
            nursery.start_soon(call_new_node)
            await cluster.start(1, prices, expect=2)


async def test_nodes_that_form_a_cluster_know_each_others_services_at_once(cluster, seed):
    answers = []

    async def call(node):
        answers.append(await node.call(read, "tea"))

    async with trio.open_nursery() as nursery:
        nursery.start_soon(partial(cluster.start, 2, shop, expect=2, beside=call))
        nursery.start_soon(partial(cluster.start, 1, prices, expect=2))
    await trio.sleep(1)
    assert len(answers) == 2


async def test_a_node_that_joins_a_running_cluster_knows_the_services_of_a_slower_joiner(cluster, monkeypatch):
    answers = []
    finish_starting = Gossiper.finish_starting

    async def finish_slowly(gossiper):
        await trio.sleep(0.5 if gossiper.me.name == "n3" else 0)
        await finish_starting(gossiper)

    async def call(node):
        answers.append(await node.call(read, "tea"))

    first, _ = await cluster.start(2, shop, expect=2)
    await cluster.settled()
    monkeypatch.setattr(Gossiper, "finish_starting", finish_slowly)
    async with first.node.events() as events, trio.open_nursery() as nursery:
        nursery.start_soon(partial(cluster.start, 1, prices, expect=2))
        async for event in events:
            if event.member.name == "n3":
                break
        await cluster.start(1, shop, expect=2, beside=call)
    await trio.sleep(1)
    assert answers == ["n3"]
