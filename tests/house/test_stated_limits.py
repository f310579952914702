"""What the guide warns of, and where the manual says that swimring stops scaling."""

import sqlite3
from collections.abc import AsyncIterator
from contextlib import AsyncExitStack, closing
from dataclasses import dataclass

import prometheus_client
import pytest
import trio

from swimring import ConfigError, LocalProtocolError, Request, Service, open_node
from swimring.errors import TooManyStreams
from swimring.mux import Limits
from swimring.observe.metrics import Metrics
from swimring.recipes import Cache, KeyValue

pytestmark = pytest.mark.slow


def counter(name):
    app = Service(name)
    counts = app.own_keys(int, durable=True)

    @app.on("add", once=False)
    async def add(request: Request, *, fails: bool = False, padding: bytes = b"") -> int:
        counts.of(request).state += 1
        if fails:
            raise ValueError
        return counts.of(request).state

    return app, add


async def test_a_handler_without_once_keeps_its_change_when_it_raises(cluster):
    app, add = counter("counts")
    (one,) = await cluster.start(1, app)
    with pytest.raises(ValueError):
        await one.node.call(add, "k", fails=True)
    assert await one.node.call(add, "k") == 2


async def test_an_oversized_message_is_not_sent(cluster):
    app, add = counter("counts")
    nodes = await cluster.start(2, app)
    await cluster.settled()
    for one in nodes:
        with pytest.raises(LocalProtocolError):
            await one.node.call(add, "k", padding=bytes(2**20))
    assert await nodes[0].node.call(add, "k") == 1


async def test_streams_of_items_get_45_of_100_places(cluster):
    app = Service("feeds")

    @app.on("feed")
    async def feed(request: Request) -> AsyncIterator[int]:
        yield 1
        await trio.sleep_forever()

    await cluster.start(1, app, limits=Limits(streams=100))
    (caller,) = await cluster.start(1)
    await cluster.settled()
    async with AsyncExitStack() as stack:
        for key in range(45):
            await anext(await stack.enter_async_context(caller.node.open(feed, key)))
        with pytest.raises(TooManyStreams):
            await stack.enter_async_context(caller.node.open(feed, "one more"))


async def test_a_cached_none_lasts_until_missing_for_is_over_or_it_is_invalidated(cluster):
    store = KeyValue("kv", int, replicas=1)
    cache = Cache("cache", int, load=store.get, fresh_for=1, stale_for=0)
    node = (await cluster.start(1, store, cache))[0].node
    for key in "ab":
        assert await cache.get(node, key) is None
        await store.put(node, key, 7)
    await cache.invalidate(node, "b")
    await trio.sleep(3)
    assert [await cache.get(node, key) for key in "ab"] == [None, 7]
    await trio.sleep(3)
    assert await cache.get(node, "a") == 7


async def test_reads_renew_forget_after(cluster):
    store = KeyValue("kv", int, forget_after=10, replicas=1)
    node = (await cluster.start(1, store))[0].node
    await store.put_many(node, {"read": 1, "unused": 1})
    for _ in range(12):
        await trio.sleep(5)
        await store.get(node, "read")
    assert await store.get_many(node, ["read", "unused"]) == {"read": 1}


def test_the_metrics_of_a_node_leave_out_the_default_registry():
    assert b"python_info" in prometheus_client.generate_latest()
    assert b"python_info" not in Metrics().text()


@dataclass
class Order:
    user: str = ""
    cents: int = 0


@pytest.mark.parametrize(
    ("options", "stated"), [(None, 45), ({"durable": True}, 30), ({"durable": True, "find_by": ["user", "cents"]}, 18)]
)
async def test_a_node_offers_the_stated_number_of_services_with_names_of_ten_characters(cluster, options, stated):
    services = [Service(f"service{number:03}") for number in range(stated + 1)]
    for service in services if options else ():
        service.own_keys(Order, **options)
    (one,) = await cluster.start(1, *services[:stated])
    with pytest.raises(ConfigError, match="shorten them"):
        await one.node.add_service(services[stated])


async def test_the_services_of_one_cluster_can_have_a_database_each(tmp_path):
    orders, order = counter("orders")
    stock, restock = counter("stock")
    alike = {"cluster": "shop", "listen": "127.0.0.1:0"}
    async with (
        open_node(orders, storage=tmp_path / "orders.sqlite", join=["127.0.0.1:1"], **alike) as first,
        open_node(stock, storage=tmp_path / "stock.sqlite", join=[str(first.me.address)], **alike) as second,
    ):
        await first.wait_ring("stock", nodes=1)
        assert await first.call(restock, "k") == await second.call(order, "k") == 1
    for name in ("orders", "stock"):
        with closing(sqlite3.connect(tmp_path / f"{name}.sqlite")) as database:
            assert database.execute("SELECT service FROM swimring_states WHERE service > ''").fetchall() == [(name,)]
