"""A node comes back from a pause or a partition with open durable keys, which another node has served meanwhile."""

from contextlib import contextmanager

import pytest
import trio

from swimring import Reminder, Request, Service
from tests.support.simulation.quick_profile import QUICK
from tests.support.suite.tiers import all_but_first


@contextmanager
def paused(member):
    member.pause()
    yield
    member.resume()


async def start_three(cluster, app):
    """Return the members, and some keys of the first."""
    members = await cluster.start(3, app, profile=QUICK, points=8, gradual=False)
    await cluster.settled()
    return members, [key for key in map(str, range(99)) if cluster.owner_of(key) is members[0]][:6]


@pytest.mark.quick
@pytest.mark.parametrize(
    ("absence", "delay"), all_but_first(pytest.mark.slow, [("pause", 0), ("pause", 10), ("partition", 10)])
)
async def test_no_handler_begins_on_an_outdated_state_after_an_absence(cluster, seed, absence, delay):
    app = Service("orders")
    app.own_keys(str, durable=True)
    seen = []

    @app.on("set", once=True)
    async def set_status(request: Request, status: str) -> None:
        request.own.state = status

    async def look(request: Request) -> None:
        seen.append(request.own.state)

    handlers = [app.on(option, **{option: True})(look) for option in ("idempotent", "once")]
    handlers.append(app.on("shared", shared=True, idempotent=True)(look))
    (away, other, third), keys = await start_three(cluster, app)
    for key in keys:
        await other.node.call(set_status, key, "paid")
    with paused(away) if absence == "pause" else cluster.partition(away, [other, third]):
        await trio.sleep(10)
        for key in keys:
            await other.node.call(set_status, key, "shipped")
    if delay:
        await cluster.settled()
        await trio.sleep(delay)
    async with trio.open_nursery() as nursery:
        for key, handler in zip(keys, handlers * 2, strict=True):
            nursery.start_soon(away.node.call, handler, key)
    assert set(seen) == {"shipped"}


async def test_a_returned_node_runs_the_reminder_that_another_owner_has_set(cluster):
    app = Service("orders")
    orders = app.own_keys(int, durable=True)
    late = []

    @app.on("pay", once=True, cancellable=True)
    async def pay(request: Request, *, reminds: bool) -> None:
        request.own.state += 1
        if reminds:
            await request.own.remind("ship", after=20)

    @orders.on_reminder("ship", once=False)
    async def ship(_request: Request, reminder: Reminder) -> None:
        late.append(round(reminder.late))

    (away, other, _), [key, *_] = await start_three(cluster, app)
    await other.node.call(pay, key, reminds=False)
    with paused(away):
        await trio.sleep(10)
        await other.node.call(pay, key, reminds=True)
    await trio.sleep(22)
    assert late == [0]


@pytest.mark.parametrize("one_at_a_time", [True, False])
async def test_the_return_of_a_member_costs_a_called_key_one_read_and_casts_keep_their_order(cluster, one_at_a_time):
    app = Service("events")
    app.own_keys(int, durable=True, one_at_a_time=one_at_a_time)
    begun = []

    @app.on("add", once=False)
    async def add(request: Request, number: int) -> None:
        async with request.own.turn():
            request.own.state += 1
            begun.append(number)

    def rows_checked():
        return owner.node.ownership_statistics().storage.statements["check"].keys

    [owner] = await cluster.start(1, app, profile=QUICK, points=8)
    [front] = await cluster.start(1, Service("front"), profile=QUICK, points=8)
    await cluster.settled()
    for key in [*range(10)] * 2:
        await owner.node.call(add, key, 0)
    with paused(front):
        await trio.sleep(10)
    await cluster.settled()
    assert rows_checked() == 0
    begun.clear()
    with cluster.slow_storage(0.005, 0.005):
        for number in range(20):
            await owner.node.cast({"ns": "events", "cmd": "add", "key": "0", "number": number})
            await trio.sleep(0.001)
        await trio.sleep(1)
    assert (begun, rows_checked()) == ([*range(20)], 1)


@pytest.mark.quick
@pytest.mark.parametrize(
    ("calls_meanwhile", "restarts", "outdated"),
    all_but_first(pytest.mark.slow, [(False, False, 0), (True, True, 0), (True, False, 1)]),
)
async def test_a_member_takes_rows_in_a_partition_and_never_returns(cluster, calls_meanwhile, restarts, outdated):
    app = Service("orders")
    app.own_keys(int, durable=True)
    shipped = []

    @app.on("order", once=True)
    async def order(request: Request) -> None:
        request.own.state += 1

    @app.on("ship", once=True)
    async def ship(request: Request) -> None:
        if request.own.state:
            shipped.append(request.key)
            request.own.state = 0

    async def call_all(member, handler):
        for key in keys:
            await member.node.call(handler, key)

    (owner, other, lost), keys = await start_three(cluster, app)
    await call_all(owner, order)
    with cluster.partition(lost, [owner, other]):
        await trio.sleep(15)
        if calls_meanwhile:
            await call_all(owner, order)
        await call_all(lost, ship)
        lost.crash()
    if restarts:
        await lost.restart()
        await cluster.settled()
    await call_all(owner, ship)
    assert shipped == keys + keys[:outdated]


async def test_a_member_that_leaves_in_good_order_costs_no_read(cluster):
    app = Service("orders")
    app.own_keys(int, durable=True)

    @app.on("order", once=False)
    async def order(request: Request) -> None:
        request.own.state += 1

    (owner, _, leaving), [key, *_] = await start_three(cluster, app)
    await owner.node.call(order, key)
    await leaving.drain()
    await cluster.settled()
    await leaving.restart()
    await cluster.settled()
    await owner.node.call(order, key)
    assert owner.node.ownership_statistics().storage.statements["check"].keys == 0
