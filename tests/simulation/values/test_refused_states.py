"""A state that cannot be stored or loaded leaves its key usable."""

from __future__ import annotations

from dataclasses import dataclass
from datetime import datetime

import pytest
import trio

from swimring import CallError, Reminder, Request, Service
from swimring.recipes import KeyValue
from swimring.testing import open_sim_cluster, run_simulation
from tests.support.simulation.settled_cluster import settled_cluster


@dataclass
class Lot:
    bids: int = 0
    ends: datetime | None = None
    picture: bytes = b""


def spoil(lot: Lot, how: str) -> None:
    lot.bids += 100
    if how == "no zone":
        lot.ends = datetime(2030, 1, 1)
    else:
        lot.picture = bytes(600_000)


app = Service("lots")
lots = app.own_keys(Lot, replicas=1)
attempts: list[int] = []


@app.on("bid", once=True)
async def bid(request: Request) -> int:
    lots.of(request).state.bids += 1
    return lots.of(request).state.bids


@app.on("read", once=False)
async def read(request: Request) -> int:
    if not lots.of(request).kept:
        await lots.of(request).checkpoint()
    return lots.of(request).state.bids


async def edit(request: Request, how: str, then: str) -> None:
    own = lots.of(request)
    lot = own.state
    spoil(lot, how)
    if then == "checkpoint":
        await own.checkpoint()
    elif then == "remind":
        await own.remind("spoil", after=0)
    elif then == "repair":
        with pytest.raises(Exception, match=r"no time zone|524288"):
            await own.checkpoint()
        lot.ends, lot.picture = None, b""


edit_plainly, edit_once = app.on("edit", once=False)(edit), app.on("edit once", once=True)(edit)


@app.on("spoil later")
async def spoil_later(request: Request) -> None:
    await lots.of(request).remind("spoil", after=0)


@lots.on_reminder("spoil", once=False)
async def spoil_in_reminder(request: Request, reminder: Reminder) -> None:
    attempts.append(reminder.attempt)
    if reminder.attempt < 5:
        spoil(lots.of(request).state, "no zone")


@pytest.mark.parametrize("how", ["no zone", "too large"])
def test_a_key_goes_on_from_its_last_good_state(how: str, caplog) -> None:
    async def scenario() -> None:
        async with settled_cluster(2, app) as (cluster, nodes):
            owner = cluster.owner_of("k")
            node = next(one for one in nodes if one is not owner).node
            assert await node.call(bid, "k") == 1
            plain_edits = [(edit_plainly, then) for then in ("checkpoint", "remind", "")]
            for handler, then in (*plain_edits, (edit_once, "")):
                with pytest.raises(CallError, match=r"ends.*has no time zone|at most 524288"):
                    await node.call(handler, "k", how, then)
                assert await node.call(read, "k") == 1
            assert await node.call(bid, "k") == 2
            await node.call(edit_plainly, "k", how, "repair")
            assert await node.call(bid, "k") == 103
            with pytest.raises(CallError):
                await node.call(edit_plainly, "k", how, "checkpoint")
            await owner.drain()
            assert await node.call(bid, "k") == 104
            await trio.sleep(1)

    attempts.clear()
    run_simulation(scenario, seed=1)
    assert attempts == [], "a reminder is refused with its state"
    assert [getattr(one, "event", "") for one in caplog.records].count("state.refused") == 4


def test_a_reminder_that_leaves_a_bad_state_has_failed_and_is_not_parked() -> None:
    async def scenario() -> None:
        async with settled_cluster(2, app) as (_, nodes):
            await nodes[0].node.call(spoil_later, "k")
            await trio.sleep(60)
            assert await nodes[0].node.call(read, "k") == 0

    attempts.clear()
    run_simulation(scenario, seed=1)
    assert attempts == [1, 2, 3, 4, 5]


def test_a_stored_state_that_its_type_refuses_can_be_deleted_or_replaced(seed: int) -> None:
    async def scenario() -> None:
        old, new = KeyValue("kv", str, replicas=1), KeyValue("kv", int, replicas=1)

        @new.on("reset", once=True)
        async def reset(request: Request, fails: bool) -> None:
            await new.of(request).put(0)
            if fails:
                raise ValueError("not now")

        async with open_sim_cluster() as cluster:
            (first,) = await cluster.start(1, old)
            await old.put_many(first.node, {"a": "text", "b": "text"})
            (second,) = await cluster.start(1, new)
            await cluster.settled()
            await first.drain()
            node = second.node
            with pytest.raises(ValueError, match="not now"):
                await node.call(reset, "a", fails=True)
            for call in (new.get, new.add):
                with pytest.raises(CallError, match="the stored state does not fit"):
                    await call(node, "a")
            assert await new.delete(node, "a")
            await node.call(reset, "b", fails=False)
            assert [await new.add(node, key) for key in "ab"] == [1, 1]

    run_simulation(scenario, seed=seed)
