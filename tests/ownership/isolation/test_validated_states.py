"""States with constraints and validators: each change is checked, and an unchanged state is not checked again."""

from collections import Counter
from dataclasses import dataclass
from typing import Annotated, NewType

import pytest
import trio
from pydantic import AfterValidator, BaseModel, BeforeValidator, Field, JsonValue, create_model, model_validator
from typing_extensions import TypeAliasType

from swimring import HandlerFailed, Reminder, Request, Service, codec

NotNegative = Annotated[int, Field(ge=0)]
HIDDEN_BOUNDS = [TypeAliasType("Cents", NotNegative), NewType("Cents", NotNegative)]
KINDS = {"once": {"once": True}, "plain": {}, "idempotent": {"idempotent": True}}


class Program:
    """A durable service whose handlers apply a function of the test to their ``own``."""

    def __init__(self, kind, **options):
        async def apply(request: Request):
            result = self._function(self.keys.of(request))
            return await result if hasattr(result, "__await__") else result

        self.app = Service("states")
        self.keys = self.app.own_keys(kind, durable=True, **options)
        self._handlers = {name: self.app.on(name, **flags)(apply) for name, flags in KINDS.items()}
        self._handlers |= {f"get_{name}": self.app.on(f"get_{name}", **flags)(apply) for name, flags in KINDS.items()}

    async def start(self, cluster):
        (self.started,) = await cluster.start(1, self.app)
        return self

    async def call(self, kind, function):
        self._function = function
        return await self.started.node.call(self._handlers[kind], "key")

    async def set(self, name, value, kind="once"):
        await self.call(kind, lambda own: setattr(own.state, name, value))

    async def get(self, name, kind="idempotent"):
        return await self.call(f"get_{kind}", lambda own: getattr(own.state, name))


def model(value, default):
    return create_model("State", value=(value, default), visits=(int, 0))


def plain_class(value_type, default):
    @dataclass
    class State:
        value: value_type = default
        visits: int = 0

    return State


@dataclass
class Stay:
    first: int
    last: int

    @model_validator(mode="after")
    def check_order(self):
        if self.last < self.first:
            raise ValueError("it ends before it begins")
        return self


@pytest.mark.parametrize(
    ("kind", "good", "bad"),
    [*((one, 100, -50) for one in HIDDEN_BOUNDS), (JsonValue, {}, {"a": b"x"}), (Stay, Stay(1, 2), Stay(2, 1))],
)
async def test_a_hidden_rule_is_checked_beside_a_plain_bound(cluster, kind, good, bad):
    wallet = create_model("Wallet", owner=(str, Field("ada", max_length=50)), value=(kind, good))
    program = await Program(wallet).start(cluster)
    await program.set("value", good)
    with pytest.raises(HandlerFailed, match="value"):
        await program.set("value", bad)


@pytest.mark.parametrize("kind", HIDDEN_BOUNDS)
async def test_the_only_bound_of_a_model_is_checked_behind_an_alias(cluster, kind):
    program = await Program(model(list[kind] | None, None)).start(cluster)
    await program.set("value", [100])
    with pytest.raises(HandlerFailed, match="greater than or equal to 0"):
        await program.set("value", [-50])
    assert await program.get("value") == [100]


@pytest.mark.slow
@pytest.mark.parametrize("kind", HIDDEN_BOUNDS)
async def test_a_state_that_was_stored_against_such_a_bound_opens_changes_and_is_repaired(cluster, kind):
    lenient = await Program(model(int, 0)).start(cluster)
    await lenient.set("value", -50)
    await lenient.started.drain()
    program = await Program(model(kind, 0)).start(cluster)
    assert await program.get("value") == -50
    await program.set("visits", 1)
    await program.set("value", 10)
    assert [await program.get("value"), await program.get("visits")] == [10, 1]


@pytest.mark.parametrize("kind", KINDS)
async def test_an_object_of_a_subclass_is_refused_although_its_stored_fields_are_unchanged(cluster, kind):
    class Plan(BaseModel):
        price: NotNegative = 5

    class TeamPlan(Plan):
        seats: int

    program = await Program(model(Plan, Plan())).start(cluster)
    await program.set("visits", 1)
    with pytest.raises(HandlerFailed, match="TeamPlan"):
        await program.set("value", TeamPlan(seats=5), kind)
    assert await program.call("idempotent", lambda own: type(own.state.value).__name__) == "Plan"
    await program.set("visits", 2)


@pytest.mark.parametrize("make_class", [model, plain_class])
@pytest.mark.parametrize("convert", [str, str.upper], ids=["checking", "converting"])
async def test_a_write_runs_a_validator_once_and_a_read_not_at_all(cluster, make_class, convert):
    runs = Counter()

    def count(text):
        runs[text] += 1
        return convert(text)

    program = await Program(make_class(Annotated[str, AfterValidator(count)], "")).start(cluster)
    for kind in KINDS:
        await program.set("value", kind, kind)
        assert await program.get("value", "idempotent") == await program.get("value", "plain") == kind
    assert [runs[kind] for kind in KINDS] == [1, 1, 1]


@pytest.mark.parametrize("kind", ["plain", "idempotent"])
async def test_a_handler_that_keeps_writing_encodes_its_state_once_in_a_call(cluster, kind):
    class Part: ...

    @dataclass
    class State:
        part: Part | None = None
        visits: Annotated[int, AfterValidator(abs)] = 0

    encoded = []
    codec.register(Part, dump=lambda part: encoded.append(part) or 0, load=lambda _wire: Part())
    program = await Program(State).start(cluster)
    await program.set("part", Part(), kind)
    encoded.clear()
    await program.set("visits", 1, kind)
    assert len(encoded) == 1


async def test_a_key_that_opens_checks_its_state_once(cluster):
    def note(value):
        runs.append(value)
        return value

    runs = []
    program = await Program(plain_class(Annotated[int, AfterValidator(note)], 0), idle=1).start(cluster)
    await program.set("value", 7)
    runs.clear()
    await trio.sleep(5)
    assert await program.get("value") == 7
    assert runs == [7]


@pytest.mark.parametrize("kind", KINDS)
@pytest.mark.parametrize("one_at_a_time", [True, False])
async def test_a_stored_day_that_has_passed_fails_no_read_and_no_write_of_another_field(cluster, kind, one_at_a_time):
    def check_future(day):
        if day < today:
            raise ValueError("this day has passed")
        return day

    today = 1
    offer = model(Annotated[int, AfterValidator(check_future)], 0)
    program = await Program(offer, one_at_a_time=one_at_a_time).start(cluster)
    await program.set("value", 2)
    today = 4
    assert await program.get("value", kind) == 2
    await program.set("visits", 1, kind)
    with pytest.raises(HandlerFailed, match="has passed"):
        await program.set("value", 3, kind)
    assert [await program.get("value"), await program.get("visits")] == [2, 1]


@pytest.mark.parametrize("kind", KINDS)
async def test_an_open_key_is_read_although_its_constructor_would_refuse_it_by_now(cluster, kind):
    @dataclass
    class Offer:
        last_day: int = 1

        def __post_init__(self):
            if self.last_day < today:
                raise ValueError("this day has passed")

    today = 1
    program = await Program(Offer).start(cluster)
    await program.set("last_day", 2)
    today = 4
    assert await program.get("last_day", kind) == 2
    await program.set("last_day", 5, kind)


def parse_minutes(text):
    if not str(text).endswith("m"):
        raise ValueError("write it as 5m")
    return 60 * int(text[:-1])


@pytest.mark.parametrize("parse", [parse_minutes, lambda text: {"5m": 300}[text]], ids=["text", "table"])
async def test_the_result_of_a_parser_behind_an_alias_is_stored(cluster, parse):
    timer = model(TypeAliasType("Seconds", Annotated[int, BeforeValidator(parse)]), 0)
    program = await Program(timer, idle=1).start(cluster)
    await program.call("once", lambda own: setattr(own, "state", timer(value="5m")))
    await trio.sleep(5)
    assert await program.get("value") == 300


async def test_a_bound_is_checked_beside_such_a_parser(cluster):
    seconds = TypeAliasType("Seconds", Annotated[int, BeforeValidator(parse_minutes)])
    meter = create_model("Meter", seconds=(seconds, Field(0, alias="time")), cents=(HIDDEN_BOUNDS[0], 0))
    program = await Program(meter).start(cluster)
    await program.set("seconds", 300)
    with pytest.raises(HandlerFailed):
        await program.set("cents", -50)
    assert await program.get("cents") == 0


async def test_a_union_of_models_that_convert_is_stored_without_a_warning(cluster, caplog):
    class Hashed(BaseModel):
        text: Annotated[str, AfterValidator(lambda text: f"#{text}")]

    class Counted(BaseModel):
        count: int = 0

    program = await Program(model(Hashed | Counted, Counted())).start(cluster)
    await program.set("value", Hashed(text="a"))
    assert await program.call("idempotent", lambda own: own.state.value.text) == "#a"
    assert not [record for record in caplog.records if record.name == "swimring.codec"]


@pytest.mark.slow
async def test_the_index_follows_a_state_that_replaces_an_unreadable_one(cluster):
    async def look(request: Request, reminder: Reminder) -> None: ...

    old = await Program(plain_class(int, 0), find_by=["visits"]).start(cluster)
    await old.set("visits", 1)
    await old.started.drain()
    order = plain_class(str, "")
    program = Program(order, find_by=["visits"])
    program.keys.on_reminder("look")(look)
    await program.start(cluster)
    await trio.sleep(600)
    await program.call("once", lambda own: own.remind("look", after=86_400))
    await program.call("once", lambda own: setattr(own, "state", order("text", visits=1)))
    assert list((await program.started.node.find(program.keys, {"visits": 1})).states) == ["key"]


@pytest.mark.slow
async def test_the_index_follows_a_field_that_is_derived_when_the_state_is_read(cluster):
    @dataclass
    class Bill:
        is_paid: bool = False
        due: int = 100

    codec.register(Bill, dump=vars, load=lambda wire: Bill(is_paid=not wire["due"], due=wire["due"]))
    program = await Program(Bill, find_by=["is_paid"]).start(cluster)
    await trio.sleep(600)
    await program.set("due", 60)
    await program.set("due", 0)
    assert list((await program.started.node.find(program.keys, {"is_paid": True})).states) == ["key"]
