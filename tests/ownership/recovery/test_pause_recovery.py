"""After a pause of its process, a node closes only the keys that another node may have opened."""

from __future__ import annotations

from typing import TYPE_CHECKING, Any

import pytest
import trio
import trio.testing

from swimring.errors import OwnershipLost
from swimring.identity import MAX_KEY_BYTES, Fence
from swimring.mux import Limits
from swimring.ownership.leases import pauses
from swimring.ownership.leases.states import State
from swimring.ownership.recovery.messages import MAX_KEYS
from swimring.service import KeyState, OwnedKeys, Service
from tests.support.state.ownership_nodes import JOURNEY, One, PausingHost, open_nodes

if TYPE_CHECKING:
    from collections.abc import Iterable

KEYS = [f"k{number}" for number in range(10)]


async def do_nothing(_own: KeyState[Any]) -> None:
    await trio.lowlevel.checkpoint()


async def open_keys(one: One, owned: OwnedKeys[int], keys: Iterable[str]) -> None:
    async with trio.open_nursery() as nursery:
        for key in keys:
            nursery.start_soon(lambda key=key: one.ownership.run(owned, key, do_nothing))


def open_at(one: One) -> set[str]:
    return {open_key.key.decode() for open_key in one.ownership.open_keys()}


async def test_members_that_had_the_node_all_along_are_asked_about_no_key(
    autojump_clock: trio.testing.MockClock,
) -> None:
    host, owned = PausingHost(), Service("kv").own_keys(int, replicas=0)
    async with open_nodes("a", "b", "c", hosts={"a": host}) as (a, b, c):
        for one in (a, b, c):
            one.believe(a=1, b=0, c=0)
        await trio.sleep(20)
        await open_keys(a, owned, KEYS)
        host.paused += 15
        await trio.sleep(5)
        assert open_at(a) == set(KEYS)
        assert [(one.asked["presence"], one.asked["superseded"]) for one in (b, c)] == [(1, 0), (1, 0)]


@pytest.mark.slow
async def test_a_member_that_lacked_the_node_is_asked_about_each_key_a_thousand_in_a_message(
    autojump_clock: trio.testing.MockClock,
) -> None:
    host, owned = PausingHost(), Service("kv").own_keys(int, replicas=0)
    keys = [f"k{number}" for number in range(2 * MAX_KEYS + 1)]
    async with open_nodes("a", "b", hosts={"a": host}) as (a, b):
        for one in (a, b):
            one.believe(a=1, b=0)
        await open_keys(a, owned, keys)
        b.believe(b=1)
        b.ownership.store.promise(("kv", b"k3"), Fence(2**62, "b"))
        host.paused += 15
        await trio.sleep(5)
        assert open_at(a) == {*keys} - {"k3"}
        assert b.asked["superseded"] == 3


@pytest.mark.slow
async def test_questions_about_the_longest_keys_fit_the_message_limit(autojump_clock: trio.testing.MockClock) -> None:
    host, owned = PausingHost(), Service("kv").own_keys(int, replicas=0)
    keys = [f"{number:0{MAX_KEY_BYTES}}" for number in range(MAX_KEYS)]
    async with open_nodes("a", "b", hosts={"a": host}) as (a, b):
        for one in (a, b):
            one.believe(a=1, b=0)
        await open_keys(a, owned, keys)
        b.believe(b=1)
        b.said.clear()
        host.paused += 15
        await trio.sleep(5)
        assert open_at(a) == {*keys}
        assert max(len(fields) for cmd, fields, _ in b.said if cmd == "superseded") < Limits().message / 2


async def test_members_that_joined_meanwhile_are_all_named_however_many_they_are(
    autojump_clock: trio.testing.MockClock,
) -> None:
    host, owned = PausingHost(), Service("kv").own_keys(int, replicas=0)
    names = [f"m{number:03}" for number in range(150)]
    async with open_nodes("a", "b", "z", hosts={"a": host}) as (a, b, z):
        a.believe(a=1, b=0)
        b.believe(a=1, b=0)
        await open_keys(a, owned, KEYS)
        a.view.listens = True
        b.believe(a=1, b=0, **dict.fromkeys(names, 0), z=0)
        z.believe(z=0)
        for name in names:
            a._everybody[name] = z  # it answers for all of them
        z.ownership.store.promise(("kv", b"k3"), Fence(2**62, "z"))
        host.paused += 15
        await trio.sleep(5)
        assert b.asked["presence"] == 3
        assert open_at(a) == {*KEYS} - {"k3"}


@pytest.mark.parametrize("unknown", ["presence", "superseded"])
async def test_a_member_of_an_earlier_version_may_have_opened_every_key(
    autojump_clock: trio.testing.MockClock, unknown: str
) -> None:
    host, owned = PausingHost(), Service("kv").own_keys(int, replicas=0)
    async with open_nodes("a", "b", hosts={"a": host}) as (a, b):
        for one in (a, b):
            one.believe(a=1, b=0)
        await open_keys(a, owned, KEYS)
        b.believe(b=1)
        b.forgets.add(unknown)
        host.paused += 15
        await trio.sleep(5)
        assert open_at(a) == set()


async def test_no_call_begins_and_none_is_answered_before_all_members_have_answered(
    autojump_clock: trio.testing.MockClock,
) -> None:
    host, owned, ended = PausingHost(), Service("kv").own_keys(int, replicas=0), list[float]()
    async with open_nodes("a", "b", hosts={"a": host}) as (a, b):
        for one in (a, b):
            one.believe(a=1, b=0)
        await open_keys(a, owned, ["k", "other"])

        async def call(key: str, work: float) -> None:
            async def run(_own: KeyState[Any]) -> None:
                await trio.sleep(work)

            await a.ownership.run(owned, key, run)
            ended.append(trio.current_time())

        b.fails.add("presence")
        async with trio.open_nursery() as nursery:
            nursery.start_soon(call, "k", 1.0)
            await trio.sleep(0.5)
            host.paused += 15
            nursery.start_soon(call, "other", 0.0)
            await trio.sleep(20)
            assert ended == []
            b.fails.clear()
            answered = trio.current_time()
        assert len(ended) == 2
        assert max(ended) <= answered + 1 + 2 * JOURNEY


async def test_a_second_pause_during_the_recovery_begins_it_again(autojump_clock: trio.testing.MockClock) -> None:
    host, owned = PausingHost(), Service("kv").own_keys(int, replicas=0)
    async with open_nodes("a", "b", hosts={"a": host}) as (a, b):
        for one in (a, b):
            one.believe(a=1, b=0)
        await trio.sleep(20)
        await open_keys(a, owned, KEYS)
        host.paused += 15
        await trio.sleep(2.5 + JOURNEY)  # the next heartbeat has noticed the pause, and the question is under way
        host.paused += 15
        await trio.sleep(5)
        assert open_at(a) == set(KEYS)
        assert b.asked["presence"] == 2


async def test_a_later_fence_that_arrives_first_after_a_pause_ends_a_moving_key(
    autojump_clock: trio.testing.MockClock,
) -> None:
    host, owned = PausingHost(), Service("kv").own_keys(int, budget=10, replicas=0)

    async def hold(_own: KeyState[int]) -> None:
        await trio.sleep_forever()

    async def call() -> None:
        with pytest.raises(OwnershipLost):
            await a.ownership.run(owned, "k", hold)

    async with open_nodes("a", "b", hosts={"a": host}) as (a, b), trio.open_nursery() as nursery:
        for one in (a, b):
            one.believe(a=1, b=0)
        nursery.start_soon(call)
        await trio.sleep(1)
        a.believe(a=0, b=1)
        await trio.sleep(1)
        leases = a.ownership._activations.leases
        assert leases.get(("kv", b"k")).state is State.MOVING
        host.paused += 15
        leases.supersede(("kv", b"k"), Fence(2**62, "b"))
        assert open_at(a) == set()


async def test_leases_are_confirmed_in_batches_between_which_other_tasks_run(autojump_clock, monkeypatch):
    class CountConfirmed(trio.abc.Instrument):
        def after_task_step(self, _task):
            seen.add(sum(lease.is_held for lease in a.ownership._activations.leases))

    monkeypatch.setattr(pauses, "_LEASES_PER_STEP", 4)
    host, owned, seen = PausingHost(), Service("kv").own_keys(int, replicas=0), set()
    async with open_nodes("a", "b", hosts={"a": host}) as (a, b):
        for node in (a, b):
            node.believe(a=1, b=0)
        await open_keys(a, owned, KEYS)
        trio.lowlevel.add_instrument(CountConfirmed())
        host.paused += 15
        await trio.sleep(5)
        assert seen == {0, 4, 8, len(KEYS)}
