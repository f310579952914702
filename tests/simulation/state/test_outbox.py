"""Reminders with ids and data: many for one key, and the outbox."""

from __future__ import annotations

import uuid
from collections import Counter, defaultdict
from contextlib import suppress
from dataclasses import dataclass
from datetime import timedelta

import pytest
import trio

from swimring import CallError, ConfigError, LocalProtocolError, NodeClosed, Reminder, Request, Service
from swimring.recipes import KeyValue
from swimring.testing import current_seed, dice, open_sim_cluster, run_simulation
from tests.support.simulation.quick_profile import QUICK
from tests.support.simulation.settled_cluster import settled_cluster
from tests.support.state.counter_cluster import fail_one


@dataclass
class Hold:
    buyer: str
    note: bytes = b""


class Seats:
    """Each seat of a show is held by a reminder of its own."""

    def __init__(self) -> None:
        app = self.app = Service("seats", errors=[ValueError])
        shows = self.shows = app.own_keys(int, replicas=1)
        self.ran: list[Reminder[Hold]] = []

        @app.on("hold", once=True)
        async def hold(request: Request, seats: dict[str, float], buyer: str = "ada", note: int = 0) -> None:
            for seat, after in seats.items():
                data = Hold(buyer, bytes(note))
                await shows.of(request).remind("hold", id=seat, data=data, after=timedelta(seconds=after))
            if not buyer:
                raise ValueError("no buyer")

        @app.on("buy")
        async def buy(request: Request, seat: str) -> None:
            await shows.of(request).forget_reminder("hold", id=seat)

        @app.on("plain")
        async def plain(request: Request, count: int, after: float = 1000) -> None:
            for number in range(count):
                await shows.of(request).remind(f"plain {number}", after=after)

        @shows.on_reminder("hold", once=False)
        async def expire(request: Request, reminder: Reminder[Hold]) -> None:
            self.ran.append(reminder)

        self.hold, self.buy, self.plain = hold, buy, plain


def test_reminders_of_one_name_run_with_their_data_in_the_order_in_which_they_are_due(seed: int) -> None:
    async def scenario() -> None:
        seats = Seats()
        async with settled_cluster(3, seats.app) as (cluster, nodes):
            node = next(one for one in nodes if one is not cluster.owner_of("show")).node
            await node.call(seats.hold, "show", {f"A{number}": 60 - number // 2 for number in range(20)})
            await node.call(seats.hold, "show", {"A7": 70}, "bob")
            await node.call(seats.buy, "show", "A3")
            with pytest.raises(ValueError, match="no buyer"):
                await node.call(seats.hold, "show", {"A0": 1, "B0": 1}, "")
            cluster.owner_of("show").crash()
            await trio.sleep(90)
        order = [number for pair in range(18, -1, -2) for number in (pair, pair + 1) if number not in {3, 7}]
        expected = [(f"A{number}", Hold("ada")) for number in order]
        assert [(one.id, one.data) for one in seats.ran] == [*expected, ("A7", Hold("bob"))]
        assert len({one.call_id for one in seats.ran}) == 19

    run_simulation(scenario, seed=seed)


def test_a_reminder_without_a_handler_holds_up_no_other(seed: int, caplog) -> None:
    async def scenario() -> None:
        seats = Seats()
        async with settled_cluster(2, seats.app) as (_, nodes):
            await nodes[0].node.call(seats.plain, "show", 1, after=0)
            await nodes[0].node.call(seats.hold, "show", {"A1": 0, "A2": 10, "A3": 20})
            await trio.sleep(21)
        assert [(one.id, round(one.late)) for one in seats.ran] == [("A1", 0), ("A2", 0), ("A3", 0)]

    run_simulation(scenario, seed=seed)
    assert [getattr(one, "event", "") for one in caplog.records].count("reminder.unknown") == 2, "when set, and due"


def test_a_key_has_a_thousand_reminders_within_the_size_of_its_state() -> None:
    async def scenario() -> None:
        seats = Seats()
        async with settled_cluster(2, seats.app) as (cluster, nodes):
            node = next(one for one in nodes if one is not cluster.owner_of("show")).node
            await node.call(seats.hold, "show", {str(number): 10 + number for number in range(1_000)}, note=450)
            with pytest.raises(CallError, match="at most 1000"):
                await node.call(seats.hold, "show", {"one more": 1})
            with pytest.raises(CallError, match=r"reminders of .* at most 524288"):
                await node.call(seats.hold, "show", {"999": 1}, note=100_000)
            await cluster.owner_of("show").drain()
            await trio.sleep(15)
            assert [one.id for one in seats.ran[:3]] == ["0", "1", "2"]

    run_simulation(scenario, seed=1)


class Auction:
    """Each bid is counted in another service, through the outbox of its lot."""

    def __init__(self, *, work: float = 0.0, failing: float = 0.0) -> None:
        self.app, self.counts = Service("auction"), KeyValue("counts", int, replicas=2)
        lots = self.app.own_keys(list[int], replicas=2)
        self.call_ids: defaultdict[int, set[str]] = defaultdict(set)
        self.attempts = Counter[int]()

        @self.app.on("bid", once=True, pure=True)
        async def bid(request: Request, amount: int) -> None:
            own = lots.of(request)
            own.state.append(amount)
            await own.remind("announce", data=amount, after=0)
            if work:
                await trio.sleep(work)
            if amount % 7 == 0:
                raise ValueError("too low")

        @self.app.on("bids", idempotent=True, shared=True)
        async def bids(request: Request) -> list[int]:
            return lots.of(request).state

        @lots.on_reminder("announce", once=False)
        async def announce(request: Request, reminder: Reminder[int]) -> None:
            self.call_ids[reminder.data].add(reminder.call_id)
            self.attempts[reminder.data] += 1
            await self.counts.add(request.node, str(reminder.data))
            if reminder.attempt < 3 and dice("fail", current_seed(), reminder.data).random() < failing:
                raise RuntimeError("after the call")

        self.bid, self.bids = bid, bids


@pytest.mark.invariant
async def test_each_committed_bid_and_no_other_is_announced_and_counts_once_under_faults(cluster, seed) -> None:
    auction, rng = Auction(work=0.0005 * (seed % 2), failing=0.2), dice("outbox", current_seed())

    async def bid(amount: int) -> None:
        await trio.sleep(rng.uniform(0, 0.02))
        with trio.move_on_after(rng.choice([0.003, 60, 60])), suppress(CallError, NodeClosed, ValueError):
            await rng.choice(cluster.awake).node.call(auction.bid, f"lot{amount % 2}", amount)

    await cluster.start(4, auction.app, auction.counts, profile=QUICK)
    await cluster.settled()
    async with trio.open_nursery() as nursery:
        for amount in range(40):
            nursery.start_soon(bid, amount)
        await trio.sleep(rng.uniform(0.005, 0.03))
        if seed % 3:
            cluster.owner_of("lot0", auction.app).crash()
        else:
            await fail_one(cluster)
    await trio.sleep(30)
    node = cluster.awake[0].node
    kept = [amount for lot in ("lot0", "lot1") for amount in await node.call(auction.bids, lot)]
    counts = await auction.counts.get_many(node, map(str, range(40)))
    assert len(kept) > 5
    assert counts == {str(amount): 1 for amount in kept}
    assert {len(ids) for ids in auction.call_ids.values()} == {1}


def test_an_outbox_keeps_up_with_the_writers_of_its_key() -> None:
    async def scenario() -> None:
        auction, behind = Auction(), []

        async def bid(first: int) -> None:
            for amount in range(first, first + 7 * 15, 7):
                await nodes[0].node.call(auction.bid, "lot", amount)
                behind.append(len(behind) - len(auction.attempts))

        async with open_sim_cluster() as cluster:
            nodes = await cluster.start(2, auction.app, auction.counts)
            await cluster.settled()
            async with trio.open_nursery() as nursery:
                for writer in range(10):
                    nursery.start_soon(bid, 700 * writer + 1)
        assert max(behind) <= 50

    run_simulation(scenario, seed=1)


async def test_remind_refuses_what_its_handler_could_not_get(caplog) -> None:
    own = Seats().shows.opened(0)
    for seat in (7, uuid.uuid4(), "A7"):
        await own.remind("hold", id=seat, data=Hold("ada"), after=timedelta(minutes=10))
    for data in (None, "ada"):
        with pytest.raises(LocalProtocolError, match="data of the reminder 'hold'"):
            await own.remind("hold", data=data, after=1)
    for wrong in ({"id": ""}, {"id": 1.5}, {"id": "x" * 257}, {"id": "\ud800"}, {"after": "5m"}, {"after": -1}):
        with pytest.raises(ConfigError, match=next(iter(wrong))):
            await own.remind("hold", **{"data": Hold("ada"), "after": 1, **wrong})
    with pytest.raises(ConfigError, match=r"no handler.*there are: hold"):
        await own.remind("hodl", id="A7", after=1)
    assert not caplog.records
    await own.remind("hodl", after=1)  # earlier releases accept it
    assert [one.event for one in caplog.records] == ["reminder.unknown"]
