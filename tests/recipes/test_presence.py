"""Presence, as its users see it: from a node, in a handler, by plain messages, through a node that ends."""

from __future__ import annotations

from contextlib import suppress
from dataclasses import dataclass, replace
from typing import TYPE_CHECKING

import pytest
import trio

from swimring import HandlerFailed, LocalProtocolError, NodeClosed, NoSuchHandler, Request, Service
from swimring.recipes import Presence, PresenceChange
from swimring.testing import open_sim_cluster
from tests.support.simulation.simulated_nodes import PORT, in_virtual_time, left_on, node_at, simulated

if TYPE_CHECKING:
    from swimring import CallNext, Node
    from swimring.testing import SimulatedNetwork

pytestmark = pytest.mark.slow


@dataclass(frozen=True)
class Person:
    """What others see."""

    name: str
    mood: str = "fine"


ADA, BOB = Person("Ada"), Person("Bob")
room = Presence("room", Person)


@simulated
async def test_a_person_is_present_as_long_as_the_block(network: SimulatedNetwork) -> None:
    async with node_at(network, "a", room) as node:
        assert await room.people(node, "lobby") == {}
        async with room.join(node, "lobby", "ada", ADA) as me:
            assert await room.people(node, "lobby") == {"ada": ADA}
            assert await room.people(node, "kitchen") == {}
            await me.update(replace(ADA, mood="busy"))
            assert await room.people(node, "lobby") == {"ada": Person("Ada", "busy")}
        assert await room.people(node, "lobby") == {}


@simulated
async def test_a_watcher_sees_who_is_there_and_then_who_comes_changes_and_goes(network: SimulatedNetwork) -> None:
    async with (
        node_at(network, "a", room) as node,
        room.join(node, "lobby", "ada", ADA) as me,
        room.watch(node, "lobby") as changes,
    ):
        assert await anext(changes) == PresenceChange({"ada": ADA}, {}, {"ada": ADA})
        async with room.join(node, "lobby", "bob", BOB):
            assert await anext(changes) == PresenceChange({"bob": BOB}, {}, {"ada": ADA, "bob": BOB})
            busy = Person("Ada", "busy")
            await me.update(busy)
            assert await anext(changes) == PresenceChange({}, {}, {"ada": busy, "bob": BOB})
        assert await anext(changes) == PresenceChange({}, {"bob": BOB}, {"ada": busy})


@simulated
async def test_what_cannot_be_shown_is_refused(network: SimulatedNetwork) -> None:
    async with node_at(network, "a", room) as node, node_at(network, "b", join=[f"a:{PORT}"]) as member:
        for caller in (node, member):
            with pytest.raises(ValueError, match="a place has no"):
                async with room.join(caller, "lobby/+", "ada", ADA):
                    raise AssertionError("this never runs")
            with pytest.raises(ValueError, match="at most 65536 bytes"):
                async with room.join(caller, "lobby", "ada", Person("x" * 70_000)):
                    raise AssertionError("this never runs")
            with pytest.raises(LocalProtocolError, match="does not fit its type"):
                async with room.join(caller, "lobby", "ada", "Ada"):  # type: ignore[arg-type]
                    raise AssertionError("this never runs")
            with pytest.raises(ValueError, match="name must be text"):
                async with room.join(caller, "lobby", 7.5, ADA):  # type: ignore[arg-type]
                    raise AssertionError("this never runs")
            with pytest.raises(ValueError, match="1 to 1024 characters"):
                await room.people(caller, "")
            with pytest.raises(ValueError, match="1 to 1024 characters"):
                async with room.watch(caller, ""):
                    pass
        other = Presence("other", Person)
        with pytest.raises(NoSuchHandler):
            async with other.join(node, "lobby", "ada", ADA):
                raise AssertionError("this never runs")


@simulated
async def test_a_name_that_cannot_be_sent_is_refused_and_delays_no_other(network: SimulatedNetwork) -> None:
    half = "\udc80"  # half of a surrogate pair, as in names of files that are not UTF-8
    async with node_at(network, "a", room) as node, node_at(network, "b", join=[f"a:{PORT}"]) as member:
        for caller in (node, member):
            for place, name in (("lobby", half), (half, "ada")):
                with pytest.raises(ValueError, match="must be text that UTF-8 can encode"), trio.fail_after(5):
                    async with room.join(caller, place, name, ADA):
                        raise AssertionError("this never runs")
            async with room.join(caller, "lobby", "Zo\N{LATIN SMALL LETTER E WITH DIAERESIS} \N{BANANA}", ADA):
                assert list(await room.people(caller, "lobby")) == ["Zo\xeb \N{BANANA}"]


@dataclass(frozen=True)
class Robot:
    """What another version of the program shows of a person."""

    serial: int


@simulated
async def test_a_person_of_another_type_is_left_out_and_hides_nobody_else(
    network: SimulatedNetwork, caplog: pytest.LogCaptureFixture
) -> None:
    robots = Presence("room", Robot)
    async with (
        node_at(network, "a", room) as node,
        node_at(network, "b", robots, join=[f"a:{PORT}"]) as other,
        node_at(network, "c", join=[f"a:{PORT}"]) as member,
        robots.join(other, "lobby", "r2", Robot(2)) as robot,
    ):
        for caller in (node, member):
            async with room.watch(caller, "lobby") as changes:
                assert await anext(changes) == PresenceChange({}, {}, {})
                async with room.join(caller, "lobby", "ada", ADA), room.join(caller, "lobby", "r2", BOB):
                    assert await room.people(caller, "lobby") == {"ada": ADA, "r2": BOB}
                    while (change := await anext(changes)).present != {"ada": ADA, "r2": BOB}:
                        assert change.joined
                    await robot.update(Robot(3))  # the last value of this name
                    assert await anext(changes) == PresenceChange({}, {"r2": BOB}, {"ada": ADA})
                    assert await room.people(caller, "lobby") == {"ada": ADA}
        assert await robots.people(other, "lobby") == {"r2": Robot(3)}
    events = [record for record in caplog.records if getattr(record, "event", "") == "value.unreadable"]
    assert [record.getMessage() for record in events] == [
        "a person in 'lobby' of room has another type in this program, and is left out"
    ]


class Forbidden(Exception):
    """An error that callers get as `HandlerFailed`, since the service does not declare it."""


@simulated
async def test_middleware_that_refuses_people_is_an_error_at_once(network: SimulatedNetwork) -> None:
    async def guard(_request: Request, _call_next: CallNext) -> object:
        raise Forbidden("members only")

    async with node_at(network, "a", room, middleware=[guard]) as node:
        for block in (room.join(node, "lobby", "ada", ADA), room.watch(node, "lobby")):
            with pytest.raises(HandlerFailed, match="members only"), trio.fail_after(5):
                async with block:
                    raise AssertionError("this never runs")


@simulated
async def test_a_person_who_has_left_cannot_be_changed(network: SimulatedNetwork) -> None:
    async with node_at(network, "a", room) as node, node_at(network, "b", join=[f"a:{PORT}"]) as member:
        for caller in (node, member):
            async with room.join(caller, "lobby", "bob", BOB):  # the node goes on reporting this place
                async with room.join(caller, "lobby", "ada", ADA) as me:
                    pass
                with pytest.raises(LocalProtocolError, match="ada in lobby> has left"), trio.fail_after(5):
                    await me.update(ADA)
                assert await room.people(node, "lobby") == {"bob": BOB}


@simulated
async def test_a_block_ends_with_its_node_and_raises_its_own_errors(network: SimulatedNetwork) -> None:
    async with node_at(network, "a", room) as node:
        with pytest.raises(ZeroDivisionError):
            async with room.join(node, "lobby", "ada", ADA):
                _ = 1 / 0
        assert await room.people(node, "lobby") == {}
    with pytest.raises(NodeClosed):
        async with room.join(node, "lobby", "ada", ADA):
            raise AssertionError("this never runs")
    leaves = trio.Event()

    async def live(*, task_status: trio.TaskStatus[Node]) -> None:
        async with node_at(network, "b", room) as node:
            task_status.started(node)
            await leaves.wait()

    async with trio.open_nursery() as nursery:
        node = await nursery.start(live)
        with pytest.raises(NodeClosed):
            async with room.join(node, "lobby", "ada", ADA):
                leaves.set()
                await trio.sleep_forever()


@simulated
async def test_plain_messages_need_no_key(network: SimulatedNetwork) -> None:
    async with node_at(network, "a", room) as node, room.join(node, "lobby", "ada", ADA):
        answer = await node.request({"ns": "room", "cmd": "people", "place": "lobby"})
        assert answer == {"ada": {"name": "Ada", "mood": "fine"}}


@simulated
async def test_nothing_is_left_of_blocks_that_have_ended(network: SimulatedNetwork) -> None:
    async with (
        node_at(network, "a", room) as node,
        node_at(network, "b", room, join=[f"a:{PORT}"]) as other,
        node_at(network, "c", join=[f"a:{PORT}"]) as member,
    ):
        await node.wait_ring("room", nodes=2)
        for caller in (node, member):
            async with room.watch(caller, "lobby") as changes, room.join(other, "lobby", "ada", ADA):
                assert (await anext(changes)).present in ({}, {"ada": ADA})
                async with room.join(caller, "kitchen", "bob", BOB), room.join(caller, "lobby", "bob", BOB):
                    assert await room.people(other, "lobby") == {"ada": ADA, "bob": BOB}
        with trio.move_on_after(1):
            async with room.join(member, "lobby", "bob", BOB):
                await trio.sleep_forever()
        assert await room.people(node, "lobby") == {}
        await trio.sleep(3)
        assert left_on(node, other, member) == []
        for one in (node, other):
            hub = room._hub.of(one)
            assert (hub._reports, hub._partitions, hub._feeds, hub._logs) == ({}, {}, {}, {})


echo = Service("echo")


@echo.on("enter")
async def enter(request: Request, place: str) -> list[str]:
    """Enter a place, and return the names of the people in it."""
    async with room.join(request.node, place, "ada", ADA):
        return list(await room.people(request.node, place))


@in_virtual_time
async def test_handlers_are_present_on_nodes_with_and_without_the_service() -> None:
    async with open_sim_cluster(seed=1) as cluster:
        await cluster.start(2, room)
        await cluster.start(1, echo, room)
        (member,) = await cluster.start(1, echo)
        await cluster.settled()
        assert [await member.node.call(enter, f"{number}", f"room/{number}") for number in range(8)] == [["ada"]] * 8


@in_virtual_time
async def test_a_client_that_is_lost_disturbs_no_node_that_leaves() -> None:
    async with open_sim_cluster(seed=1) as cluster, trio.open_nursery() as nursery:
        (node,) = await cluster.start(1, room)
        (member,) = await cluster.start(1)
        await cluster.settled()

        async def stay() -> None:
            with suppress(NodeClosed):
                async with room.join(member.node, "lobby", "ada", ADA):
                    await trio.sleep_forever()

        nursery.start_soon(stay)
        async with room.watch(node.node, "lobby") as changes:
            while not (await anext(changes)).present:
                pass
        member.crash()
        await trio.sleep(0.5)
        room._hub.of(node.node).close()  # as the hub does when its streams end, before the node has left
        await trio.sleep(5)
        assert await room.people(node.node, "kitchen") == {}
        nursery.cancel_scope.cancel()
