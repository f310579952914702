"""Models and the rules of stored values, as a program meets them: in recipes, reminders, channels and a roll."""

from __future__ import annotations

from dataclasses import dataclass, field

import pydantic
import pytest
import trio

from swimring import Channel, HandlerFailed, InvalidRequest, LocalProtocolError, Reminder, Request, Service
from swimring.recipes import Cache, KeyValue, Presence, Sets, SortedSets, Topics
from swimring.testing import open_sim_cluster, run_simulation
from tests.support.values.value_types import NINE, PARIS, Address, Cat, Lion, Meeting, Payment, User, visited


@dataclass(frozen=True)
class Seat:
    row: int
    label: str = field(init=False)

    def __post_init__(self):
        object.__setattr__(self, "label", f"row {self.row}")


@dataclass(frozen=True)
class Box(Seat):
    price: int = 0


async def use_recipes():
    async def load(key):
        return visited(3)

    cats, animals = KeyValue("cats", Cat, replicas=1), KeyValue("animals", Cat | Lion, replicas=1)
    payments, counts = KeyValue("payments", Payment, replicas=1), KeyValue("counts", pydantic.PositiveInt, replicas=1)
    meetings, news, people = Topics("meetings", Meeting), Topics("news", Cat), Presence("people", User)
    seats, homes = Sets("seats", Seat, replicas=1), SortedSets("homes", Address, replicas=1)
    users = Cache("users", User, load=load, fresh_for=60)
    async with open_sim_cluster() as cluster:
        services = (cats, animals, payments, counts, meetings, news, people, seats, homes, users)
        node = (await cluster.start(2, *services))[0].node
        await cluster.settled()

        for refused in (
            lambda: cats.put(node, "k", Lion(kind="cat")),
            lambda: news.publish(node, "t", Lion(kind="cat")),
            lambda: seats.add(node, "k", Box(1)),
        ):
            with pytest.raises(InvalidRequest, match=r"subclass.*Literal"):
                await refused()
        with pytest.raises(InvalidRequest, match="allowed is int > 0"):
            await counts.put(node, "k", 0)

        await animals.put(node, "k", Lion(pride="north"))
        await payments.put(node, "k", Payment(Amount=50))
        await seats.add(node, "k", Seat(1), Seat(2))
        await homes.increment(node, "k", Address(zipCode="8001"), 2)
        assert await animals.get(node, "k") == Lion(pride="north")
        assert (await payments.get(node, "k")).amount == 50
        assert await seats.remove(node, "k", *await seats.members(node, "k")) == 2
        assert await homes.top(node, "k", 1) == [(Address(zipCode="8001"), 2)]
        assert await users.get(node, "k") == visited(3)
        async with people.join(node, "room", "ada", visited(2)):
            assert await people.people(node, "room") == {"ada": visited(2)}
        async with meetings.subscribe(node, "t") as messages:
            await meetings.publish(node, "t", Meeting(NINE))
            assert (await anext(messages)).payload.start.tzinfo is PARIS


def test_the_values_of_recipes_come_back_or_are_refused():
    run_simulation(use_recipes, seed=0)


app = Service("people")
notes = app.own_keys(list[User], replicas=0)


@app.on("later", once=True)
async def later(request: Request, user: User, age: int) -> None:
    user.age = age
    await notes.of(request).remind("note", data=user, after=1)


@notes.on_reminder("note", once=False)
async def note(request: Request, reminder: Reminder[User]) -> None:
    notes.of(request).state.append(reminder.data)


@app.on("read", once=False)
async def read(request: Request, most: int = pydantic.Field(10, gt=0)) -> list[User]:
    return notes.of(request).state[:most]


@app.on("sum")
async def total(channel: Channel[pydantic.PositiveInt, None]) -> int:
    return sum([number async for number in channel])


async def use_reminders_and_channels():
    async with open_sim_cluster() as cluster:
        [one] = await cluster.start(1, app)
        await cluster.settled()
        await one.node.call(later, "k", visited(2), 0)
        with pytest.raises(HandlerFailed, match="age: found int -1") as caught:
            await one.node.call(later, "k", visited(2), -1)
        assert LocalProtocolError.__name__ in str(caught.value)
        await trio.sleep(5)
        assert await one.node.call(read, "k") == [visited(2)]
        with pytest.raises(InvalidRequest, match="most: found int 0, allowed is int > 0"):
            await one.node.request({"ns": "people", "cmd": "read", "key": "k", "most": 0})
        async with one.node.open(total, "k") as channel:
            await channel.send(1)
            with pytest.raises(InvalidRequest, match="allowed is int > 0"):
                await channel.send(0)
            assert await channel.result() == 1


def test_reminders_parameters_and_items_are_checked():
    run_simulation(use_reminders_and_channels, seed=0)


@dataclass
class Member:
    age: int = 0
    visits: int = 0


class Adult(pydantic.BaseModel, extra="forbid"):
    age: int = pydantic.Field(0, ge=18, alias="Age")
    visits: int = 0


def club(kind):
    service = Service("club")
    members = service.own_keys(kind, replicas=1)

    async def visit(request: Request, change):
        member = members.of(request).state
        member.age = change.age or member.age
        member.visits += 1
        return member

    visit.__annotations__ = {"change": kind, "return": kind}
    return service, service.on("visit", once=True)(visit)


async def roll_to_a_stricter_model():
    (old, old_visit), (new, new_visit) = club(Member), club(Adult)
    async with open_sim_cluster() as cluster:
        olds = await cluster.start(2, old)
        caller = (await cluster.start(1))[0].node
        await cluster.settled()
        await caller.call(old_visit, "k", Member(age=5))
        assert (await caller.call(new_visit, "k", Adult())).visits == 2
        await cluster.start(2, new)
        await cluster.settled()
        for node in olds:
            await node.drain()
        opened = await caller.call(new_visit, "k", Adult())
        assert (opened.age, opened.visits) == (5, 3)
        with pytest.raises(InvalidRequest, match="greater than or equal to 18"):
            await caller.call(old_visit, "k", Member(age=6))
        assert await caller.call(old_visit, "k", Member(age=18)) == Member(18, 4)


def test_a_dataclass_becomes_a_stricter_model_in_a_roll(seed):
    run_simulation(roll_to_a_stricter_model, seed=seed)
