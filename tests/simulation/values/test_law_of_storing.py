"""Whatever is stored can be read: either a write is refused, or a new node reads the same value.

A *source* is a way in which a drawn value gets into a class, and a *path* is a way in which that class is stored.
"""

import enum
import json
import random
from collections import OrderedDict, defaultdict
from collections.abc import Callable, Mapping
from dataclasses import dataclass, make_dataclass, replace
from datetime import UTC, date, datetime
from decimal import Decimal
from functools import partial, reduce
from typing import Annotated, Any, NamedTuple
from uuid import UUID

import pydantic
import pytest
import trio
from hypothesis import given, settings
from hypothesis import strategies as st
from starlette.datastructures import Headers

from swimring import (
    LocalProtocolError,
    Reminder,
    Request,
    Serializer,
    Service,
    Stored,
    SwimringError,
    codec,
    upgrade,
)
from swimring.admin.inspection.state_file import read_line, to_document
from swimring.admin.inspection.state_records import read_key
from swimring.codec.values.unknown_fields import attached_unknown
from swimring.recipes import Step, WorkflowRun, Workflows
from swimring.service import builtin_api
from swimring.service.keys.state_form import StateForm
from swimring.testing import open_sim_cluster, run_simulation
from tests.support.values.drawn_types import described, draw_type

pytestmark = [pytest.mark.slow, pytest.mark.loses_data_on_purpose, pytest.mark.crashes_on_purpose]

Colour, Rank = enum.StrEnum("Colour", ["RED"]), enum.IntEnum("Rank", ["FIRST"])
NOON = datetime(2026, 7, 1, 12, tzinfo=UTC)
GOOD_KEYS = ["a", "b", "1", "$map", b"a"]
ODD_KEYS = [1, 2**70, 1.5, None, True, UUID(int=1), NOON, NOON.date(), (1, 2), Colour.RED, Rank.FIRST, "\ud800"]
GOOD = [None, True, -1, 2**70, 0.5, float("inf"), "é", b"\xff", Decimal("1.50"), UUID(int=1), NOON, {"a"}]
GOOD += [Colour.RED, Rank.FIRST, bytearray(b"a"), frozenset("a")]  # these come back as their base
ODD = [
    {1}, 2**5000, Decimal("NaN"), "\ud800", date(2026, 7, 1),
    NOON.replace(tzinfo=None), object(), Headers(raw=[(b"a", b"1")]), Headers(raw=[(b"a", b"1"), (b"a", b"2")]),
    *(reduce(lambda inner, _: [inner], range(levels), 0) for levels in (28, 29, 30, 31, 32)),
]  # fmt: skip


def draw_untyped(rng, depth=2):
    """Draw a value of which about half can be stored."""
    if depth == 0 or rng.random() < 0.2:
        return rng.choice(ODD if rng.random() < 0.2 else GOOD)
    items = [draw_untyped(rng, depth - 1) for _ in range(rng.randint(1, 2))]
    kind = rng.choice([list, tuple, dict, dict, OrderedDict, partial(defaultdict, int)])
    if kind in (list, tuple):
        return kind(items)
    made = kind({rng.choice(ODD_KEYS if rng.random() < 0.25 else GOOD_KEYS): item for item in items})
    if kind is OrderedDict:
        made.move_to_end(next(iter(made)))
    return made


def plain(value):
    """Return what has to come back of a value without a type: all but the subclasses, and the tuples as such."""
    if isinstance(value, Mapping):
        return "map", [(plain(key), plain(item)) for key, item in value.items()]
    if isinstance(value, (list, tuple)):
        return [plain(item) for item in value]
    if isinstance(value, enum.Enum):
        return plain(value.value)
    return described({frozenset: set, bytearray: bytes}.get(type(value), lambda same: same)(value))


# -------------------------------------------------------------------------------------------------------------- sources


class Case(NamedTuple):
    kind: type
    value: object
    look: Callable[[Any], object]
    """Returns what has to be equal in the value and in the one that is read."""


def typed(rng):
    hint, draw = draw_type(rng, hidden=False)
    kind = make_dataclass("Typed", [("held", hint)])
    return Case(kind, kind(draw(rng)), partial(described, zones=False))


def typed_with_down(rng):
    case = typed(rng)
    upgrade(2, lambda old: {"held": old["rows"][0]}, down=lambda new: {"rows": [new["held"]]})(case.kind)
    return case


def untyped(rng):
    kind = make_dataclass("Untyped", [("held", Any)])
    return Case(kind, kind(draw_untyped(rng)), lambda value: plain(value.held))


def extra_field(rng):
    kind = pydantic.create_model("Open", __config__={"extra": "allow"})
    return Case(kind, kind(held=draw_untyped(rng)), lambda value: plain(value.held))


def registered(rng):
    box = make_dataclass("Box", ["held"])
    codec.register(box, dump=lambda value: value.held, load=box)
    kind = make_dataclass("Registered", [("box", box)])
    return Case(kind, kind(box(draw_untyped(rng))), lambda value: plain(value.box.held))


def types_in(value):
    if isinstance(value, (Mapping, list, tuple)):
        return " ".join(map(types_in, value.items() if isinstance(value, Mapping) else value))
    return type(value).__name__


def result_of_down(rng):
    """The class has only text. Its `up` either ignores what `down` has returned, or depends on each type in it."""
    held, show = draw_untyped(rng), rng.choice([lambda _held: "", types_in, types_in])
    kind = make_dataclass("Down", [("text", str)])
    upgrade(2, lambda old: {"text": show(old["held"])}, down=lambda _new: {"held": held})(kind)
    return Case(kind, kind(show(held)), lambda value: value.text)


def result_of_up(rng):
    held = draw_untyped(rng)
    kind = upgrade(2, lambda _old: {"held": held})(make_dataclass("Up", [("held", Any)]))
    return Case(kind, Serializer(kind).load(codec.encode({})), lambda value: plain(value.held))


def unknown_field(rng):
    """The class has only text, and keeps the further field that its `up` returns."""
    held = draw_untyped(rng)
    kind = upgrade(2, lambda _old: {"text": "", "later": held})(make_dataclass("Unknown", [("text", str)]))
    value = Serializer(kind).load(codec.encode({}))
    return Case(Annotated[kind, Stored], value, lambda value: plain(attached_unknown(value)["later"]))


SOURCES = [typed, typed_with_down, untyped, extra_field, registered, result_of_down, result_of_up, unknown_field]

# ------------------------------------------------------------------------------------------------------- without a node


@pytest.mark.parametrize("source", SOURCES)
@settings(max_examples=60)
@given(rng=st.randoms(use_true_random=True))
def test_each_writer_refuses_a_value_or_returns_bytes_that_are_read_as_it(source, rng):
    kind, value, look = source(rng)
    form = StateForm(kind, setting="state")
    for dump in Serializer(kind).dump, form.dump, lambda value: form.check(value, ())[0]:
        try:
            raw = dump(value)
        except LocalProtocolError:
            assert source not in (typed, typed_with_down)
        else:
            assert look(Serializer(kind).load(raw)) == look(value)  # which, unlike a state, takes only keys of text


# --------------------------------------------------------------------------------------------------------- in a cluster

PATHS = ["state", "import", "record", "reminder", "sent call", "step", "arguments of a run"]


@dataclass
class Trip:
    """Takes one case along all paths. Nothing is read before the node that has written it has crashed."""

    name: str
    case: Case
    is_new_node: bool = False

    def __post_init__(self):
        self.verdicts = {}
        self.app, self.flows = Service(self.name), Workflows(f"{self.name}_runs")
        self.declare_keys(self.case.kind, self.case.value)
        self.declare_runs(self.case.kind, self.case.value)

    def judge(self, path, read):
        self.verdicts[path] = "same" if self.case.look(read) == self.case.look(self.case.value) else "differs"

    def declare_keys(self, kind, value):
        keys = self.app.own_keys(list[kind], durable=True, sends=True)
        rows = keys.records("rows", kind)

        @keys.on_reminder("later", once=False)
        async def later(request: Request, reminder: Reminder[kind]) -> None:
            self.judge("reminder", reminder.data)

        @self.app.on("receive", once=True, cancellable=True)
        async def receive(request: Request, sent: kind) -> None:
            if not self.is_new_node:
                await trio.sleep_forever()
            self.judge("sent call", sent)

        @self.app.on("write", once=True)
        async def write(request: Request) -> None:
            own = keys.of(request)
            match request.key:
                case "state":
                    own.state.append(value)
                case "record":
                    rows.of(request).put(1, value)
                case "reminder":
                    await own.remind("later", after=30, data=value)
                case "sent call":
                    await own.send(receive, "receiver", value)

        @self.app.on("read", idempotent=True)
        async def read(request: Request) -> None:
            found = await rows.of(request).get(1) if request.key == "record" else keys.of(request).state[0]
            self.judge(request.key, found)

        self.write, self.read = write, read

    def declare_runs(self, kind, value):
        self.go_on = go_on = self.flows.signal("go_on", bool)

        async def make(step: Step) -> kind:
            assert not self.is_new_node
            return value

        @self.flows.workflow("stepping")
        async def stepping(run: WorkflowRun) -> None:
            made = await run.step(make)
            await run.wait(go_on)
            self.judge("step", made)

        @self.flows.workflow("taking")
        async def taking(run: WorkflowRun, taken: kind) -> None:
            await run.wait(go_on)
            self.judge("arguments of a run", taken)

        self.stepping, self.taking = stepping, taking

    async def write_all(self, node):
        writes = {key: partial(node.call, self.write, key) for key in ("state", "record", "reminder", "sent call")}
        writes["arguments of a run"] = partial(self.taking.start, node, "arguments of a run", self.case.value)
        for path, write in writes.items():
            try:
                await write()
            except SwimringError:
                self.verdicts[path] = "refused"
        await self.stepping.start(node, "step")
        if "state" in self.verdicts:
            self.verdicts["import"] = "refused"
            return
        line, _mark = await read_key(node.request, self.name, b"state")
        line = read_line(json.dumps(to_document(replace(line, answers=None))))
        await builtin_api.send(
            node.request, builtin_api.write_state, self.name, b"import", state=line.state, reminders=[], replace=False
        )

    async def read_all(self, node):
        if "its result cannot be stored" in (await self.flows.status(node, "step")).problem:
            self.verdicts["step"] = "refused"
        for path in [path for path in PATHS if path not in self.verdicts]:
            if path in ("state", "import", "record"):
                await node.call(self.read, path)
            elif path in ("step", "arguments of a run"):
                await self.go_on.send(node, path, True)


async def travel(trips):
    services = [service for trip in trips for service in (trip.app, trip.flows)]
    async with open_sim_cluster() as cluster:
        [old] = await cluster.start(1, *services, large_metadata=True)
        for trip in trips:
            await trip.write_all(old.node)
        await trio.sleep(3)
        old.crash()
        for trip in trips:
            trip.is_new_node = True
        [new] = await cluster.start(1, *services, large_metadata=True)
        await trio.sleep(60)
        for trip in trips:
            await trip.read_all(new.node)
        await trio.sleep(3)


@pytest.mark.parametrize("seed", [0, *(pytest.param(seed, marks=pytest.mark.release) for seed in range(1, 8))])
def test_each_path_refuses_a_value_or_a_new_node_reads_it(seed):
    rng = random.Random(seed)
    trips = [Trip(f"{source.__name__}{number}", source(rng)) for source in SOURCES for number in range(2)]
    run_simulation(travel, trips, seed=seed)
    for path in PATHS:
        verdicts = {trip.name: trip.verdicts.get(path, "lost") for trip in trips}
        assert set(verdicts.values()) == {"same", "refused"}, (path, verdicts)
