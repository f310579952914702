"""Money is conserved, whatever the seed breaks.

pytest examples/shop --swimring-explore                    # one purchase, with a fault at each of its steps
pytest examples/shop --swimring-seeds 100                  # simulated
HOLD_FOR=90 pytest examples/shop --swimring-real-faults    # on processes, where the test really sleeps that long
"""

import random
from collections.abc import AsyncIterator
from contextlib import suppress
from typing import Any

import hypercorn.trio
import pytest
import trio

from examples.shop import services as shop
from examples.shop.bank import Bank
from swimring import CallError, Node, NodeClosed
from swimring.testing import Cluster, SimCluster, current_seed

CUSTOMERS = ["ada", "bob", "eve"]
BUDGET, PRICE = 10_000, 2_000


@pytest.fixture
async def bank(cluster: Cluster, monkeypatch: pytest.MonkeyPatch) -> AsyncIterator[Bank]:
    """Serve the bank in the process of the test, so that the test can read its books."""
    bank = Bank()
    program: Any = bank.program()
    # In a simulation, the sockets of the test are on the host `test`.
    host, interface = ("test", "0.0.0.0") if isinstance(cluster, SimCluster) else ("127.0.0.1", "127.0.0.1")  # noqa: S104
    config = hypercorn.Config.from_mapping(bind=f"{interface}:0", errorlog=None)
    async with trio.open_nursery() as nursery:
        [url] = await nursery.start(hypercorn.trio.serve, program, config)
        monkeypatch.setenv("BANK", url.replace(interface, host))
        yield bank
        nursery.cancel_scope.cancel()


async def test_a_purchase_is_paid_once(cluster: Cluster, bank: Bank) -> None:
    node = (await cluster.start(3, *shop.services))[0].node
    await cluster.settled()
    await node.call(shop.create, "concert", cents=PRICE, rows=1, columns=20)
    for customer in CUSTOMERS:
        await node.call(shop.credit, customer, BUDGET)
    await shop.purchase.start(node, "order", "concert", "A1", "ada")
    await shop.confirmed.send(node, "order", "tok_4242")
    assert await shop.purchase.result(node, "order") is not None
    await check_books(node, bank)


async def test_money_is_conserved(cluster: Cluster, bank: Bank) -> None:
    dice = random.Random(current_seed())  # noqa: S311 - the seed repeats it

    async def buy(order: str) -> None:
        """Buy a seat, and perhaps close the tab at any moment."""
        seat, card = f"A{dice.randint(1, 20)}", dice.choice(["tok_4242", "tok_4242", "tok_0002"])
        with trio.move_on_after(dice.choice([0.005, 0.02, 30, 30, 30])), suppress(CallError, NodeClosed):
            node = dice.choice(cluster.running).node
            await shop.purchase.start(node, order, "concert", seat, dice.choice(CUSTOMERS))
            with suppress(LookupError):  # the run has ended, because the seat was taken
                await shop.confirmed.send(node, order, card)

    nodes = await cluster.start(3, *shop.services)
    await cluster.settled()
    await nodes[0].node.call(shop.create, "concert", cents=PRICE, rows=1, columns=20)
    for customer in CUSTOMERS:
        await nodes[0].node.call(shop.credit, customer, BUDGET)

    async with trio.open_nursery() as nursery:
        nursery.start_soon(cluster.random_faults, 30)
        for number in range(30):
            bank.is_down = number >= 20
            nursery.start_soon(buy, f"order {number}")
            await trio.sleep(dice.uniform(0, 2))
    for sim_node in cluster.running:
        sim_node.crash()
    await trio.sleep(shop.HOLD_FOR)  # far longer than a key remembers the answers of its calls
    bank.is_down = False
    for sim_node in nodes:
        await sim_node.restart()
    await cluster.settled()
    await check_books(nodes[0].node, bank)


async def check_books(node: Node, bank: Bank) -> None:
    with trio.fail_after(1_000):
        while (await shop.orders.counts(node))["running"]:  # noqa: ASYNC110 - no event says that all have ended
            await trio.sleep(5)
    assert (await shop.orders.counts(node))["stuck"] == 0
    sold: list[shop.Ticket] = []
    for customer in CUSTOMERS:
        mine = (await node.find(shop.tickets, {"customer": customer}, order="bought")).states
        assert mine.keys() <= bank.charges.keys()
        assert await node.call(shop.balance, customer) == BUDGET - PRICE * len(mine)
        sold += mine.values()
    assert sold
    assert await node.call(shop.balance, "event:concert") == PRICE * len(sold)
    assert sorted(bank.charges) == sorted(ticket.receipt for ticket in sold)
    async with node.open(shop.seat_map, "concert") as halls:
        taken = {seat: status for seat, status in (await anext(halls)).seats.items() if status != "free"}
    assert sorted(taken.items()) == sorted((ticket.seat, "sold") for ticket in sold)
