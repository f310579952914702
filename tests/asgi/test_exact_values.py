"""An argument or a result that a route passes on without its objects is what its objects would give."""

import enum
import json
import math
import random
from dataclasses import dataclass, field
from datetime import UTC, datetime, timedelta, timezone
from decimal import Decimal
from typing import Annotated, Literal
from uuid import UUID
from zoneinfo import ZoneInfo

import pydantic
import pytest
from fastapi import FastAPI

from swimring import InvalidResult, Request, Service, asgi, upgrade
from swimring.asgi.generated_routes.exact_values import Written, writing_exact_results
from swimring.asgi.generated_routes.json_types import JsonType
from swimring.codec import encode, json_form, pack, read_json, unpack
from swimring.service.handlers.endpoint import meaning_of
from swimring.service.parameters import Dumped
from tests.support.web.asgi_program import running_program


class Size(enum.Enum):
    SMALL = 1
    LARGE = 2


@dataclass
class Part:
    name: str
    size: Size
    price: Decimal
    weight: float
    data: bytes
    tags: list[Literal["new", "used"]]
    is_sold: bool = False
    at: datetime | None = None


@dataclass
class Box:
    id: UUID
    parts: list[Part]
    spare: Part | None = None
    count: int = 0
    offers: list[list[Decimal | None]] = field(default_factory=list)


TIMES = [None, *(datetime(2026, 3, 2, tzinfo=zone) for zone in (UTC, timezone(timedelta(hours=2))))]
ODD = [None, True, 1, 3, 2**70, 1.0, "new", "1.5", b"", [], ["x"], {}, Decimal(1), UUID(int=1), TIMES[1]]


def returning(hint):
    async def get(request):
        raise AssertionError

    get.__annotations__ = {"return": hint}
    return Service("s").on("get")(get)


def draw_box(rng):
    def draw_part():
        price = Decimal(rng.choice(["1.50", "-0", "1E+3", "7"]))
        weight = rng.choice([0.5, 2, 1e22, math.inf, math.nan])
        at = rng.choice(TIMES) if rng.random() < 0.95 else datetime(2026, 3, 2, tzinfo=ZoneInfo("Europe/Paris"))
        name, tags = rng.choice(["", 'é"\n']), rng.sample(["new", "used"], rng.randrange(3))
        return Part(name, rng.choice([*Size]), price, weight, rng.randbytes(2), tags, rng.random() < 0.5, at)

    parts = [draw_part() for _ in range(rng.randrange(4))]
    offers = [rng.sample([None, Decimal(1), Decimal("2.50")], rng.randrange(4)) for _ in range(rng.randrange(4))]
    return Box(UUID(int=rng.getrandbits(128)), parts, rng.choice([None, draw_part()]), rng.choice([0, 2**70]), offers)


def damage(wire, rng):
    """Change one map as a node of another version might."""
    mapping = rng.choice([wire, *wire["parts"]])
    name = rng.choice([*mapping])
    match rng.randrange(4):
        case 0:
            del mapping[name]
        case 1:
            mapping["secret"] = "of a newer version"
        case 2:
            mapping[name] = mapping.pop(name)
        case _:
            mapping[name] = rng.choice(ODD)


def test_both_ways_write_or_refuse_drawn_answers_alike():
    def outcome(of, wire):
        try:
            result = of.load_result(wire)
        except InvalidResult as error:
            return str(error)
        ways.append(type(result))
        return result if type(result) is Written else write(result)

    endpoint, write, rng, ways = returning(Box), JsonType(Box).write, random.Random(0), []
    direct = writing_exact_results(endpoint)
    for number in range(400):
        wire = endpoint.dump_result(draw_box(rng))
        if number % 2:
            damage(wire, rng)
        wire = unpack(pack(wire))
        assert outcome(direct, wire) == outcome(endpoint, wire)  # the first has to leave the value as it is
    assert 150 < ways.count(Written) < 300


def test_both_ways_send_or_refuse_drawn_arguments_alike():
    @Service("s").on("put")
    async def put(request: Request, box: Box) -> None:
        raise AssertionError

    def outcome(reader, text):
        try:
            fields = {"box": reader.validate_python(sent := read_json(text))}
        except pydantic.ValidationError as error:
            return error.json()
        assert repr(sent) == repr(read_json(text))  # a dependency may read the body, too
        ways.append(type(fields["box"]))
        message = put.message((), fields)
        return pack(message), encode(meaning_of(put, (), fields))  # the second makes the id of a call

    direct = pydantic.TypeAdapter(JsonType(Box, is_input=True, passes_exact=True).annotation)
    normal, rng, ways = pydantic.TypeAdapter(JsonType(Box, is_input=True).annotation), random.Random(0), []
    for number in range(600):
        wire = put.message((draw_box(rng),))["box"]
        if number % 2:
            damage(wire, rng)
        text = json.dumps(json_form(wire, non_finite_as_text=True))
        if number % 3 == 0:  # decimals as numbers, floats with further digits, and Python's own constant
            text = text.replace('"1.50"', "1.50").replace(" 0.5,", " 0.50,").replace('"NaN"', "NaN")
        assert outcome(direct, text) == outcome(normal, text)
    assert 100 < ways.count(Dumped) < 400


@dataclass
class Masked:
    card: str

    def __post_init__(self):
        self.card = self.card[-4:]


@dataclass
class Hidden:
    secret: str = field(default="", init=False)


@dataclass
class Excluded:
    secret: Annotated[str, pydantic.Field(exclude=True)] = ""


@dataclass
class ExcludedByDefault:
    secret: str = pydantic.Field(default="", exclude=True)


@upgrade(2, dict)
@dataclass
class Upgraded:
    count: int


@pydantic.dataclasses.dataclass
class OfPydantic:
    count: int


@dataclass
class Tree:
    children: list[Tree]


@pytest.mark.parametrize("kind", [Masked, Hidden, Excluded, ExcludedByDefault, Upgraded, OfPydantic, Tree, int])
def test_a_type_that_may_change_a_value_or_has_no_objects_is_loaded(kind):
    endpoint = returning(list[kind])
    assert writing_exact_results(endpoint) is endpoint


@pytest.mark.slow
async def test_a_route_answers_with_an_exact_result():
    app = Service("s")

    @app.on("get", idempotent=True)
    async def get(request: Request) -> Box:
        return box

    box = Box(UUID(int=1), [Part("bolt", Size.SMALL, Decimal("1.50"), 0.5, b"1", ["new"], at=TIMES[1])])
    web = FastAPI(lifespan=asgi.lifespan(app, listen="127.0.0.1:0", expect=1))
    web.include_router(asgi.routes(get))
    assert type(writing_exact_results(get).load_result(get.dump_result(box))) is Written
    async with running_program(web) as program:
        assert (await program.post("/s/get?key=k", {})).body.decode() == JsonType(Box).write(box)


@pytest.mark.slow
async def test_a_handler_gets_an_exact_argument_once_for_its_name():
    app = Service("s")
    counts = app.own_keys(int, replicas=0)

    @app.on("put", once=True)
    async def put(request: Request, box: Box) -> int:
        received.append(box)
        counts.of(request).state += 1
        return counts.of(request).state

    box, received = Box(UUID(int=1), [Part("bolt", Size.SMALL, Decimal("1.50"), 0.5, b"1", ["new"], at=TIMES[2])]), []
    body = {"box": json.loads(JsonType(Box).write(box))}
    web = FastAPI(lifespan=asgi.lifespan(app, listen="127.0.0.1:0", expect=1))
    web.include_router(asgi.routes(put, any_key=True))
    async with running_program(web) as program:
        answers = [await program.post("/s/put?key=k", body, idempotency_key="a") for _ in range(2)]
        answers.append(await program.post("/s/put?key=k", body))
    assert ([answer.body for answer in answers], received) == ([b"1", b"1", b"2"], [box, box])
