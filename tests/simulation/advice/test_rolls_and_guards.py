"""Advice on deploys in several steps, on guards and on outside systems, followed on an ordinary day."""

import sys
from collections import Counter
from collections.abc import AsyncIterator
from contextlib import nullcontext
from dataclasses import dataclass, replace
from enum import Enum
from functools import partial
from typing import Annotated

import pytest
import trio
from fastapi import FastAPI, Header

from swimring import ConnectionLost, KeepUnknown, Request, Service, asgi, issue_certificate
from swimring.recipes import Cache, Presence
from swimring.testing import NotLinearizable, check_linearizable, operation
from swimring.testing.histories.linearizability import Operations
from tests.support.simulation.ordinary_day import THIN_RUSH_RATE, USERS, Day
from tests.support.suite.page_programs import program_of
from tests.support.web.asgi_program import RunningProgram

pytestmark = [pytest.mark.costly, pytest.mark.usefixtures("seed")]


def deploy(servers, **changes):
    """Let the servers start with ``changes`` from their next restart on."""
    for server in servers:
        server.setup = replace(server.setup, **changes)


def site_of(node, *handlers, **given):
    web = FastAPI()
    web.state.swimring = node
    web.include_router(asgi.routes(*handlers, given=given, any_key="key" not in given))
    return RunningProgram(web, {})


class Shelves:
    """A service that stores a ``kind`` in each key. Its handlers also serve as the contract of that version."""

    def __init__(self, kind):
        self.app = app = Service("shelves")
        shelves = app.own_keys(kind, durable=True)

        @app.on("put", once=True)
        async def put(request: Request, stock: Annotated[kind, KeepUnknown]) -> None:
            shelves.of(request).state = stock

        @app.on("get", idempotent=True)
        async def get(request: Request) -> kind:
            return shelves.of(request).state

        self.put, self.get = put, get


@dataclass
class Stock:
    on_hand: int = 0


@dataclass
class NewStock:
    on_hand: int = 0
    reserved: int = 0


async def test_old_callers_with_keep_unknown_keep_a_new_field_in_its_canary_its_roll_and_the_rollback(cluster):
    old, new = Shelves(Stock), Shelves(NewStock)
    day = await Day.begin(cluster, old.app, weight=33)
    [canary] = await cluster.start(1, new.app, weight=1)
    await trio.sleep(30)
    keys = [key for key in map(str, range(2000)) if cluster.owner_of(key, "shelves") is canary]
    assert 5 < len(keys) < 50
    async with cluster.load(lambda _, n: day.node.call(new.put, keys[n % 5], NewStock(1, 7)), rate=20) as load:
        await trio.sleep(1)
        await canary.drain()
    assert load.acknowledged == len(load.records)

    async def act(visit):
        await day.node.call(new.put, visit.id, NewStock(reserved=7))
        stock = await day.node.call(old.get, visit.id)
        stock.on_hand += 1
        await day.node.call(old.put, visit.id, stock)

    for version in (new, old):
        deploy(day.servers, services=(version.app,))
        await day.run(act)
    for key in keys[:5] + [visit.id for visit in day.answered]:
        assert await day.node.call(new.get, key) == NewStock(1, 7)


async def test_an_enum_gains_a_member_in_two_rolls(cluster):
    def program(members, *, writes):
        app, status = Service("parcels"), Enum("Status", members)
        parcels = app.own_keys(list[tuple[str, status]], durable=True)

        @app.on("mark", once=True)
        async def mark(request: Request, parcel: str) -> list[tuple[str, status]]:
            parcels.of(request).state.append((parcel, status[writes]))
            return parcels.of(request).state

        return app, mark

    async def act(mark, visit):
        await day.node.call(mark, visit.user, visit.id)

    app, mark = program("sent", writes="sent")
    day = await Day.begin(cluster, app)
    for writes in ("sent", "lost"):
        act_as_old_caller = partial(act, mark)
        app, mark = program("sent lost", writes=writes)
        deploy(day.servers, services=(app,))
        await day.run(act_as_old_caller)
    marks = [one for user in USERS for one in (await day.node.call(mark, user, "last"))[:-1]]
    day.assert_each_counts_once(parcel for parcel, _ in marks)
    assert {status.name for _, status in marks} == {"sent", "lost"}


async def test_pages_send_euros_to_the_old_handler_and_after_the_roll_cents_to_a_new_one(cluster, monkeypatch):
    monkeypatch.setitem(sys.modules, "changes", program_of("howto/change-a-class.md", "# changes.py"))
    page = program_of("howto/change-a-class.md", "# orders.py")

    def program(kind):
        app = Service("orders")
        orders = app.own_keys(kind, durable=True)

        @app.on("place", once=True)
        async def place(request: Request, order: page.Before) -> None:
            orders.of(request).state = kind(price=100 * order.price)

        @app.on("place_cents", once=True)
        async def place_cents(request: Request, order: kind) -> None:
            orders.of(request).state = order

        @app.on("cents", idempotent=True)
        async def cents(request: Request) -> int:
            return orders.of(request).state.price

        return app

    async def act(sites, prices, visit):
        command, price = day.dice.choice(prices)
        site = day.dice.choice(sites)
        answer = await site.post(f"/orders/{command}?key=k{visit.number}", {"order": {"price": price}})
        assert answer.status < 300, answer.body

    before, first, second = page.program(page.Before, euro=1), program(page.FirstDeploy), program(page.SecondDeploy)
    day = await Day.begin(cluster, before)
    for old, new, prices in [(before, first, [("place", 3)]), (first, second, [("place", 3), ("place_cents", 300)])]:
        deploy(day.servers, services=(new,))
        await day.run(partial(act, [site_of(day.node, old), site_of(day.node, new)], prices))
    for visit in day.answered:
        assert await day.node.request({"ns": "orders", "cmd": "cents", "key": f"k{visit.number}"}) == 300


async def test_three_rolls_rotate_the_secret(cluster):
    old, new = b"o" * 32, b"n" * 32
    inventory = program_of("guide/contracts.md", "# inventory.py")
    servers = await cluster.start(2, inventory.app, secret=old, encrypt="auto")
    [entrance] = await cluster.start(1, secret=old, encrypt="auto")
    day = Day(cluster, entrance.node, servers, rush_rate=THIN_RUSH_RATE)
    for secret in ([old, new], [new, old], [new]):
        await cluster.settled()
        deploy(cluster.nodes, settings={"secret": secret, "encrypt": "auto"})
        await day.run(lambda visit: day.node.call(inventory.add, visit.user, 1))
        await entrance.drain()
        day.node = await entrance.restart()
    stocks = [await day.node.call(inventory.add, user, 0) for user in USERS]
    assert len(day.answered) <= sum(stock.on_hand for stock in stocks) <= len(day.visits)


ACCESS = """
operators = ["ops"]

[identities]
inventory = "spiffe://shop.example/inventory"
orders = "spiffe://shop.example/orders"
ops = "spiffe://shop.example/ops"

[services.inventory]
run_by = "inventory"
allow.orders = ["add"]

[services.orders]
run_by = "orders"
"""


@pytest.fixture
def tls(tmp_path):
    access = tmp_path / "access.toml"
    access.write_text(ACCESS)
    return {name: issue_certificate(name, access=access, folder=tmp_path) for name in ("inventory", "orders", "ops")}


async def test_the_access_file_allows_and_refuses_the_same_calls_all_day(cluster, tls, monkeypatch):
    inventory = program_of("guide/contracts.md", "# inventory.py")
    monkeypatch.setitem(sys.modules, "inventory_api", inventory)
    orders = program_of("guide/contracts.md", "# orders.py")
    stores = await cluster.start(2, inventory.app, tls=tls["inventory"])
    shops = await cluster.start(2, orders.app, tls=tls["orders"])
    [ops] = await cluster.start(1, tls=tls["ops"])
    [clerk] = await cluster.start(1, tls=tls["inventory"])
    await cluster.settled()
    day = Day(cluster, ops.node, [*stores, *shops], rush_rate=THIN_RUSH_RATE)

    async def act(visit):
        await day.node.call(orders.place, visit.user, visit.id)
        with pytest.raises(PermissionError, match="inventory may not call orders/place"):
            await clerk.node.call(orders.place, visit.user, visit.id)

    await day.run(act, crash_may_raise=ConnectionLost)
    taken = {visit.id: -(await day.node.call(inventory.add, visit.id, 0)).on_hand for visit in day.visits}
    day.assert_each_counts_once(Counter(taken).elements())


async def test_guests_who_take_turns_at_a_table_reach_only_their_own_tabs(cluster):
    page, seen, statuses = program_of("guide/state.md", "# tabs.py"), set(), set()

    def checked(tab, guest):
        if tab is not None and tab.guest != guest:
            raise PermissionError
        return tab

    @page.app.on("pay", once=True, cancellable=True)
    async def pay(request: Request, guest: str) -> page.Tab:
        tab = checked(page.tabs.of(request).state, guest)
        await page.tabs.of(request).delete()
        return tab

    @page.app.on("follow", idempotent=True, shared=True)
    async def follow(request: Request, guest: str) -> AsyncIterator[page.Tab | None]:
        async for tab in page.tabs.of(request).changes():
            yield checked(tab, guest)

    async def signed_in(user: Annotated[str, Header()]) -> str:
        return user

    async def act(visit):
        guest, table = day.dice.choice(["ada", "bob"]), visit.number % 2
        await site.post(f"/tabs/open?key=t{table}", {}, user=guest)
        answer = await site.post(f"/tabs/pay?key=t{table}", {}, user=guest)
        statuses.add(answer.status)
        assert answer.status != 200 or answer.json["guest"] == guest

    async def watch_as_ada(table):
        while True:
            async with site.connect("GET", f"/tabs/follow?key=t{table}", user="ada") as stream:
                if (await stream.messages.receive())["status"] == 200:
                    while event := await stream.event():
                        if event.data:
                            seen.add(event.data["status" if event.name == "problem" else "guest"])
            await trio.sleep(0.5)

    day = await Day.begin(cluster, page.app)
    site = site_of(day.node, page.open_tab, pay, follow, guest=signed_in)
    await day.run(act, beside=[partial(watch_as_ada, table) for table in range(2)])
    assert statuses - {404} == {200, 403}
    assert seen - {502, 503} == {"ada", 403}


async def test_later_credits_arrive_once_when_a_failing_row_is_moved_aside(cluster):
    accounts, balances = program_of("howto/work-beside-your-tables.md", "# accounts.py"), {}
    rows = {-1: {"id": -1, "account": "ada", "cents": None}}

    async def execute(statement, *values):
        await trio.sleep(0.002)
        match statement.split()[0], values:
            case "DELETE", [row]:
                rows.pop(row, None)
            case "INSERT", [account, cents, _, _]:
                balances[account] = cents
        return list(rows.values())

    async def act(visit):
        rows[visit.number] = {"id": visit.number, "account": visit.user, "cents": 1}
        await trio.sleep(0.02)

    async def move_aside():
        await trio.sleep(10)
        assert not balances
        del rows[-1]

    day = await Day.begin(cluster, accounts.app, resources=[accounts.sql.opened_by(lambda _: nullcontext(execute))])
    await day.run(act, beside=[move_aside], evening=70)
    assert balances == Counter(visit.user for visit in day.visits)


async def test_the_model_of_tickets_fits_buyers_who_give_up_but_no_smaller_hall(cluster):
    app = Service("tickets")
    sold = app.own_keys(int, durable=True)

    @app.on("buy", once=True)
    async def buy(request: Request, count: int) -> str:
        if sold.of(request).state + count > 300:
            return "sold out"
        sold.of(request).state += count
        return "sold"

    async def act(visit):
        count = day.dice.randint(30, 90)
        with history.recorded(), operation("buy", visit.user, count) as call:  # one history for all loads of the day
            call.result = await day.node.call(buy, visit.user, count)

    day, history = await Day.begin(cluster, app), Operations()
    await day.run(act)
    model = program_of("reference/testing.md", "# tickets.py").Tickets()
    check_linearizable(history.calls, model)
    model.initial = 200
    with pytest.raises(NotLinearizable):
        check_linearizable(history.calls, model)


@pytest.mark.parametrize("waits", [False, True])
async def test_an_invalidate_after_a_partition_holds_only_once_the_nodes_see_each_other(cluster, waits):
    async def load(key: str) -> str:
        return text

    async def read_everywhere():
        return {await pages.get(server.node, user) for server in servers for user in USERS}

    pages, text = Cache("pages", str, load=load, fresh_for=3600), "old"
    servers = await cluster.start(3, pages)
    writer = servers[cluster.seed % 2].node
    await cluster.settled()
    await read_everywhere()
    with cluster.partition(servers[:1], servers[1:]):
        await trio.sleep(60)
        await read_everywhere()
        text = "new"
        await writer.at_once(12).for_each(USERS, partial(pages.invalidate, writer))
    if waits:
        await cluster.settled()
    await writer.at_once(12).for_each(USERS, partial(pages.invalidate, writer))
    await cluster.settled()
    await trio.sleep(10)
    assert ("old" not in await read_everywhere()) == waits


async def test_a_history_that_is_written_at_the_join_has_the_visits_that_a_watcher_misses(cluster):
    room, history, watched = Presence("room", str), [], set()

    async def act(visit):
        async with room.join(day.node, "lobby", visit.id, visit.user):
            await trio.sleep(0.002)  # the way to the database
            history.append(visit.id)

    async def watch():
        async with room.watch(day.node, "lobby") as changes:
            async for change in changes:
                watched.update(change.joined)
                await trio.sleep(2)  # so that whole visits fall between two of its reads

    day = await Day.begin(cluster, room)
    await day.run(act, beside=[watch])
    day.assert_each_counts_once(history)
    assert watched
    assert set(history) - watched
    assert await room.people(day.node, "lobby") == {}
