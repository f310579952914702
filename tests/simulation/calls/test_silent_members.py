"""A client does not wait for silent members while a node would get its answer."""

import pytest
import trio

from swimring import Request, Service, open_node
from swimring.client import connect

app = Service("shop")
carts = Service("carts")
carts.own_keys(int, replicas=0)


@app.on("price", idempotent=True)
async def price(request: Request) -> None:
    await trio.sleep(0.5)


@app.on("pay")
async def pay(request: Request) -> str:
    await trio.sleep(1.9)
    return "paid"


def key_of(cluster, owner):
    return next(key for key in range(99) if cluster.owner_of(key, "shop") is owner)


async def seconds_of_a_forwarded_call(key):
    async with connect("n1:7979", forward=True) as mesh:
        began = trio.current_time()
        await mesh.within(60).call(price, key)
        return trio.current_time() - began


async def test_a_retry_behind_a_tunnel_goes_through_the_connected_member(cluster):
    _, owner, *_ = await cluster.start(4, app)
    await cluster.settled()
    with cluster.network.partition(["laptop"], ["n2", "n3", "n4"]):
        program = await cluster.run("laptop", seconds_of_a_forwarded_call, key_of(cluster, owner))
        await trio.sleep(0.3)
        owner.crash()
        await owner.restart()
        assert await program.wait() < 4


async def test_a_retry_passes_a_forwarder_that_is_cut_off_although_other_dials_are_slow(cluster):
    forwarder, owner, other = await cluster.start(3, app)
    await cluster.settled()
    key = key_of(cluster, owner)
    with cluster.network.latency(0.15, 0.15, "laptop"), cluster.partition([forwarder], [owner, other]):
        program = await cluster.run("laptop", seconds_of_a_forwarded_call, key)
        assert await program.wait() < 15


async def test_a_built_in_command_behind_a_tunnel_finds_the_successor_of_its_member(cluster):
    async def list_keys():
        async with connect("tunnel:7979", forward=True) as mesh:
            await trio.sleep(30)
            return [key async for key in mesh.within(4).keys(carts)]

    *hidden, first = await cluster.start(3, carts)
    await cluster.settled()
    cluster.network.set_name("tunnel", first.name)
    with cluster.network.partition(["laptop"], [node.name for node in hidden]):
        program = await cluster.run("laptop", list_keys)
        await trio.sleep(1)
        (successor,) = await cluster.start(1, carts)
        cluster.network.set_name("tunnel", successor.name)
        await first.drain()
        assert await program.wait() == []


@pytest.mark.parametrize("first_life", ["is lost", "drains"])
async def test_a_call_leaves_the_earlier_life_of_a_member_only_if_that_is_silent(cluster, first_life):
    async def serve(host, stop):
        machine = {"network": cluster.network.at(host), "host": cluster.network.host(host), "advertise": f"{host}:7979"}
        settings = {"cluster": cluster.name, "listen": "0.0.0.0:7979", "join": ["n1:7979"], "insecure": True}
        async with open_node(app, name="shop-0", **machine, **settings) as node:
            await stop.wait()
            await node.drain()

    async def call():
        async with connect("n1:7979") as mesh:
            await mesh.within(5).call(price if first_life == "is lost" else pay, "k")

    await cluster.start(2)
    stop = trio.Event()
    earlier = await cluster.run("old", serve, "old", stop)
    await trio.sleep(5)
    program = await cluster.run("web", call)
    await trio.sleep(0.3)
    if first_life == "is lost":
        earlier.freeze()
    else:
        stop.set()
    await trio.sleep(0.3)
    await cluster.run("new", serve, "new", trio.Event())
    await program.wait()
