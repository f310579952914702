"""A state with ``sync=False`` that cannot be stored gets a warning while its key still has it."""

import itertools
from collections import deque
from dataclasses import dataclass, field
from datetime import UTC, datetime
from typing import Any

import pytest
import trio
from pydantic import BaseModel, PrivateAttr

from swimring import Request, Service
from swimring.codec import ShapeError, register
from swimring.service.keys.state_form import StateForm
from swimring.testing import open_sim_cluster, run_simulation

constructed = []
RIGHT = {"opened": datetime(2030, 1, 1, tzinfo=UTC)}


@dataclass
class Room:
    opened: datetime | None = None
    guest: Any = None
    lock: Any = field(init=False, default_factory=trio.Lock)

    def __post_init__(self):
        constructed.append(None)


async def a_minute_after(changes, *, holds_for=0, is_followed=False):
    """Change one room, keep another one busy, and return whether the first still has its changes."""
    app = Service("rooms")
    rooms = app.own_keys(Room, replicas=0, sync=False)

    @app.on("change", once=False)
    async def change(request: Request) -> None:
        vars(rooms.of(request).state).update(changes)
        if holds_for:
            await trio.sleep(holds_for)
            rooms.of(request).state.guest = None

    @app.on("is_changed", once=False)
    async def is_changed(request: Request) -> bool:
        return changes.items() <= vars(rooms.of(request).state).items()

    @app.on("follow", shared=True)
    async def follow(request: Request) -> None:
        async for _ in rooms.of(request).changes():
            pass

    async with open_sim_cluster(rules=()) as cluster, trio.open_nursery() as nursery:
        [one] = await cluster.start(1, app)
        await one.node.call(is_changed, "quiet")
        if is_followed:
            nursery.start_soon(one.node.call, follow, "quiet")
        await trio.sleep(2)
        await one.node.call(change, "quiet")
        await one.node.call(is_changed, "busy")
        constructed.clear()
        for _ in range(6):
            await trio.sleep(10)
            await one.node.call(is_changed, "busy")
        assert not constructed
        result = await one.node.call(is_changed, "quiet")
        nursery.cancel_scope.cancel()
    return result


def warnings_in(caplog):
    return [record.message for record in caplog.records if getattr(record, "event", "") == "state.unstorable"]


@pytest.mark.parametrize(
    ("changes", "reason", "is_followed"),
    [
        ({"opened": datetime(2030, 1, 1)}, "no time zone", False),
        ({"opened": "secret"}, "opened: found str", False),
        ({"guest": trio.Event()}, "Event cannot be sent", True),
        ({"guest": bytes(600_000)}, "are stored", False),
    ],
)
@pytest.mark.loses_data_on_purpose
def test_the_node_warns_once_and_the_key_keeps_its_state(changes, reason, is_followed, caplog):
    assert run_simulation(lambda: a_minute_after(changes, is_followed=is_followed), seed=1)
    (warning,) = warnings_in(caplog)
    assert "'quiet' of rooms" in warning
    assert reason in warning
    assert "secret" not in warning


@pytest.mark.parametrize(("changes", "holds_for"), [(RIGHT, 0), ({"guest": trio.Event()}, 25)])
def test_a_state_that_fits_between_its_calls_gets_no_warning(changes, holds_for, caplog):
    run_simulation(lambda: a_minute_after(changes, holds_for=holds_for), seed=1)
    assert not warnings_in(caplog)


@pytest.mark.loses_data_on_purpose
def test_the_key_that_was_called_last_does_not_wait_for_the_other_open_ones(caplog):
    app = Service("counts")
    counts = app.own_keys(int, replicas=0, sync=False)

    @app.on("put", once=False)
    async def put(request: Request, count: Any) -> None:
        counts.of(request).state = count

    async def scenario():
        async with open_sim_cluster(rules=()) as cluster:
            [one] = await cluster.start(1, app)
            for count in [*range(20), "many"]:
                await one.node.call(put, str(count), count)
            await trio.sleep(15)
            assert len(warnings_in(caplog)) == 1

    run_simulation(scenario, seed=1)


@pytest.mark.loses_data_on_purpose
async def test_the_trial_of_a_union_or_of_a_part_that_pydantic_reads_draws_no_ids(cluster):
    class Ticket(BaseModel):
        name: str
        _id: int = PrivateAttr(default_factory=itertools.count(1).__next__)

    class Note(BaseModel):
        name: str
        text: str = ""

    class Hall(BaseModel):
        by_price: dict[float, Ticket] = {}
        last: Ticket | Note | None = None

    app = Service("halls")
    halls = app.own_keys(Hall, replicas=0, sync=False)

    @app.on("sell", once=False)
    async def sell(request: Request) -> int:
        hall = halls.of(request).state
        hall.last = hall.by_price[9.5] = Ticket(name="stalls")
        return hall.last._id

    [member] = await cluster.start(1, app)
    assert await member.node.call(sell, "opera") == 1
    await trio.sleep(12)
    assert await member.node.call(sell, "opera") == 2


def test_the_trial_reads_a_type_without_code_back():
    with pytest.raises(ShapeError):
        StateForm(dict[tuple[int, int], int], setting="boards").trial_size({(1, 2): "many"})


async def start_as_in_production(cluster, app):
    [member] = await cluster.start(1, app)
    object.__setattr__(member.node.ownership._context, "finds_mistakes", False)
    return member.node


@pytest.mark.usefixtures("no_turn_check")
async def test_production_calls_no_registered_dump_on_trial(cluster):
    class Numbers(itertools.count):
        pass

    register(Numbers, dump=next, load=Numbers)
    app = Service("queues")
    queues = app.own_keys(dict[str, Numbers], replicas=0, sync=False)

    @app.on("take", once=False)
    async def take(request: Request) -> int:
        return next(queues.of(request).state.setdefault("bakery", Numbers(1)))

    node = await start_as_in_production(cluster, app)
    assert await node.call(take, "market") == 1
    await trio.sleep(12)
    assert await node.call(take, "market") == 2


@pytest.mark.loses_data_on_purpose
async def test_production_warns_of_a_plain_state_that_is_too_large(cluster, caplog):
    @dataclass
    class Album:
        photos: deque[bytes] = field(default_factory=deque)

    app = Service("albums")
    albums = app.own_keys(Album, replicas=0, sync=False)

    @app.on("add", once=False)
    async def add(request: Request) -> None:
        albums.of(request).state.photos.append(bytes(600_000))

    node = await start_as_in_production(cluster, app)
    await node.call(add, "summer")
    await trio.sleep(12)
    assert len(warnings_in(caplog)) == 1
