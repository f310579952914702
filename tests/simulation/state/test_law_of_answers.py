"""The law of answers: no container in a result, an item or a declared error is one of the state.

A cell is a kind of call, a way out of the handler, a container, and a disturbance: another call changes the state as
soon as the answer waits, or middleware edits the answer. CI runs a sample that the seed draws, and the release check
all cells.
"""

import itertools
import random
from array import array
from collections import ChainMap, Counter, OrderedDict, UserDict, UserList, defaultdict, deque
from collections.abc import AsyncIterator
from contextlib import nullcontext
from dataclasses import dataclass, field
from datetime import datetime
from types import MappingProxyType
from typing import Any, NamedTuple
from zoneinfo import ZoneInfo

import attrs
import pydantic
import pytest
import trio
from sortedcontainers import SortedDict

from swimring import CallNext, Reply, Request, Service
from swimring.codec import decode, encode
from swimring.ownership.working_state import answer_copies

pytestmark = pytest.mark.usefixtures("no_turn_check")  # `spoil` changes a state at any moment

SAMPLE = 20


class Seats(list):
    pass


class Row(NamedTuple):
    seats: Any


@dataclass
class Hall:
    seats: list[int] = field(default_factory=list)


@dataclass
class Show:
    part: Any = None
    hall: Hall = field(default_factory=Hall)


@dataclass
class WithField(Exception):
    part: Any


@dataclass
class WithObject(Exception):
    hall: Hall


@dataclass
class WithQueue(Exception):
    queue: deque[list[int]]


@attrs.define
class WithSlot(Exception):
    part: Any


class WithProperty(Exception):
    def __init__(self, part: Any):
        super().__init__()
        self._part = part

    @property
    def part(self):
        return self._part


class WithArgs(Exception):
    pass


CONTAINERS = {
    "list": lambda: [1],
    "dict": lambda: {"a": 1},
    "set": lambda: {"a"},
    "tuple": lambda: ([1],),
    "nested": lambda: {"a": [{"b": [1]}]},
    "subclass of list": lambda: Seats([[1]]),
    "named tuple": lambda: Row([1]),
    "Counter": lambda: Counter(a=1),
    "defaultdict": lambda: defaultdict(list, a=[1]),
    "OrderedDict": lambda: OrderedDict(a=[1]),
}
ERRORS = {kind.__name__: kind for kind in (WithField, WithSlot, WithProperty, WithArgs, ValueError)}
RESULTS = "untyped", "with Any", "typed"
ERROR_WAYS = *ERRORS, "WithObject", "group"
STREAM_WAYS = "reply", "item", "followed item"
KINDS = {"plain": {}, "shared": {"shared": True}, "once": {"once": True}, "pure": {"once": True, "pure": True}}


def spoil(value):
    """Change each mutable container in ``value``."""
    match value:
        case dict():
            for item in value.values():
                spoil(item)
            value["spoilt"] = 9
        case list():
            for item in value:
                spoil(item)
            value.append(9)
        case set():
            value.add("spoilt")
        case tuple():
            for item in value:
                spoil(item)
        case Hall():
            spoil(value.seats)
        case Reply():
            spoil(value.value)
        case Exception():
            spoil(argument_of(value))


def argument_of(error):
    if isinstance(error, ExceptionGroup):
        return argument_of(error.exceptions[0])
    if isinstance(error, WithObject):
        return error.hall.seats
    return error.part if hasattr(error, "part") else error.args[0]


def plain(value):
    return decode(encode(value))


class Theatre:
    def __init__(self, *, durable, one_at_a_time, middleware):
        self.app = Service("theatre")
        options = {"durable": True} if durable else {"replicas": 1}
        self.shows = self.app.own_keys(Show, one_at_a_time=one_at_a_time, **{"replicas": 0} | options)
        self.parts = {}
        """The container of the state that the handler of each key has answered with."""
        self.is_changed_later = middleware != "edits"
        for kind in (WithField, WithObject, WithSlot, WithProperty, WithArgs):
            self.app.error(kind)
        if middleware:
            self.app.middleware(getattr(self, middleware))
        self.handlers = {kind: self.declare(kind, options) for kind, options in KINDS.items()}

    async def waits(self, request: Request, call_next: CallNext) -> object:
        try:
            return await call_next(request)
        finally:
            await trio.sleep(0.01)

    async def edits(self, request: Request, call_next: CallNext) -> object:
        try:
            answer = await call_next(request)
        except Exception as error:
            spoil(error)
            raise
        spoil(answer)
        return answer

    async def read(self, request, container, options):
        own = self.shows.of(request)
        async with nullcontext() if "shared" in options else own.turn(save=False):
            if container == "hall":
                part = own.view.hall.seats = [1]
            else:
                part = own.view.part = CONTAINERS[container]()
            self.parts[request.key] = part
            if self.is_changed_later:  # as the next call would, at the first wait
                trio.lowlevel.current_trio_token().run_sync_soon(spoil, part)
            return own.view.hall if container == "hall" else part

    def declare(self, kind, options):
        async def untyped(request: Request, container: str):
            return await self.read(request, container, options)

        async def with_any(request: Request, container: str) -> list[Any]:
            return [await self.read(request, container, options)]

        async def typed(request: Request, container: str) -> Hall:
            return await self.read(request, container, options)

        async def fail(request: Request, container: str, way: str) -> None:
            part = await self.read(request, container, options)
            if way == "group":
                raise ExceptionGroup("all", [WithField(part)])
            raise ERRORS.get(way, WithObject)(part)

        async def reply(request: Request, container: str) -> Reply[Any]:
            return Reply(await self.read(request, container, options))

        async def items(request: Request, container: str) -> AsyncIterator[Any]:
            yield await self.read(request, container, options)

        functions = [untyped, with_any, typed, fail] + ([] if "once" in options else [reply, items])
        said = options | {"cancellable": options.get("once")}
        return {one.__name__: self.app.on(f"{kind} {one.__name__}", **said)(one) for one in functions}

    async def ask(self, node, key, kind, way, container):
        """Return the container as the caller gets it."""
        handlers = self.handlers[kind]
        match way:
            case "untyped":
                return await node.call(handlers["untyped"], key, container)
            case "with Any":
                return (await node.call(handlers["with_any"], key, container))[0]
            case "typed":
                return (await node.call(handlers["typed"], key, container)).seats
            case "reply":
                return (await node.call(handlers["reply"], key, container)).value
            case "item" | "followed item":
                async with (node.open if way == "item" else node.follow)(handlers["items"], key, container) as items:
                    return await anext(aiter(items))
        with pytest.raises((*ERRORS.values(), WithObject, ExceptionGroup)) as raised:
            await node.call(handlers["fail"], key, container, way)
        return argument_of(raised.value)


def all_cells():
    cells = []
    for kind, way in itertools.product(KINDS, (*RESULTS, *ERROR_WAYS, *STREAM_WAYS)):
        if way not in STREAM_WAYS or "once" not in KINDS[kind]:
            cells += [(kind, way, one) for one in (["hall"] if way in {"typed", "WithObject"} else CONTAINERS)]
    return cells


async def broken_cells(cluster, theatre, cells):
    first, _ = await cluster.start(2, theatre.app)
    broken = {}
    for kind, way, container in cells:
        if kind == "shared" and theatre.is_changed_later and not theatre.app.functions_around and way in RESULTS:
            continue  # no call changes the committed state that it reads
        key = f"{kind}, {way}, {container}"
        answer = await theatre.ask(first.node, key, kind, way, container)
        found = answer if theatre.is_changed_later else theatre.parts[key]
        if plain(found) != plain([1] if container == "hall" else CONTAINERS[container]()):
            broken[key] = found
    return broken


@pytest.mark.loses_data_on_purpose  # a shared handler puts the container into its view
@pytest.mark.parametrize("size", ["sample", pytest.param("all", marks=pytest.mark.release)])
@pytest.mark.parametrize("middleware", [None, "waits", "edits"])
@pytest.mark.parametrize("one_at_a_time", [True, False])
@pytest.mark.parametrize("durable", [False, True])
async def test_no_answer_shares_a_container_with_the_state(
    cluster, swimring_seed, durable, one_at_a_time, middleware, size
):
    cells = all_cells()
    if size == "sample":
        cells = random.Random(f"{swimring_seed} {durable} {one_at_a_time} {middleware}").sample(cells, SAMPLE)
        cells += [("plain", "followed item", "list"), ("once", "WithObject", "hall")]
    theatre = Theatre(durable=durable, one_at_a_time=one_at_a_time, middleware=middleware)
    assert await broken_cells(cluster, theatre, list(dict.fromkeys(cells))) == {}


async def test_an_answer_that_waits_after_a_pause_does_not_show_the_change_of_an_overlapping_call(cluster):
    app = Service("queues")
    queues = app.own_keys(list[int], one_at_a_time=False, replicas=1)

    @app.on("enter", once=False)
    async def enter(request: Request):
        await trio.sleep(1)
        async with queues.of(request).turn(save=False):
            queues.of(request).state.append(1)
            return queues.of(request).state

    machines = await cluster.start(3, app)
    await cluster.settled()
    name = cluster.owners_of("key", app)[machines[0].name]
    owner, other, _ = sorted(machines, key=lambda machine: machine.name != name)
    places = []

    async def ask():
        places.append(len(await other.node.call(enter, "key")))

    async with trio.open_nursery() as nursery:
        nursery.start_soon(ask)
        nursery.start_soon(ask)
        await trio.sleep(0.7)
        owner.pause()
        await trio.sleep(3)
        owner.resume()
    assert sorted(places) == [1, 2]


async def test_the_law_finds_a_copy_that_is_only_shallow(cluster, monkeypatch):
    monkeypatch.setattr(answer_copies.Copier, "copy", lambda _copier, value: value.copy())
    monkeypatch.setattr(answer_copies, "_is_plain", lambda _value, **_: False)
    theatre = Theatre(durable=False, one_at_a_time=True, middleware="edits")
    assert await broken_cells(cluster, theatre, [("plain", "untyped", "nested")])


# ------------------------------------------------------------------------------------------ what the copy has to keep


@dataclass(frozen=True)
class Plan:
    name: str


@dataclass
class OverQuota(Exception):
    plan: Plan


class ReadOnly(dict):
    def __setitem__(self, name, value):
        raise TypeError("read-only")


class Logged(dict):
    def __init__(self):
        self.log = []

    def __setitem__(self, name, value):
        self.log.append(name)
        super().__setitem__(f"#{name}", value)


class Tree(defaultdict):
    def __init__(self):
        super().__init__(Tree)


class WithAttributes(dict):
    def __init__(self, **items):
        super().__init__(items)
        self.__dict__ = self


@dataclass(frozen=True, eq=False)
class Tier:
    name: str


@attrs.frozen(eq=False)
class Level:
    name: str


@attrs.define(eq=False)
class Checked:
    name: str = attrs.field(validator=attrs.validators.instance_of(str))


class Model(pydantic.BaseModel, frozen=True):
    name: str


async def seen_by_middleware(cluster, answer, *, durable=False):
    app = Service("shop")
    app.own_keys(int, durable=durable)
    app.error(OverQuota)
    app.error(WithQueue)
    seen = []

    @app.middleware
    async def look(request: Request, call_next: CallNext) -> object:
        try:
            seen.append(await call_next(request))
        except (OverQuota, WithQueue) as error:
            seen.append(error)

    @app.on("ask")
    async def ask(request: Request):
        if isinstance(answer, Exception):
            raise answer
        return answer

    [only] = await cluster.start(1, app)
    await only.node.call(ask, "key")
    return seen[0]


async def test_middleware_gets_the_classes_and_objects_of_a_result(cluster):
    hall = Hall()
    opens = datetime(2026, 1, 5, 9, tzinfo=ZoneInfo("Europe/Oslo"))
    parts = [make() for make in CONTAINERS.values()]
    cycle = []
    cycle.append(cycle)
    *copies, read_only, same_hall, same_time, new_cycle = await seen_by_middleware(
        cluster, (*parts, ReadOnly(a=[1]), hall, opens, cycle)
    )
    assert [(type(one), one) for one in copies] == [(type(one), one) for one in parts]
    assert read_only == {"a": [1]}
    assert same_hall is hall
    assert same_time is opens
    assert new_cycle[0] is new_cycle is not cycle


async def test_the_copy_of_a_subclass_has_its_items_and_its_behaviour(cluster):
    tags = Logged()
    tags["tea"] = 1
    ordered = OrderedDict(a=1, b=2)
    ordered.move_to_end("a")
    parts = [tags, ordered, Tree(), WithAttributes(a=1), SortedDict(a=1)]
    copies = await seen_by_middleware(cluster, parts)
    assert copies == parts
    copies[0]["milk"] = 2
    assert (tags.log, copies[0].log) == (["tea"], ["tea", "milk"])
    assert list(copies[1]) == ["b", "a"]
    assert copies[2]["new"] == {}
    copies[3].a = 2
    assert (copies[3], parts[3]) == ({"a": 2}, {"a": 1})
    del copies[4]["a"]
    assert list(parts[4]) == ["a"]


async def test_a_tuple_without_a_mutable_container_keeps_its_identity(cluster):
    constant = Row(Plan("free"))
    assert await seen_by_middleware(cluster, constant) is constant


async def test_middleware_that_edits_a_dict_edits_it_in_each_place_of_the_result(cluster):
    leader = {"name": "ann", "token": "secret"}
    seen = await seen_by_middleware(cluster, {"members": [leader], "leader": leader})
    del seen["members"][0]["token"]
    assert seen["leader"] == {"name": "ann"}
    assert "token" in leader


async def test_middleware_gets_a_cycle_of_plain_containers(cluster):
    tree = {"children": []}
    tree["children"] += [{"parent": tree}, {"parent": tree}]
    seen = await seen_by_middleware(cluster, tree)
    assert seen["children"][1]["parent"] is seen is not tree


async def test_middleware_gets_a_bytearray_in_a_plain_list_as_such(cluster):
    [frame] = await seen_by_middleware(cluster, [bytearray(b"a")])
    assert type(frame) is bytearray


async def test_middleware_gets_the_result_of_a_durable_key_as_its_caller_would(cluster):
    assert await seen_by_middleware(cluster, ("made", (1, 2)), durable=True) == ["made", [1, 2]]


async def test_middleware_can_extend_the_bytearray_of_a_durable_key(cluster):
    frame = bytearray(b"a")
    seen = await seen_by_middleware(cluster, frame, durable=True)
    seen.extend(b"b")
    assert (seen, frame) == (b"ab", b"a")


@pytest.mark.parametrize("kind", [Plan, Tier, Level, Model])
async def test_an_error_keeps_its_constants_and_the_attributes_that_do_not_travel(cluster, kind):
    free = kind(name="free")
    error = OverQuota(free)
    error.connections = connections = []
    seen = await seen_by_middleware(cluster, error)
    assert seen.plan is free
    assert seen.connections is connections


async def test_an_object_that_only_validates_its_assignments_is_no_constant(cluster):
    plan = Checked(name="free")
    seen = await seen_by_middleware(cluster, OverQuota(plan))
    plan.name = "paid"
    assert seen.plan.name == "free"


@dataclass
class Quota:
    left: int


async def test_an_object_with_only_scalars_in_an_error_is_copied_once(cluster):
    quota = Quota(left=1)
    seen = await seen_by_middleware(cluster, OverQuota([quota, quota]))
    quota.left = 0
    assert seen.plan == [Quota(left=1)] * 2
    assert seen.plan[0] is seen.plan[1]


async def test_a_deque_in_an_error_has_the_items_of_its_moment(cluster):
    queue = deque([[1]], maxlen=3)
    seen = await seen_by_middleware(cluster, WithQueue(queue))
    queue[0].append(2)
    queue.append([3])
    assert (list(seen.queue), seen.queue.maxlen) == ([[1]], 3)


@pytest.mark.parametrize("kind", [MappingProxyType, ChainMap, UserDict])
async def test_a_mapping_around_a_dict_has_the_items_of_its_moment(cluster, kind):
    seats = {"row": [1]}
    seen = await seen_by_middleware(cluster, kind(seats))
    spoil(seats)
    assert (type(seen), dict(seen)) == (kind, {"row": [1]})


@pytest.mark.parametrize("kind", [dict, OrderedDict])
async def test_the_views_of_a_dict_have_the_items_of_their_moment(cluster, kind):
    seats = kind(row=[1])
    seen = await seen_by_middleware(cluster, [seats.keys(), seats.values(), seats.items()])
    seats["row"].append(2)
    seats["balcony"] = []
    assert [list(view) for view in seen] == [["row"], [[1]], [("row", [1])]]


@pytest.mark.parametrize("make", [UserList, lambda items: array("i", items)], ids=["UserList", "array"])
async def test_a_sequence_that_is_no_list_has_the_items_of_its_moment(cluster, make):
    seats = make([1])
    seen = await seen_by_middleware(cluster, seats)
    seats.append(2)
    assert seen == make([1])
