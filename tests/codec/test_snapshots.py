"""A large state that is written in pieces gives the bytes, or the error, that its whole encoding gives."""

import enum
import gc
import math
import random
import re
import tracemalloc
from collections import OrderedDict, defaultdict, deque
from dataclasses import dataclass, field
from datetime import UTC, date, datetime, timedelta
from decimal import Decimal
from typing import Annotated, Any, Literal, NamedTuple
from zoneinfo import ZoneInfo

import numpy as np
import pytest
from pydantic import AfterValidator, BaseModel, ConfigDict, Field, PrivateAttr, field_serializer, model_validator
from typing_extensions import TypedDict

from swimring import LocalProtocolError, codec
from swimring.codec.snapshots import pieces
from swimring.codec.values import containers
from swimring.service import StateForm
from swimring.service.keys.state_form import memory_of

NOON = datetime(2026, 3, 2, 12, tzinfo=UTC)
OUTSIDE = {}
SIZE = 40


class Colour(str, enum.Enum):  # noqa: UP042 - its members equal texts
    RED = "red"


class Ground(enum.IntEnum):  # its members equal numbers
    GRASS = 1
    ROCK = 2


@dataclass
class Handle:
    """Its ``dump`` reads what no attribute leads to."""

    name: str


class Weights(np.ndarray):
    pass


codec.register(Handle, dump=lambda handle: [handle.name, OUTSIDE.get(handle.name)], load=lambda wire: Handle(wire[0]))
codec.register(Weights, dump=lambda array: array.tolist(), load=lambda items: np.array(items).view(Weights))


@dataclass
class Item:
    number: int | float | bool = 1
    price: Decimal = Decimal("1.0")
    at: datetime = NOON
    blob: bytes = b""
    tags: list[str] = field(default_factory=list)
    names: set[str] = field(default_factory=set)
    loose: Any = None


@dataclass
class Longer(Item):
    more: int = 0


@dataclass(slots=True)
class Slotted:
    number: float = 0.0
    inner: Item | None = None
    weights: Weights | None = None
    cache: list[int] | None = field(default=None, init=False)


class Model(BaseModel):
    model_config = ConfigDict(extra="allow")
    number: int = Field(1, ge=0)
    name: Annotated[str, AfterValidator(lambda text: f"#{text}")] = ""
    _visits: int = PrivateAttr(0)


class Pair(NamedTuple):
    number: int
    tags: list[str]


class Row(TypedDict):
    number: int


class Summed(BaseModel):
    rows: list[Row] = []
    recent: deque[Pair] = deque()
    by_day: dict[date, Model] = {}
    total: int = 0

    @model_validator(mode="after")
    def add_up(self):
        self.total = sum(row["number"] for row in self.rows)
        assert self.total + sum(model.number for model in self.by_day.values()) < 500
        return self


@dataclass
class Open:
    rows: tuple[Row, ...]
    kind: Literal["open"] = "open"


@dataclass
class Closed:
    kind: Literal["closed"] = "closed"


@dataclass
class Tree:
    number: int
    branches: list["Tree"] = field(default_factory=list)


class Sum(BaseModel):
    of: "Sum | Product | int"


class Product(BaseModel):
    of: "Sum | Product | int"
    sign: int


@dataclass
class Everything:
    items: list[Item]
    slotted: dict[str, Slotted]
    models: list[Model]
    pairs: deque[Pair]
    numbered: dict[int, list[int | bool]]
    ordered: OrderedDict[str, dict[str, float]]
    grouped: defaultdict[str, list[Row]]
    times: tuple[datetime, list[Item]]
    summed: Summed | None
    loose: list[Any]
    either: list[Row] | bytes
    tagged: Open | Closed
    handles: list[Handle]
    tree: Tree
    grid: list[list[Ground]]
    doors: dict[int, Open | Closed]
    number: int = 0


def everything():
    size = range(SIZE)
    by_day = {NOON.date() + timedelta(n): Model() for n in size}
    return Everything(
        items=[Item(n, tags=["a"], loose={"n": [n]}) for n in range(2 * SIZE)],
        slotted={f"k{n}": Slotted(n, Item() if n % 3 else None) for n in size},
        models=[Model(number=n, name="a") for n in size],
        pairs=deque((Pair(n, []) for n in size), SIZE),
        numbered={n: [1] for n in size},
        ordered=OrderedDict((f"k{n}", {"a": 0.0, "b": 1.0}) for n in size),
        grouped=defaultdict(list, {name: [{"number": n} for n in size] for name in "ab"}),
        times=(NOON.astimezone(ZoneInfo("Europe/Paris")), [Item() for _ in range(20)]),
        summed=Summed(rows=[{"number": 1} for _ in size], recent=deque([Pair(0, [])] * SIZE, SIZE), by_day=by_day),
        loose=[{"id": n, "tags": [1]} for n in size],
        either=[{"number": n} for n in size],
        tagged=Open(tuple({"number": n} for n in size)),
        handles=[Handle(f"h{n}") for n in range(20)],
        tree=Tree(0, [Tree(n, [Tree(1)]) for n in size]),
        grid=[[Ground.GRASS] * 20 for _ in size],
        doors={n: Open(({"number": n},)) if n % 2 else Closed() for n in size},
    )


def deep(levels):
    return [deep(levels - 1)] if levels else Decimal(2**70)


def changes(state, draw):
    """Return changes of all kinds. Some make the state invalid."""
    pick = draw.choice
    slotted = pick([*state.slotted.values()])
    item = pick([pick(state.items), pick(state.times[1]), slotted.inner or state.items[0]])
    model = pick([*state.models, *state.summed.by_day.values()])
    rows = pick([state.summed.rows, *state.grouped.values(), state.tagged.rows])
    loose = pick(state.loose)
    at = draw.randrange(SIZE // 2)
    one = pick([1, True, 1.0, 0, False, 0.0, -0.0, math.nan, "1", None, -1, 2, 3, 600, 2**80])
    name = f"k{draw.randrange(2 * SIZE)}"

    def set_to(target, attribute, *values):
        return lambda: setattr(target, attribute, pick(values))

    def put(container, place, *values):
        return lambda: container.__setitem__(place, pick(values))

    def rename_attribute():
        item.spare = item.loose = item.loose
        del item.loose

    return [
        set_to(item, "number", one),
        set_to(item, "price", Decimal("1.0"), Decimal("1.00"), 1),
        set_to(item, "at", NOON, NOON.astimezone(ZoneInfo("Asia/Tokyo")), NOON.replace(tzinfo=None)),
        set_to(item, "loose", one, {1}, {"a"}, (1,), deep(draw.randrange(8, 32)), state.items, item, Handle("h1")),
        set_to(item, "blob", bytearray(2), b"a"),
        set_to(item, "__class__", Item, Longer),
        set_to(slotted, "number", one),
        set_to(slotted, "cache", [1], None),
        set_to(slotted, "weights", np.zeros(3).view(Weights), None),
        set_to(model, "number", one),
        set_to(model, "name", "a", "#a"),
        set_to(model, "extra", one, [one]),
        set_to(model, "_visits", at),
        set_to(state, "number", one),
        set_to(pick(state.tree.branches).branches[0], "number", one),
        set_to(pick(state.tree.branches), "branches", [Tree(at)], [Tree(1) for _ in range(20)]),
        set_to(state, "either", b"bytes", state.summed.rows, state.either),
        set_to(state, "items", [*state.items], state.items[::-1]),
        set_to(state.summed, "rows", state.grouped["a"], [*state.summed.rows]),
        set_to(state.tagged, "rows", (*state.tagged.rows[1:], {"number": one})),
        put(pick(rows), "number", one),
        put(state.numbered, pick([at, 500 + at, True, -at]), [one]),
        put(pick([*state.numbered.values()]), 0, one),
        put(state.ordered, pick([name, Colour.RED]), {"a": one}),
        put(pick([*state.ordered.values()]), pick("abc"), one),
        put(loose, "id", one),
        put(state.loose, at, dict(state.loose[at]), {"id": state.grouped["b"]}),
        put(pick(state.grid), at, *Ground, one),
        put(state.doors, at, Closed(), Open(({"number": one},))),
        set_to(state.doors[at], "kind", "open", "closed", one),
        put(OUTSIDE, "h1", at),
        rename_attribute,
        lambda: item.tags.append(pick(["b", Colour.RED, 1])),
        lambda: item.tags and pick(state.items).tags.insert(0, item.tags.pop()),
        lambda: item.names.symmetric_difference_update({name}),
        lambda: type(item.blob) is bytearray and item.blob.__setitem__(0, at),
        lambda: type(item.loose) is dict and item.loose["n"].__setitem__(0, one),
        lambda: [each.cache.append(at) for each in state.slotted.values() if each.cache],
        lambda: [each.weights.fill(at) for each in state.slotted.values() if each.weights is not None],
        lambda: [each.extra.append(at) for each in state.models if type(getattr(each, "extra", 0)) is list],
        lambda: state.items.insert(pick([0, at, 999]), pick([Item(), item])),
        lambda: state.items.pop(pick([0, at, -1])),
        lambda: len(state.items) > SIZE and state.items.__delitem__(slice(at, at + pick([2, 15]))),
        lambda: state.items.sort(key=lambda _: draw.random()),
        lambda: state.loose.insert(at, state.loose.pop(0)),
        lambda: state.numbered.update({at + 1000: state.numbered.pop(at, [1])}),
        lambda: state.slotted.update({name: state.slotted.pop(f"k{at}", Slotted())}),
        lambda: pick([state.pairs, state.summed.recent]).append(Pair(at, [])),
        lambda: state.pairs.rotate(at),
        lambda: pick([*state.pairs, *state.summed.recent]).tags.append("a"),
        lambda: state.ordered.move_to_end(f"k{at}", last=at < 10),
        lambda: state.grouped.update(a=state.grouped.pop("a")),
        lambda: loose.update({name: loose.pop([*loose][-1])}),
        lambda: None,
    ]


def outcome(encode, *arguments):
    try:
        return encode(*arguments)
    except LocalProtocolError as error:
        return re.sub("0x[0-9a-f]+", "", str(error))


class Key:
    """A state that is checked as that of an open key is. It has had the change that gives it pieces."""

    def __init__(self, kind, state, form=None):
        self.form = form or StateForm(kind, setting="state")
        self.state = state
        self.valid = self.form.check(state, (), (self.form.dump(state), None, b"", None, 1))

    def encoded(self):
        self.valid = self.form.check(self.state, (), self.valid)
        return self.valid[0]

    @property
    def pieces(self):
        return [piece for cut in (self.valid[3] or {}).values() for piece in cut.pieces]


@pytest.mark.slow
@pytest.mark.parametrize("seed", [0, *(pytest.param(seed, marks=pytest.mark.release) for seed in range(1, 4))])
def test_any_change_gives_the_bytes_or_the_error_of_the_whole_encoding(seed, monkeypatch):
    monkeypatch.setattr(pieces, "_PIECE_BYTES", 200)
    draw = random.Random(seed)
    key = Key(Everything, everything())
    in_pieces = 0
    for _ in range(60):
        for _ in range(draw.choice([1, 1, 3])):
            draw.choice(changes(key.state, draw))()
            expected = outcome(key.form.dump, key.state)
            if isinstance(expected, str):
                break
        assert outcome(key.encoded) == expected
        assert outcome(key.encoded) == expected
        in_pieces += len(key.pieces) > SIZE
        if not key.pieces:  # it is too deep for them
            key = Key(Everything, everything(), key.form)
        elif isinstance(expected, str):  # a rollback
            key.state, _ = key.form.reload(key.valid)
    assert in_pieces > 40


def counting(runs):
    class Line(BaseModel):
        sku: Annotated[str, AfterValidator(lambda text: runs.append(text) or text)]

    return Line, [Line(sku=f"a rather long name of article {number}") for number in range(1500)]


@pytest.mark.parametrize(
    "change",
    [
        lambda lines: lines.pop(0),
        lambda lines: lines.pop(700),
        lambda lines: lines.append(lines.pop(0)),
        lambda lines: setattr(lines[700], "sku", "another"),
    ],
)
def test_a_change_runs_few_validators_and_a_read_or_a_rollback_none(change):
    runs = []
    line, lines = counting(runs)
    key = Key(list[line], lines)
    runs.clear()
    change(lines)
    key.encoded()
    assert 0 < len(runs) < 400
    key.state, _ = key.form.reload(key.valid)
    runs.clear()
    assert key.encoded() == key.encoded()
    assert not runs


def test_a_validator_of_the_whole_state_sees_all_items_and_cannot_change_them():
    line, lines = counting([])
    seen = []

    @dataclass
    class Cart:
        lines: list[line]

        def __post_init__(self):
            seen.append([line.sku for line in self.lines])
            self.lines[0].sku = "first"

    key = Key(Cart, Cart(lines))
    for number in (0, 900, 901):
        seen.clear()
        lines[number].sku = "changed"
        key.encoded()
        assert seen[0] == [line.sku for line in lines]
    assert lines[0].sku == "changed"


def test_a_state_that_changes_entirely_loses_its_pieces_for_some_changes():
    key = Key(list[Row], [{"number": number} for number in range(1500)])
    has_pieces = []
    for changed in [1, 1500, *[1] * 20]:
        for row in key.state[:changed]:
            row["number"] += 10_000
        key.encoded()
        has_pieces.append(bool(key.pieces))
    assert has_pieces == [True] + [False] * 16 + [True] * 5


@pytest.mark.slow
def test_pieces_do_not_pile_up():
    key = Key(list[Row], [{"number": number} for number in range(3000)])
    for number in range(150):
        key.state.insert((0, 1500, 3000)[number % 3], {"number": number})
        key.state.pop(number * 77 % 3000)
        key.encoded()
    assert 4 < len(key.pieces) < 20


@pytest.mark.parametrize("kind", [dict[str, int], dict[str, Any]])
def test_a_state_of_scalars_is_not_watched(kind):
    key = Key(kind, {f"key {number}": number for number in range(3000)})
    assert not key.pieces


@pytest.mark.slow
@pytest.mark.parametrize("kind", [list[Item], Summed])
def test_the_counted_memory_of_pieces_is_near_the_real_one(kind):
    rows = Summed(rows=[{"number": 0} for _ in range(3000)])
    key = Key(kind, rows if kind is Summed else [Item(number, tags=["a"]) for number in range(1000)])
    tracemalloc.start()
    try:
        pieces = key.form.check(key.state, (), (key.valid[0], None, b"", None, 1))[3]
        gc.collect()
        taken = tracemalloc.get_traced_memory()[0]
    finally:
        tracemalloc.stop()
    assert 0.6 < memory_of(pieces) / taken < 1.6


def test_a_state_whose_reader_may_backtrack_is_written_whole():
    assert not Key(list[Sum], [Sum(of=10**18 + number) for number in range(700)]).pieces


def test_a_serializer_of_pydantic_is_asked_at_each_look():
    class Odd(BaseModel):
        numbers: dict[float, int]

        @field_serializer("numbers")
        def as_it_is(self, numbers):
            return numbers

    key = Key(list[Odd], [Odd(numbers={0.5: number}) for number in range(500)])
    assert key.pieces
    assert not any(piece.snapshot for piece in key.pieces)


def test_an_item_that_a_thread_changes_and_restores_around_its_conversion_is_converted_again(monkeypatch):
    key = Key(list[Row], [{"number": number} for number in range(3000)])
    take_snapshot = pieces.take_snapshot
    with monkeypatch.context() as patch:
        patch.setattr(pieces, "take_snapshot", lambda rows: [take_snapshot(rows), rows[0].update(number=-1)][0])
        key.state[0]["number"] = 7
        key.encoded()
    key.state[0]["number"] = 7
    assert codec.decode(key.encoded())[0] == {"number": 7}


@pytest.mark.parametrize("kind", [list[Pair], list[Any]])
def test_the_readers_of_one_commit_share_no_object(kind):
    form = StateForm(kind, setting="state")
    raw = form.dump([Pair(number, ["a"]) for number in range(2000)])
    form.load(raw, is_shared=True)[0][1].clear()
    assert form.load(raw, is_shared=True)[0][1] == ["a"]


def test_a_reader_leaves_the_notes_of_a_shared_decoding_to_the_next_one():
    @dataclass
    class Visit:
        at: datetime
        earlier: dict[int, list[datetime]]

    paris = NOON.astimezone(ZoneInfo("Europe/Paris"))
    form = StateForm(list[Visit], setting="state")
    raw = form.dump([Visit(paris, {1: [NOON, paris]})] * 100)
    assert form.shares_decoding(len(raw))
    assert [form.dump(form.load(raw, is_shared=True)) for _ in range(2)] == [raw, raw]


@pytest.mark.parametrize("seed", range(2))
def test_keys_that_are_converted_at_once_give_the_same_values_and_errors(seed, monkeypatch):
    draw = random.Random(seed)
    form = StateForm(dict[int, list[int]], setting="state")
    for _ in range(60):
        step = draw.choice([1, -1, 2**61 - 1])
        state = {number * step: [1] for number in range(20)}
        wire = {str(number): item for number, item in state.items()}
        state[draw.choice([True, -2, 10**30, 10**2000, "1", 2.5, 3])] = draw.choice([[1], ["a"], 3])
        text = draw.choice(["01", "-0", "+1", " 1", "1_0", "\u0663", "-2", "a", b"1", "3"])
        wire[text] = draw.choice([[1], ["a"], 3])
        results = []
        for few in (8, 10**6):
            monkeypatch.setattr(containers, "_FEW_KEYS", few)
            results.append((outcome(form.dump, state), outcome(form.load, codec.encode(wire))))
        assert results[0] == results[1]
