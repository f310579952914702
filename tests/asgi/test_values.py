"""Values of web clients: they go through their class once, and each type works in each kind of route."""

import dataclasses
import html
import json
import math
import random
from collections import OrderedDict
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from dataclasses import dataclass, field
from datetime import date, datetime
from decimal import Decimal
from typing import Annotated, Any, Literal
from urllib.parse import quote
from zoneinfo import ZoneInfo

import attrs
import pydantic
import pytest
from fastapi import Body, FastAPI
from pydantic import AfterValidator, BaseModel, BeforeValidator, Field, HttpUrl, RootModel
from typing_extensions import TypedDict

from swimring import Channel, Converted, Request, Service, Stored, asgi, upgrade
from swimring.asgi.generated_routes import handler_fields
from swimring.asgi.generated_routes.operation import Operation
from swimring.codec.values import json_values
from tests.support.simulation.simulated_nodes import simulated
from tests.support.values.changed_wallets import to_cents, to_euros
from tests.support.values.drawn_types import ZONES, Drawn, draw_type
from tests.support.values.stored_values import Hashed, digest
from tests.support.web.asgi_program import running_program

pytestmark = pytest.mark.slow


class Echo:
    """A service with three handlers for each type, which note their value and send it back."""

    def __init__(self, kinds):
        self.service, self.got, self.web = Service("echo"), [], None
        for name, kind in kinds.items():
            self._register(name, kind)

    def _register(self, name, kind):
        @self.service.on(f"call_{name}")
        async def call(request: Request, value: kind) -> kind:
            self.got.append(value)
            return value

        @self.service.on(f"stream_{name}")
        async def stream(request: Request, value: kind) -> AsyncIterator[kind]:
            self.got.append(value)
            yield value

        @self.service.on(f"talk_{name}")
        async def talk(channel: Channel[kind, kind], value: kind = None) -> None:
            self.got.append(value if "value" in channel.request.message else await anext(aiter(channel)))
            await channel.send(self.got[-1])

    @asynccontextmanager
    async def served(self, network, add_routes=lambda _program: None):
        lifespan = asgi.lifespan(self.service, cluster="test", network=network.at("a"), host=network.host("a"))
        program = FastAPI(lifespan=lifespan)
        program.include_router(asgi.routes(self.service))
        add_routes(program)
        async with running_program(program) as self.web:
            yield self

    async def each_way(self, name, text):
        """Send JSON in a body, in two URLs and in a message. Return the answers, or the statuses of refusals."""
        url = f"?value={quote(json.loads(text) if text.startswith(chr(34)) else text)}"
        self.got.clear()
        called = await self.web.post(f"/echo/call_{name}", f'{{"value": {text}}}'.encode())
        streamed = await self.web.fetch("GET", f"/echo/stream_{name}{url}")
        found = [called.json if called.status == 200 else called.status]
        if streamed.status == 200:
            event = streamed.events[0]
            found.append(event.data["status"] if event.name == "problem" else event.data)
        else:
            found.append(streamed.status)
        for query in url, "":
            async with self.web.connect("WS", f"/echo/talk_{name}{query}") as socket:
                if not query:
                    await socket.send_text(f'{{"item": {text}}}')
                answer = await socket.receive()
                found.append(answer["item"] if "item" in answer else answer["problem"]["status"])
        return found

    async def assert_arrives(self, name, text, value):
        answers = await self.each_way(name, text)
        assert [repr(one) for one in self.got] == [repr(value)] * 4, (name, answers)
        assert answers == answers[:1] * 4, name
        return answers[0]

    async def assert_refused(self, name, text):
        answers = await self.each_way(name, text)
        assert not self.got, (name, text, answers)
        assert set(answers) <= {400, 422}, (name, text)


class Filter(BaseModel):
    least: int


@dataclass
class Span:
    least: int


@attrs.define
class Range:
    least: int


class Bounds(TypedDict):
    least: int


@dataclass
class Search:
    wanted: Filter


class Exact(BaseModel):
    kind: Literal["exact"]


class Loose(BaseModel):
    kind: Literal["loose"]


ONE = {"least": 1}
TYPES = {
    "int": (int, 1, 1),
    "text": (str, "1", "1"),
    "date": (date, "2026-01-02", date(2026, 1, 2)),
    "ints": (list[int], [1, 2], [1, 2]),
    "dataclass": (Span, ONE, Span(1)),
    "attrs": (Range, ONE, Range(1)),
    "typed_dict": (Bounds, ONE, ONE),
    "model": (Filter, ONE, Filter(least=1)),
    "optional": (Filter | None, ONE, Filter(least=1)),
    "models": (list[Filter], [ONE], [Filter(least=1)]),
    "map": (dict[str, Filter], {"a": ONE}, {"a": Filter(least=1)}),
    "pair": (tuple[Filter, int], [ONE, 2], (Filter(least=1), 2)),
    "inside": (Search, {"wanted": ONE}, Search(Filter(least=1))),
    "union": (Annotated[Exact | Loose, Field(discriminator="kind")], {"kind": "loose"}, Loose(kind="loose")),
    "root": (RootModel[list[int]], [1], RootModel[list[int]]([1])),
    "root_number": (RootModel[int], 1, RootModel[int](1)),
    "url": (HttpUrl, "http://localhost/", HttpUrl("http://localhost/")),
    "urls": (list[HttpUrl], ["http://localhost/"], [HttpUrl("http://localhost/")]),
    "positive": (pydantic.PositiveInt, 1, 1),
}


@pytest.mark.slow
@simulated
async def test_each_type_works_in_each_kind_of_route(network):
    async with Echo({name: kind for name, (kind, _, _) in TYPES.items()}).served(network) as echo:
        for name, (_, sent, value) in TYPES.items():
            assert await echo.assert_arrives(name, json.dumps(sent), value) == sent
        paths = (await echo.web.fetch("GET", "/openapi.json")).json["paths"]
        for name in "model", "models", "dataclass":
            _key, value = paths[f"/echo/stream_{name}"]["get"]["parameters"]
            assert (value["name"], value["schema"]["contentMediaType"]) == ("value", "application/json")


@dataclass
class User:
    name: str
    password: str
    is_admin: bool = field(default=False, init=False)

    def __post_init__(self):
        self.name, self.password = html.escape(self.name), digest(self.password)


@attrs.define
class Member:
    name: str = attrs.field(converter=html.escape)
    password: str = attrs.field(converter=digest)
    is_admin: bool = attrs.field(default=False, init=False)


class Login(BaseModel):
    name: Annotated[str, AfterValidator(html.escape)]
    password: Annotated[str, Field(max_length=20), AfterValidator(digest), Converted]
    _is_admin: bool = False


class OpenLogin(Login, extra="allow"):
    password: Hashed


PEOPLE = {"dataclass": User, "attrs": Member, "model": Login, "open": OpenLogin}
PERSON = {"name": "<b>", "password": "tulip"}


@simulated
async def test_input_goes_through_its_class_once(network):
    async with Echo(PEOPLE).served(network) as echo:
        for name, kind in PEOPLE.items():
            answer = await echo.assert_arrives(name, json.dumps(PERSON), kind(**PERSON))
            assert (answer["name"], answer["password"]) == ("&lt;b&gt;", digest("tulip"))
        await echo.assert_refused("model", json.dumps(PERSON | {"password": digest("tulip")}))


@pytest.mark.parametrize("name", PEOPLE)
@simulated
async def test_input_can_set_no_note_and_no_hidden_field(network, name):
    kind = PEOPLE[name]
    hidden = "_is_admin" if issubclass(kind, BaseModel) else "is_admin"
    async with Echo({"one": kind, "many": list[Annotated[kind, Stored]]}).served(network) as echo:
        await echo.assert_arrives("many", json.dumps([PERSON]), [kind(**PERSON)])
        refused = [{"$as_is": ["password"]}, {"$zones": {}}, {"$upgraded": 1}]
        if issubclass(kind, BaseModel):
            refused += {hidden: True}, {"$members": []}
        else:  # the answers have this field
            await echo.assert_arrives("one", json.dumps(PERSON | {hidden: True}), kind(**PERSON))
            await echo.assert_arrives("many", json.dumps([PERSON | {hidden: True}]), [kind(**PERSON)])
        for more in refused:
            await echo.assert_refused("one", json.dumps(PERSON | more))
            await echo.assert_refused("many", json.dumps([PERSON | more]))
        assert b"as_is" not in (await echo.web.fetch("GET", "/openapi.json")).body


@simulated
async def test_a_web_client_has_the_present_version_of_a_class(network):
    def upgraded(kind, **down):
        return upgrade(2, lambda old: {"cents": old["euros"] * 100}, **down)(kind)

    kinds = {}
    for number, down in enumerate([{}, {"down": lambda new: {"euros": new["cents"] // 100}}]):
        kinds[f"plain{number}"] = upgraded(dataclasses.make_dataclass("Wallet", [("cents", int)]), **down)
        kinds[f"model{number}"] = upgraded(pydantic.create_model("Purse", cents=int), **down)
    async with Echo(kinds).served(network) as echo:
        for name, kind in kinds.items():
            assert await echo.assert_arrives(name, '{"cents": 1200}', kind(cents=1200)) == {"cents": 1200}
            await echo.assert_refused(name, '{"euros": 12}')
        assert b"upgraded" not in (await echo.web.fetch("GET", "/openapi.json")).body


@pytest.mark.parametrize("down", [None, to_euros])
@simulated
async def test_a_declared_error_reaches_a_web_client_in_its_present_version(network, down):
    wallet = upgrade(2, to_cents, down=down)(dataclasses.make_dataclass("Wallet", [("cents", int)]))
    echo = Echo({})

    @echo.service.error
    @upgrade(2, to_cents, down=down)
    @dataclass
    class TooDear(Exception):
        cents: int

    @echo.service.error
    class TooPoor(Exception):
        def __init__(self, has: wallet, name: str):
            self.has, self.name = has, name

    @echo.service.on("buy")
    async def buy(request: Request, *, is_dear: bool) -> None:
        raise TooDear(1200) if is_dear else TooPoor(wallet(1200), "ada")

    async with echo.served(network):
        answers = [(await echo.web.post("/echo/buy", {"is_dear": is_dear})).json for is_dear in (True, False)]
        assert [one["error"] for one in answers] == [{"cents": 1200}, {"has": {"cents": 1200}, "name": "ada"}]
        assert b"upgraded" not in (await echo.web.fetch("GET", "/openapi.json")).body


# ---------------------------------------------------------------------------------------------- what JSON cannot carry


class Bill(BaseModel):
    amount: Decimal = Decimal(0)
    rate: float = Field(0.0, lt=math.inf)
    rates: dict[str, list[float]] = {}
    note: Any = None
    limit: float = math.inf


@dataclass
class Invoice:
    amount: Decimal = Decimal(0)
    rate: Annotated[float, Field(lt=math.inf)] = 0.0
    rates: dict[str, list[float]] = field(default_factory=dict)
    note: Any = None
    limit: float = math.inf


@simulated
async def test_a_decimal_gets_all_digits_of_a_number(network):
    async with Echo({"model": Bill, "dataclass": Invoice, "float": float}).served(network) as echo:
        for digits in "1.123456789012345678", "1234567890.123456789", "1.50", "7":
            for name, kind in ("model", Bill), ("dataclass", Invoice):
                value = kind(amount=Decimal(digits), rate=1.5, note=[1.5])
                answer = await echo.assert_arrives(name, f'{{"amount": {digits}, "rate": 1.50, "note": [1.50]}}', value)
                assert answer["amount"] == digits
                assert [type(one) for one in (echo.got[0].rate, *echo.got[0].note)] == [float, float]
        await echo.assert_arrives("float", "1.50", 1.5)


@pytest.mark.parametrize("kind", [Bill, Invoice])
@simulated
async def test_numbers_that_are_not_finite_are_refused_as_input_and_written_as_text(network, kind):
    echo = Echo({"bill": kind})

    @echo.service.on("odd")
    async def odd(request: Request) -> kind:
        return kind(rate=-math.inf, rates={"a": [math.nan]}, note=math.nan)

    async with echo.served(network):
        for number in "NaN", "-Infinity", "-1e999", '"NaN"', '"-Infinity"':
            for text in f'{{"rate": {number}}}', f'{{"rates": {{"a": [1, {number}]}}}}':
                await echo.assert_refused("bill", text)
        for text in '{"note": {"a": [NaN]}}', '{"amount": NaN}', '{"amount": 1.00000000000000000e99999999999999999999}':
            await echo.assert_refused("bill", text)
        await echo.assert_arrives("bill", '{"note": "NaN"}', kind(note="NaN"))
        answer = (await echo.web.post("/echo/odd")).json
        assert answer == {
            "amount": "0",
            "rate": "-Infinity",
            "rates": {"a": ["NaN"]},
            "note": "NaN",
            "limit": "Infinity",
        }
        document = await echo.web.fetch("GET", "/openapi.json")
        assert document.status == 200
        assert any(name.startswith(kind.__name__) for name in document.json["components"]["schemas"])


class Sheet[T](BaseModel):
    items: list[T]


type Numbered[T] = tuple[T, Bill]
type Sheets[T] = list[Sheet[T]]


class Binder(BaseModel):
    first: Numbered[int] | None = None
    sheets: Sheets[Bill] = []


@simulated
async def test_a_number_that_is_not_finite_is_refused_behind_a_generic_alias_in_a_model(network):
    async with Echo({"binder": Binder}).served(network) as echo:
        for text, binder in (
            ('{"first": [1, {"limit": %s}]}', Binder(first=(1, Bill(limit=2)))),
            ('{"sheets": [{"items": [{"limit": %s}]}]}', Binder(sheets=[Sheet[Bill](items=[Bill(limit=2)])])),
        ):
            await echo.assert_arrives("binder", text % 2, binder)
            await echo.assert_refused("binder", text % '"NaN"')


# ---------------------------------------------------------------------------------------------------------------- costs


def counting(monkeypatch, module, name):
    calls, function = [], getattr(module, name)
    monkeypatch.setattr(module, name, lambda *arguments: calls.append(1) or function(*arguments))
    return calls


@simulated
async def test_the_schema_is_examined_once_and_not_for_each_item_of_a_body(network, monkeypatch):
    items = {
        "int": (int, 1),
        "span": (Span, ONE),
        "decimal": (Decimal, 1.5),
        "time": (datetime, "2026-01-02T00:00:00Z"),
    }
    async with Echo({name: list[kind] for name, (kind, _) in items.items()}).served(network) as echo:
        examined = counting(monkeypatch, json_values, "_has_type")
        for name, (_, item) in items.items():
            assert (await echo.web.post(f"/echo/call_{name}", {"value": [item] * 1000})).status == 200
        assert 0 < len(examined) < 100


@simulated
async def test_the_routes_are_searched_once_for_all_unknown_fields_of_a_url(network, monkeypatch):
    async with Echo({"int": int}).served(network) as echo:
        searches = counting(monkeypatch, handler_fields, "iter_route_contexts")
        answer = await echo.web.post("/echo/call_int?" + "&".join(f"a{n}=1" for n in range(3000)), {"value": 1})
        assert (answer.status, len(searches)) == (422, 1)


def test_fastapi_gets_only_the_first_mistakes_of_a_body():
    (endpoint, *_) = Echo({"models": list[Filter]}).service.public_endpoints
    body = pydantic.TypeAdapter(handler_fields.HandlerFields(endpoint, Operation.generated(endpoint), {}).as_one_type())
    with pytest.raises(pydantic.ValidationError) as refused:
        body.validate_python({"value": [{}] * 1000})
    assert refused.value.error_count() == 20
    first = refused.value.errors()[0]
    assert (first["type"], first["loc"], first["msg"]) == ("missing", ("value", 0, "least"), "Field required")


# ------------------------------------------------------------------------------------------------------- beside FastAPI

# A conversion that ends after exactly two runs, such as `removeprefix`, is left out: in the argument of a dataclass it
# can apply twice. So are decimals with more than 15 digits, which FastAPI rounds.
SCALARS = [
    (str, lambda rng: "".join(rng.choices(" aZ<&é", k=rng.randrange(5))), [digest, html.escape, str.lower, str.strip]),
    (int, lambda rng: rng.randrange(-5, 500), [lambda n: n * 100, lambda n: n + 1, abs, lambda n: min(n, 99)]),
    (float, lambda rng: rng.choice([rng.random(), 2, -0.5]), [lambda n: n / 100, lambda n: round(n, 1)]),
    (Decimal, lambda rng: rng.choice([19.99, "0.10", 3]), [lambda n: n * 2, lambda n: n.quantize(Decimal("0.1"))]),
    (bool, lambda rng: rng.random() < 0.5, [lambda flag: not flag]),
    (date, lambda rng: f"2026-02-{rng.randrange(10, 28)}", [lambda day: day.replace(year=day.year + 1)]),
    (list[int], lambda rng: rng.sample(range(9), 3), [sorted, lambda items: [*items, 0], lambda items: items[::-1]]),
]


def draw_field(rng, makers, depth):
    """Return an annotation, a function that draws its JSON, and a converter or None."""
    if depth and rng.random() < 0.4:
        kind, draw = draw_class(rng, makers, depth - 1)
        return rng.choice([
            (kind, draw, None),
            (kind | None, lambda rng: rng.choice([None, draw(rng)]), None),
            (list[kind], lambda rng: [draw(rng) for _ in range(rng.randrange(3))], None),
            (dict[str, kind], lambda rng: {"a": draw(rng)}, None),
        ])  # fmt: skip
    kind, draw, converters = rng.choice(SCALARS)
    return kind, draw, rng.choice([None, *converters])


def draw_class(rng, makers, depth=2):
    """Return a class with converters, and a function that draws its JSON."""
    fields = {f"f{number}": draw_field(rng, makers, depth) for number in range(rng.randrange(1, 4))}
    hints = {name: kind for name, (kind, _, _) in fields.items()}
    converters = {name: convert for name, (_, _, convert) in fields.items() if convert}
    kind = rng.choice(makers)(rng, f"C{rng.randrange(10**9)}", hints, converters)
    return kind, lambda rng: {name: draw(rng) for name, (_, draw, _) in fields.items()}


def make_dataclass(_rng, name, hints, converters):
    def convert(self):
        for one, converter in converters.items():
            setattr(self, one, converter(getattr(self, one)))

    return dataclasses.make_dataclass(name, hints.items(), namespace={"__post_init__": convert})


def make_model(rng, name, hints, converters):
    def annotated(one):
        step = BeforeValidator if hints[one] in (str, int) and rng.random() < 0.5 else AfterValidator
        return Annotated[hints[one], step(lambda value, _info: converters[one](value))]

    fields = hints | {one: annotated(one) for one in converters}
    return pydantic.create_model(name, __config__={"extra": rng.choice(["ignore", "allow", "forbid"])}, **fields)


def make_attrs(_rng, name, hints, converters):
    return attrs.make_class(name, {one: attrs.field(type=hints[one], converter=converters.get(one)) for one in hints})


def constructed(kind, sent):
    """Return the object that the constructors of attrs make of ``sent``."""
    if attrs.has(kind):
        return kind(**{one.name: constructed(one.type, sent[one.name]) for one in attrs.fields(kind)})
    if sent is None:
        return None
    if not (parts := getattr(kind, "__args__", ())):
        return pydantic.TypeAdapter(kind).validate_python(sent)
    if isinstance(sent, list):
        return [constructed(parts[0], one) for one in sent]
    return (
        {name: constructed(parts[1], one) for name, one in sent.items()}
        if parts[0] is str
        else constructed(parts[0], sent)
    )


@pytest.mark.slow
@simulated
async def test_a_generated_route_and_a_plain_one_give_their_handlers_equal_objects(network, seed):
    rng = random.Random(seed)
    families = [make_dataclass], [make_model], [make_dataclass, make_model], [make_attrs]
    drawn = {f"t{number}": draw_class(rng, families[number % 4]) for number in range(12)}
    echo = Echo({name: kind for name, (kind, _) in drawn.items()})

    def add_plain_route(program, name, kind):
        @program.post(f"/plain/{name}")
        async def plain(value: Annotated[kind, Body(embed=True)]) -> None:
            echo.got.append(value)

    def add_plain_routes(program):
        for name, (kind, _) in drawn.items():
            if not attrs.has(kind):
                add_plain_route(program, name, kind)

    async with echo.served(network, add_plain_routes):
        for name, (kind, draw) in drawn.items():
            for sent in map(draw, [rng] * 3):
                echo.got[:] = [constructed(kind, sent)] if attrs.has(kind) else []
                await echo.web.post(f"/plain/{name}", {"value": sent})
                (expected,) = echo.got
                answers = await echo.each_way(name, json.dumps(sent))
                assert echo.got == [expected] * 4, (sent, answers)


@dataclass
class Meeting:
    starts: datetime
    seats: int = field(default=0, init=False)


def agenda(extra):
    class Agenda(BaseModel, extra=extra):
        first: Meeting
        others: dict[str, list[Meeting | int]] = {}

        @pydantic.computed_field
        def size(self) -> int:
            return 1 + len(self.others)

    return Agenda


@simulated
async def test_input_gets_its_zones_and_a_field_without_init_is_ignored(network):
    text = '{"starts": "2030-07-01T09:00:00+02:00", "seats": 9, "$zones": {"starts": %s}}'
    agendas = {extra: agenda(extra) for extra in ("ignore", "forbid")}  # pydantic refuses such a class with "allow"
    async with Echo({"stored": Annotated[Meeting, Stored], **agendas}).served(network) as echo:
        in_paris = Meeting(datetime(2030, 7, 1, 9, tzinfo=ZoneInfo("Europe/Paris")))
        await echo.assert_arrives("stored", text % '"Europe/Paris"', in_paris)
        for zone in ('"../../etc/passwd"', '"Europe"', '"Asia/Tokyo"', '"\\u0000"', "7", '{"a": []}'):
            await echo.assert_arrives(
                "stored", text % zone, Meeting(datetime.fromisoformat(in_paris.starts.isoformat()))
            )
        meeting = {"starts": "2030-07-01T09:00:00Z", "seats": 9}
        for extra in agendas:
            await echo.each_way(extra, json.dumps({"first": meeting, "others": {"seats": [1, meeting]}, "size": 5}))
            assert [(one.first.seats, one.others["seats"][1].seats, one.size) for one in echo.got] == [(0, 0, 2)] * 4
        await echo.assert_refused("forbid", json.dumps({"first": meeting | {"saets": 1}}))


@pytest.mark.slow
@simulated
@pytest.mark.loses_data_on_purpose
async def test_a_route_takes_each_answer_of_a_route_of_the_same_type(network, seed):
    rng, service = random.Random(seed), Service("forms")

    def declare(name, drawn):
        @service.on(f"get_{name}")
        async def get(request: Request) -> drawn.hint:
            return drawn.value(rng)

        @service.on(f"put_{name}")
        async def put(request: Request, value: drawn.hint) -> None: ...

    meetings = Drawn(Meeting, lambda rng: Meeting(datetime(2030, rng.randint(1, 12), 1, tzinfo=rng.choice(ZONES[2:]))))
    for name in range(50):
        declare(name, draw_type(rng, depth=2) if name else meetings)
    echo, taken = Echo({}), []
    echo.service = service
    async with echo.served(network):
        for name in [*range(50)] * 3:
            got = await echo.web.post(f"/forms/get_{name}", {})
            # pydantic writes no bytes that are not UTF-8. JSON has no infinite number, so input must not have one.
            if got.status == 200 and b"Infinity" not in got.body:
                put = await echo.web.post(f"/forms/put_{name}", b'{"value": %b}' % got.body)
                assert put.status == 200, (got.body, put.body)
                taken.append(got.body)
    assert len(taken) > 120
    assert all(any(part in body for body in taken) for part in (b'"$zones"', b'"seats"'))


class Backwards(dict):
    def __iter__(self):
        return reversed(self.keys())


class BackwardsList(list):
    def __iter__(self):
        return reversed(self)


class Rankings(BaseModel):
    untyped: Any
    typed: dict[str, int]
    rows: list[str]


@simulated
async def test_a_subclass_of_a_container_reaches_a_web_client_as_it_iterates(network):
    recent = OrderedDict(a=1, b=2)
    recent.move_to_end("a")
    rankings = {"ordered": recent, "backwards": Backwards(a=1, b=2)}
    echo = Echo({})

    @echo.service.on("plain")
    async def plain(request: Request, name: str) -> list[Any]:
        return [rankings[name], rankings[name], BackwardsList("ab")]

    @echo.service.on("model")
    async def model(request: Request, name: str) -> Rankings:
        return Rankings.model_construct(untyped=rankings[name], typed=rankings[name], rows=BackwardsList("ab"))

    async with echo.served(network):
        for name in rankings:
            parts = (await echo.web.post("/echo/plain", {"name": name})).json
            parts += (await echo.web.post("/echo/model", {"name": name})).json.values()
            assert [list(part) for part in parts] == [["b", "a"]] * 6
