"""States with constraints and validators: each change is checked, and an unchanged state is not checked again."""

from collections import Counter
from contextlib import nullcontext
from dataclasses import dataclass, field
from datetime import datetime
from functools import cache
from typing import Annotated, NewType
from zoneinfo import ZoneInfo

import pytest
import trio
from pydantic import (
    AfterValidator,
    AnyUrl,
    BaseModel,
    BeforeValidator,
    Field,
    JsonValue,
    RootModel,
    create_model,
    model_validator,
)
from typing_extensions import TypeAliasType

from swimring import HandlerFailed, LocalProtocolError, Reminder, Request, Service, codec, upgrade
from swimring.service import StateForm

NotNegative = Annotated[int, Field(ge=0)]
HIDDEN_BOUNDS = [TypeAliasType("Cents", NotNegative), NewType("Cents", NotNegative)]
KINDS = {"once": {"once": True, "cancellable": True}, "plain": {"once": False}, "idempotent": {"idempotent": True}}


class Program:
    """A durable service whose handlers apply a function of the test to their ``own``."""

    def __init__(self, kind, **options):
        async def apply(request: Request):
            async with nullcontext() if self.keys.one_at_a_time else request.own.turn():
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
        assert await program.call(kind, lambda own: own.state.value) == kind  # the handler that has just written
        assert [await program.get("value", reader) for reader in KINDS] == [kind] * 3
    assert [runs[kind] for kind in KINDS] == [1, 1, 1]


@pytest.mark.parametrize("kind", ["plain", "idempotent"])
@pytest.mark.usefixtures("no_turn_check")
async def test_a_handler_that_writes_encodes_its_state_once_in_a_call(cluster, kind):
    class Part: ...

    @dataclass
    class State:
        part: Part | None = None
        visits: Annotated[int, AfterValidator(abs)] = 0

    encoded = []
    codec.register(Part, dump=lambda part: encoded.append(part) or 0, load=lambda _wire: Part())
    program = await Program(State).start(cluster)
    await program.set("part", Part())
    encoded.clear()
    await program.set("visits", 1, kind)
    assert len(encoded) == 1


@dataclass
class Topic:
    text: str

    def __post_init__(self):
        self.text = f"#{self.text}"


@dataclass
class Post(Topic):
    at: datetime = datetime(2030, 1, 1, tzinfo=ZoneInfo("Europe/Paris"))
    views: int = field(init=False, default=0)


@upgrade(2, dict)
class UpgradedPost(Post): ...


@upgrade(2, dict, down=dict)
class RolledPost(Post): ...


@dataclass(unsafe_hash=True)
class Rank:
    place: int

    def __post_init__(self):
        self.place = self.place * 2 if self.place < 9 else self.place


@upgrade(2, dict)
@dataclass
class WithSetter:
    text: str

    @property
    def text(self):
        return self._text

    @text.setter
    def text(self, text):
        self._text = text


@pytest.mark.parametrize(
    ("kind", "state"),
    [
        *((one, one("a")) for one in (Post, UpgradedPost, RolledPost, WithSetter)),
        (frozenset[Rank], frozenset({Rank(1), Rank(9)})),
    ],
)
def test_checks_after_the_encoding_give_the_same_bytes_and_no_warning(kind, state, caplog):
    form = StateForm(kind, setting="a state", in_memory=True)
    assert form.check(state, ())[0] == codec.Serializer(kind).dump(state)
    assert not caplog.records


@dataclass
class Contact:
    email: Annotated[str, Field(pattern="@")] = ""


@pytest.mark.parametrize("value", [Topic("a"), Post("a"), UpgradedPost("a"), Contact()])
def test_a_state_with_a_note_or_with_a_default_that_breaks_a_rule_is_converted_once(value):
    class Part: ...

    encoded = []
    codec.register(Part, dump=lambda part: encoded.append(part) or 0, load=lambda _wire: Part())
    StateForm(tuple[Part, type(value)], setting="a state").check((Part(), value), ())
    assert len(encoded) == 1


def test_a_value_that_a_registered_type_encodes_and_keeps_has_its_note():
    class Sealed: ...

    topics = codec.Serializer(Topic)
    codec.register(Sealed, dump=cache(lambda _sealed: topics.dump(Topic("a"))), load=lambda _wire: Sealed())
    valid = StateForm(tuple[Sealed, NotNegative], setting="a state").check((Sealed(), 0), ())
    assert codec.decode(valid[0]) == [topics.dump(Topic("a")), 0]


def test_a_validator_that_removes_what_it_refuses_still_refuses_the_state():
    def refuse_admin(roles):
        if roles.pop("admin", False):
            raise ValueError("no admin")
        return roles

    kind = plain_class(Annotated[dict[str, bool], AfterValidator(refuse_admin)], None)
    with pytest.raises(LocalProtocolError, match=r"a state: value: .* no admin"):
        StateForm(kind, setting="a state").check(kind({"admin": True}), ())


def counting(hint, runs, convert=lambda value: value):
    """Return ``hint`` with a validator that appends each of its values to ``runs``."""
    return Annotated[hint, AfterValidator(lambda value: runs.append(value) or convert(value))]


@pytest.mark.parametrize("make_class", [model, plain_class])
@pytest.mark.parametrize("convert", [str, str.upper], ids=["checking", "converting"])
async def test_a_key_that_opens_checks_its_state_once(cluster, make_class, convert):
    runs = []
    program = await Program(make_class(counting(str, runs, convert), ""), idle=1).start(cluster)
    await program.set("value", "a")
    runs.clear()
    await trio.sleep(5)
    assert await program.get("value") == "a"
    assert runs == ["a"]


def test_a_value_that_broke_a_rule_when_its_key_opened_can_be_put_back_after_a_repair():
    form = StateForm(model(Annotated[int, Field(multiple_of=2)], 0), setting="a state")
    state, tolerated, opened = form.open(codec.encode({"value": 1, "visits": 0}))
    state.value = 2
    repaired = form.check(state, tolerated, opened)
    state.value = 1
    assert form.check(state, tolerated, repaired)[0] == opened[0]


def test_a_value_that_an_earlier_class_has_stored_gets_its_note_without_a_change():
    form = StateForm(model(Annotated[str, AfterValidator(lambda text: f"#{text}")], ""), setting="a state")
    _, _, opened = form.open(codec.encode({"value": "#a", "visits": 0}))
    assert codec.decode(opened[0]) == {"value": "#a", "visits": 0, "$as_is": ["value"]}


@pytest.mark.parametrize("place", ["union", "delegated", "url"])
async def test_a_part_that_is_read_back_runs_no_validator_in_a_read(cluster, place):
    runs = []
    cat = create_model("Cat", age=(counting(int, runs), ...))
    hint, value = {
        "union": (cat | create_model("Dog", name=(str, ...)), cat(age=1)),
        "delegated": (dict[float, cat], {0.5: cat(age=1)}),
        "url": (counting(AnyUrl, runs), AnyUrl("a://b")),
    }[place]
    program = await Program(model(hint, value)).start(cluster)
    await program.set("visits", 1)
    runs.clear()
    assert [await program.get("visits", kind) for kind in KINDS] == [1, 1, 1]
    assert runs == []


class Cat(BaseModel):
    age: NotNegative = 1


class Kitten(Cat): ...


class Dog(BaseModel):
    _walks: int = 0


@pytest.mark.parametrize(
    ("hint", "first", "change"),
    [
        pytest.param(Cat | Kitten, Cat(), lambda own: setattr(own.state, "value", Kitten()), id="member"),
        pytest.param(dict[float, Cat], {0.5: Cat()}, lambda own: own.state.value.update({0.5: Kitten()}), id="class"),
        pytest.param(
            dict[float, Dog], {0.5: Dog()}, lambda own: setattr(own.state.value[0.5], "_walks", 1), id="_name"
        ),
    ],
)
async def test_a_change_that_only_reading_back_shows_is_refused(cluster, hint, first, change):
    program = await Program(model(hint, first)).start(cluster)
    await program.set("visits", 1)
    with pytest.raises(HandlerFailed, match="would come back"):
        await program.call("idempotent", change)
    await program.set("visits", 2)


async def test_a_write_validates_an_item_once_inside_classes_with_validators(cluster):
    runs = []
    line = create_model("Line", cents=(counting(int, runs), ...))
    order = create_model("Order", lines=(counting(list[line], []), ...))
    program = await Program(model(counting(order, []), order(lines=[]))).start(cluster)
    await program.set("value", order(lines=[line(cents=5)]))
    runs.clear()
    await program.set("visits", 2)
    assert runs == [5]


async def test_a_validator_that_changes_its_items_gets_copies_of_them_and_is_refused(cluster):
    def add_tax(lines):
        for one in lines:
            one.cents += 1
        return lines

    line = create_model("Line", cents=(counting(int, []), ...))
    program = await Program(model(Annotated[list[line], AfterValidator(add_tax)], [])).start(cluster)
    lines = [line(cents=5)]
    with pytest.raises(HandlerFailed, match="converts in place"):
        await program.set("value", lines)
    assert lines[0].cents == 5


async def test_a_failed_transaction_keeps_what_a_task_has_changed_since_the_last_call(cluster):
    held = []
    program = await Program(model(NotNegative, 0)).start(cluster)
    await program.call("once", held.append)
    async with held[0].turn(save=False):
        held[0].state.visits = 1  # only the encoding before the transaction finds this
    with pytest.raises(HandlerFailed):
        await program.set("value", -1)
    assert await program.get("visits") == 1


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
@pytest.mark.loses_data_on_purpose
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


@pytest.mark.loses_data_on_purpose
async def test_a_root_model_takes_what_an_alias_would_normalise_but_not_what_breaks_its_bound(cluster):
    email = TypeAliasType("Email", Annotated[str, Field(min_length=3), AfterValidator(str.lower)])

    class Recipients(RootModel[list[email]]):
        root: list[email] = Field(default_factory=list)

    program = await Program(Recipients, idle=1).start(cluster)
    await program.set("root", ["Ada@example.org"])
    with pytest.raises(HandlerFailed, match="at least 3"):
        await program.set("root", ["A"])
    await trio.sleep(5)
    assert await program.get("root") == ["ada@example.org"]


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
    program.keys.on_reminder("look", once=False)(look)
    await program.start(cluster)
    await trio.sleep(600)
    await program.call("once", lambda own: own.remind("look", after=86_400))
    await program.call("once", lambda own: setattr(own, "state", order("text", visits=1)))
    assert list((await program.started.node.find(program.keys, {"visits": 1})).states) == ["key"]


@pytest.mark.slow
@pytest.mark.loses_data_on_purpose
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
