"""Open keys are cheap while no call runs, and calls of one key take turns."""

from __future__ import annotations

import gc
from typing import TYPE_CHECKING, Any

import pytest
import trio
import trio.testing

from swimring.errors import Overloaded
from swimring.ownership.activation import key_call
from swimring.ownership.leases.table import LeaseTable
from swimring.service import KeyState, Service
from tests.support.state.ownership_nodes import open_nodes

if TYPE_CHECKING:
    from collections.abc import Iterator

    from swimring.ownership.leases.lease import Lease

KEYS = 1_000


async def do_nothing(_own: KeyState[Any]) -> None:
    await trio.lowlevel.checkpoint()


async def add_one(own: KeyState[int]) -> None:
    before = own.state
    await trio.lowlevel.checkpoint()
    own.state = before + 1


@pytest.mark.slow
async def test_an_idle_key_has_few_objects_that_the_garbage_collector_visits(
    autojump_clock: trio.testing.MockClock,
) -> None:
    owned = Service("kv").own_keys(int, replicas=0)
    async with open_nodes("a") as (a,):
        await a.ownership.run(owned, "first", do_nothing)
        gc.collect()
        before = len(gc.get_objects())
        for number in range(KEYS):
            await a.ownership.run(owned, f"k{number}", do_nothing)
        await trio.testing.wait_all_tasks_blocked()
        gc.collect()
        gc.collect()  # the collector may need a second pass to stop tracking a tuple that contains another
        assert len(gc.get_objects()) - before < 6 * KEYS


async def test_idle_keys_are_not_visited_while_no_ring_changes(
    autojump_clock: trio.testing.MockClock, monkeypatch: pytest.MonkeyPatch
) -> None:
    walks = list[int]()
    iterate = LeaseTable.__iter__

    def count_walks(table: LeaseTable) -> Iterator[Lease]:
        walks.append(len(table))
        return iterate(table)

    owned = Service("kv").own_keys(int, replicas=0)
    async with open_nodes("a") as (a,):
        for number in range(10):
            await a.ownership.run(owned, f"k{number}", do_nothing)
        await trio.sleep(5)
        monkeypatch.setattr(LeaseTable, "__iter__", count_walks)
        await trio.sleep(100)
        assert walks == []


@pytest.mark.slow
async def test_other_tasks_run_while_many_idle_keys_are_closed(autojump_clock: trio.testing.MockClock) -> None:
    owned, open_keys = Service("kv").own_keys(int, idle=50.0, replicas=0), set[int]()
    async with open_nodes("a") as (a,):
        for number in range(KEYS):
            await a.ownership.run(owned, f"k{number}", do_nothing)
        await trio.sleep(50)
        for _ in range(100):
            open_keys.add(a.ownership.statistics().scopes)
            await trio.lowlevel.checkpoint()
    assert len(open_keys) > 2
    assert min(open_keys) == 0


@pytest.mark.slow
async def test_nine_thousand_calls_of_one_key_wait_for_their_turns(autojump_clock: trio.testing.MockClock) -> None:
    owned, counts = Service("kv").own_keys(int, replicas=0), list[int]()

    async def read(own: KeyState[int]) -> None:
        await trio.lowlevel.checkpoint()
        counts.append(own.state)

    async with open_nodes("a") as (a,):
        async with trio.open_nursery() as nursery:
            for _ in range(9_000):
                nursery.start_soon(lambda: a.ownership.run(owned, "k", add_one))
        await a.ownership.run(owned, "k", read)
    assert counts == [9_000]


async def test_calls_of_one_key_past_the_bound_are_refused(
    autojump_clock: trio.testing.MockClock, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(key_call, "MAX_CALLS", 2)
    owned, ended = Service("kv").own_keys(int, replicas=0), trio.Event()

    async def wait(_own: KeyState[int]) -> None:
        await ended.wait()

    async with open_nodes("a") as (a,), trio.open_nursery() as nursery:
        for _ in range(2):
            nursery.start_soon(lambda: a.ownership.run(owned, "k", wait))
        await trio.testing.wait_all_tasks_blocked()
        with pytest.raises(Overloaded, match="2 calls"):
            await a.ownership.run(owned, "k", wait)
        ended.set()


async def test_a_call_that_is_cancelled_in_the_queue_passes_its_turn_on(autojump_clock: trio.testing.MockClock) -> None:
    owned, ran = Service("kv").own_keys(int, replicas=0), list[int]()

    async def call(number: int, limit: float) -> None:
        async def run(_own: KeyState[int]) -> None:
            ran.append(number)
            await trio.sleep(1)

        with trio.move_on_after(limit):
            await a.ownership.run(owned, "k", run)

    async with open_nodes("a") as (a,), trio.open_nursery() as nursery:
        for number, limit in enumerate((9, 0.5, 9)):
            nursery.start_soon(call, number, limit)
            await trio.testing.wait_all_tasks_blocked()
    assert ran == [0, 2]
