"""With ``expect=``, a node waits for other starting nodes in a new cluster, and not in a running one."""

from functools import partial

import trio

from swimring import Request, Service, open_node, swim

shop = Service("shop")
prices = Service("prices")


@prices.on("read")
async def read(request: Request) -> str:
    return request.node.name


async def test_a_node_that_joins_a_running_cluster_does_not_wait_for_one_that_has_crashed_while_joining(cluster):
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
    with trio.fail_after(1):
        [new] = await cluster.start(1, prices, expect=2)
    [joining] = [member for member in new.node.members if member.name == "lost"]
    assert (joining.status, swim.is_bootstrapping(joining)) == (swim.Status.ALIVE, True)


async def test_nodes_that_form_a_cluster_know_each_others_services_at_once(cluster, seed):
    answers = []

    async def call(node):
        answers.append(await node.call(read, "tea"))

    async with trio.open_nursery() as nursery:
        nursery.start_soon(partial(cluster.start, 2, shop, expect=2, beside=call))
        nursery.start_soon(partial(cluster.start, 1, prices, expect=2))
    await trio.sleep(1)
    assert len(answers) == 2
