"""What the guide warns of, and where the manual says that swimring stops scaling."""

import sqlite3
from contextlib import closing
from dataclasses import dataclass

import pytest

from swimring import ConfigError, LocalProtocolError, Request, Service, open_node


def counter(name):
    app = Service(name)
    counts = app.own_keys(int, durable=True)

    @app.on("add")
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
            assert database.execute("SELECT service FROM swimring_states").fetchall() == [(name,)]
