"""Contracts, routes and typed calls keep their promises when several handlers share a command."""

import itertools
import math
import re
from collections.abc import AsyncIterator
from typing import NamedTuple

import pytest
import trio
from fastapi import FastAPI
from hypothesis import given
from hypothesis import strategies as st

from swimring import CallError, Channel, ConfigError, InvalidRequest, Reminder, Request, Service, asgi
from swimring.asgi.generated_routes import heavy_input
from swimring.asgi.program_state import publish
from swimring.codec import decode, encode
from swimring.recipes import Topics
from swimring.service import Dispatcher, contract_review, contract_source
from swimring.testing import open_sim_cluster, run_simulation
from tests.support.suite.hypothesis_profiles import examples
from tests.support.values.written_contracts import check, contract_of, imported, program, routes_on
from tests.support.web.asgi_program import RunningProgram, running_program

pytestmark = pytest.mark.slow

VALUES = {"guest": ["child", "staff"], "size": [1, 2]}
TYPES = {"guest": "str", "size": "int"}
RESULTS = {"int": 1, "str": "one"}


class Handler(NamedTuple):
    literals: tuple
    parameters: tuple
    """Each name, with whether it is required."""
    result: str
    is_internal: bool = False

    @property
    def source(self):
        parameters = [f"{name}: {TYPES[name]}{' = None' * (not is_required)}" for name, is_required in self.parameters]
        return (
            f"{'@app.internal' * self.is_internal}\n@app.on({ {'cmd': 'price', **dict(self.literals)} })\n"
            f"async def price({', '.join(['request: Request', *['*'] * bool(parameters), *parameters])})"
            f" -> {self.result}:\n ran.append({self.literals})\n return {RESULTS[self.result]!r}"
        )


def some_of(choices):
    """Return a strategy for the items of a map with some of the keys of ``choices``, each with one of its values."""
    optional = {name: st.sampled_from(values) for name, values in choices.items()}
    return st.fixed_dictionaries({}, optional=optional).map(lambda chosen: tuple(sorted(chosen.items())))


def all_of(choices):
    for values in itertools.product(*([None, *values] for values in choices.values())):
        yield {name: value for name, value in zip(choices, values, strict=True) if value is not None}


BOTH = (("guest", False), ("size", False))
PARAMETERS = st.just(BOTH) | some_of(dict.fromkeys(VALUES, (False, True)))
HANDLERS = st.builds(Handler, some_of(VALUES), PARAMETERS, st.sampled_from(["int", "int", "str"]), st.booleans())
SERVICES = st.lists(HANDLERS, min_size=1, max_size=4, unique_by=lambda handler: handler.literals)


@st.composite
def changes(draw):
    """Draw a service, and the same after a handler is added, removed, moved or replaced."""
    old = draw(SERVICES)
    new = list(old)
    kind = draw(st.sampled_from(["add", "remove", "move", "replace"]))
    place = draw(st.integers(0, len(old) - (kind != "add")))
    taken = None if kind == "add" else new.pop(place)
    if kind == "move":
        new.insert(draw(st.integers(0, len(new))), taken)
    elif kind != "remove":
        new.insert(place, draw(HANDLERS.filter(lambda one: all(one.literals != other.literals for other in new))))
    return old, new


def module_of(handlers):
    head = "from swimring import Request, Service\napp = Service('s')\nran = []"
    return imported("\n".join([head, *(handler.source for handler in handlers)]))


def gets_result(module, endpoint, arguments):
    """Return whether a typed call gets a result of its type, by the steps of the caller and of the node."""
    try:
        bound = Dispatcher([module.app]).match(decode(encode(endpoint.message((), arguments))))
        with pytest.raises(StopIteration) as end:
            bound.invoke(Request()).send(None)
        endpoint.load_result(end.value.value)
    except CallError:
        return False
    return True


def unreported_harm(change):
    old, new = map(module_of, change)
    contract = contract_of(old)
    if check(contract, new) != ([], []):
        return []
    calls = itertools.product(contract.api.endpoints, all_of(VALUES))
    harm = [call for call in calls if gets_result(old, *call) and not gets_result(new, *call)]
    patterns = {endpoint.__name__: endpoint.pattern for endpoint in contract.api.endpoints}
    next_contract = contract_of(new).api.endpoints
    return harm + [one for one in next_contract if patterns.get(one.__name__, one.pattern) != one.pattern]


@examples(100)
@given(changes())
def test_a_change_that_passes_the_check_keeps_each_result_and_each_name(change):
    assert unreported_harm(change) == []


@examples(20)
@given(SERVICES)
def test_a_service_passes_the_check_of_its_own_contract(handlers):
    module = module_of(handlers)
    assert check(contract_of(module), module) == ([], [])


GENERAL = Handler((), BOTH, "int")
CHILD = Handler((("guest", "child"),), BOTH, "int")
LARGE = Handler((("size", 2),), BOTH, "str")


@pytest.mark.parametrize(
    ("old", "new", "text"),
    [
        ([GENERAL], [CHILD, GENERAL], "the next contract gives its name"),
        ([GENERAL], [GENERAL, LARGE], "result: in the special case"),
        ([GENERAL], [GENERAL, CHILD._replace(parameters=())], "argument size: in the special case"),
        ([Handler((), (), "int"), CHILD._replace(parameters=())], [Handler((), (), "int")], "argument guest"),
    ],
)
def test_the_law_fails_without_each_finding(monkeypatch, old, new, text):
    problems, warnings = check(contract_of(module_of(old)), module_of(new))
    assert text in str(problems + warnings)
    monkeypatch.setattr(contract_review, "_doubts_of_cases", lambda *_: ())
    monkeypatch.setattr(contract_review, "_as_received", lambda declared, _: declared)
    assert unreported_harm((old, new))


@pytest.mark.parametrize(
    ("literal", "hint", "fits"),
    [
        ("2026-12-24", "date", True),
        ("2026-12-24", "RootModel[date]", True),
        ("UTC", "ZoneInfo", True),
        ("child", "Literal['child', 'adult']", True),
        ("child", "Literal['adult']", False),
        ("child", "int", False),
        (3, "Annotated[int, Field(gt=0)]", True),
        (0, "Annotated[int, Field(gt=0)]", False),
        ("child", "Annotated[str, Field(min_length=1)]", True),
        (3, "float", True),
        (1, "Flag('Days', 'SATURDAY SUNDAY')", True),
        (4, "Flag('Days', 'SATURDAY SUNDAY')", False),
        (math.inf, "float", True),
        (math.inf, "int | None", False),
        (None, "float", False),
        (1.5, "Annotated[float, Field(allow_inf_nan=False)]", True),
        (math.inf, "Annotated[float, Field(allow_inf_nan=False)]", False),
        (0.3, "Annotated[float, Field(multiple_of=0.1)]", True),
        (0.35, "Annotated[float, Field(multiple_of=0.1)]", False),
    ],
)
def test_a_special_case_may_move_into_a_general_handler_that_takes_its_literal(literal, hint, fits):
    special = f"@app.on({ {'cmd': 'price', 'of': literal} })\nasync def price(request: Request) -> int: ..."
    old = program("from math import inf", "api = app", special)
    contract = old if literal == math.inf else contract_of(old)  # a written contract leaves an infinity out
    for parameter in "of", "**rest":
        general = f"@app.on('price')\nasync def price(request: Request, {parameter}: {hint}) -> int: ..."
        new = program("from datetime import date", "from zoneinfo import ZoneInfo", general)
        for runs_validators in False, True:
            problems, _warnings = check(contract, new, runs_validators=runs_validators)
            assert (problems == []) == fits


@pytest.mark.parametrize(
    ("condition", "parameter"),
    [
        ("8", "of: IntFlag('Days', 'SATURDAY SUNDAY')"),
        ("1", "of: complex"),
        ("{'role': 'staff'}", "of: User | None = None"),
        ("{'role': 'staff'}", "**rest: User"),
    ],
)
def test_a_special_case_may_move_if_no_schema_shows_that_its_values_fit(condition, parameter):
    special = f"@app.on({{'cmd': 'price', 'of': {condition}}})\nasync def price(request: Request) -> int: ..."
    general = f"@app.on('price')\nasync def price(request: Request, {parameter}) -> int: ..."
    new = program("from enum import IntFlag", "class User(BaseModel): role: str", general)
    problems, _warnings = check(program("api = app", special), new, runs_validators=True)
    assert problems == []


def test_a_removed_special_case_with_a_condition_fails_if_nothing_takes_its_field():
    old = program("api = app", "@app.on({'cmd': 'price', 'of': str})\nasync def price(request: Request) -> int: ...")
    problems, _warnings = check(old, program("@app.on('price')\nasync def price(request: Request) -> int: ..."))
    assert "the handler does not take it" in str(problems)


@pytest.mark.parametrize(
    ("literal", "hint"), [("3", "Days"), ("1", "Decimal"), ("0", "timedelta"), ("float('inf')", "float")]
)
def test_an_unchanged_special_case_passes_if_no_schema_shows_that_its_literal_fits(literal, hint):
    shop = program(f"""
        from datetime import timedelta
        class Days(Flag): SATURDAY = 1; SUNDAY = 2
        @app.on("price")
        async def price(request: Request, of: {hint}) -> int: ...
        @app.on({{"cmd": "price", "of": {literal}}})
        async def special(request: Request, of: {hint}) -> int: ...
    """)
    assert check(contract_of(shop), shop) == ([], [])


def test_a_contract_says_why_it_leaves_a_handler_out():
    patterns = "{'cmd': 'add', 'count': int}", "{'kind': 'order'}"
    source = contract_source(program(*(f"@app.on({one})\nasync def f(request) -> None: ..." for one in patterns)).app)
    assert re.findall("since it has (.*?):", source) == ["a condition that is no literal", "no fixed command"]


def test_a_check_of_a_released_service_names_the_modules_that_both_share():
    models = program("@dataclass\nclass Stock: count: int")
    released = program(f"from {models.__name__} import Stock\n@app.on('get')\nasync def get(request) -> Stock: ...")
    assert contract_review.ContractReview(released.app).unrecorded == {models.__name__}


# ---------------------------------------------------------------------------------------------------------- routes


async def child():
    return "child"


@examples(8)
@given(
    st.lists(HANDLERS.filter(lambda one: one.literals), max_size=4, unique_by=lambda one: one.literals), st.booleans()
)
def test_routes_of_a_whole_service_refuse_exactly_the_internal_cases_that_a_visitor_selects(cases, has_given):
    module = module_of([*(case._replace(parameters=BOTH, result="int") for case in cases), GENERAL])
    server = {"guest": child} if has_given else {}
    closed = [case.literals for case in cases if case.is_internal and server.keys().isdisjoint(dict(case.literals))]
    web = FastAPI()
    web.include_router(asgi.routes(module.app, given=server))

    async def main():
        async with open_sim_cluster() as cluster:
            (one,) = await cluster.start(1, module.app)
            async with publish(None, one.node) as state:
                for fields in all_of({name: values for name, values in VALUES.items() if name not in server}):
                    await one.node.request({"ns": "s", "cmd": "price", **fields, **dict.fromkeys(server, "child")})
                    selected = module.ran.pop()
                    answer = await RunningProgram(web, state).post("/s/price", fields)
                    assert (answer.status, module.ran) == ((400, []) if selected in closed else (200, [selected]))
                    module.ran.clear()

    run_simulation(main, seed=0)


def shop():
    app = Service("shop")

    @app.on("price")
    async def price(request: Request, guest: str = "") -> int:
        return 300

    @app.on("prices")
    async def prices(request: Request, guest: str = "") -> AsyncIterator[int]:
        yield 300

    @app.on("haggle")
    async def haggle(channel: Channel[int, int], guest: str = "") -> int:
        return 300

    return app, [price, prices, haggle]


@pytest.mark.parametrize("condition", [{"guest": "staff"}, {"guest": lambda guest: guest == "staff"}, {"key": "staff"}])
async def test_each_kind_of_route_refuses_a_case_that_is_declared_after_its_first_request(
    cluster, monkeypatch, condition
):
    app, handlers = shop()
    web = FastAPI()
    web.include_router(asgi.routes(app))
    (one,) = await cluster.start(1, app)

    async def refusals(name):
        url = f"?key={name}&guest={name}"
        async with visitor.connect("WS", f"/shop/haggle{url}") as socket:
            answers = [await socket.receive(), (await visitor.fetch("GET", f"/shop/prices{url}")).body]
        answers.append((await visitor.post(f"/shop/price?key={name}", {"guest": name})).body)
        with monkeypatch.context() as heavy:
            heavy.setattr(heavy_input, "_LARGE", 0)
            heavy.setattr(heavy_input, "_SLOW", -1)
            heavy.setattr(handlers[0], "runs_program_code", True)
            answers.append((await visitor.post(f"/shop/price?key={name}", {"guest": name})).body)
        return ["not open to web clients" in str(answer) for answer in answers]

    async with publish(None, one.node) as state:
        visitor = RunningProgram(web, state)
        assert not any(await refusals("staff"))
        for handler in handlers:
            app.internal(app.on({"cmd": handler.cmd, **condition})(handler))
        assert all(await refusals("staff"))
        assert not any(await refusals("ada"))


async def test_a_listed_handler_leads_to_its_internal_case_only_through_given(cluster):
    app, (price, *_) = shop()

    @app.internal
    @app.on({"cmd": "price", "guest": "child"})
    async def for_children(request: Request) -> int:
        return 100

    web = FastAPI()
    web.include_router(asgi.routes(*app.public_endpoints))
    web.include_router(asgi.routes(price, given={"guest": child}), prefix="/given")
    (one,) = await cluster.start(1, app)
    async with running_program(web), publish(None, one.node) as state:
        assert (await RunningProgram(web, state).post("/shop/price", {"guest": "child"})).status == 400
        assert (await RunningProgram(web, state).post("/given/shop/price")).json == 100


@pytest.mark.parametrize("field", ["guest", "key"])
async def test_the_node_refuses_an_internal_case_that_a_client_selects_through_a_contract(cluster, field):
    (app, (price, *_)), api = shop(), Service("shop", contract=True)
    api.on("price")(price.function)

    @app.internal
    @app.on({"cmd": "price", field: "child"})
    async def for_children(request: Request, guest: str = "") -> int:
        return 100

    (one,) = await cluster.start(1, app)
    async with routes_on(one.node, api=api) as chosen, routes_on(one.node, api=api, given={field: child}) as given:
        assert (await chosen.post("/api/shop/price?key=child", {"guest": "child"})).status == 400
        assert (await chosen.post("/api/shop/price?key=ada", {"guest": "ada"})).json == 300
        assert (await given.post("/api/shop/price")).json == 100


@pytest.mark.parametrize(("names", "status"), [(["key"], 400), (["key", "topic"], 200), (["topic"], 200), ([], 200)])
async def test_the_node_refuses_a_contract_of_topics_whose_route_gives_only_the_key(cluster, names, status):
    news = Topics("news", str)
    (one,) = await cluster.start(1, news)
    body = {"payload": "hello"} if "topic" in names else {"payload": "hello", "topic": "ada"}
    async with routes_on(
        one.node, api=imported(contract_source(news, [])).api, given=dict.fromkeys(names, child)
    ) as web:
        assert (await web.post("/api/news/send", body)).status == status


@pytest.mark.parametrize(
    ("lines", "public"),
    [
        (["internal", "a", "b", "c"], []),
        (["a", "internal", "b", "c"], ["a"]),
        (["internal", {"cmd": "a", "guest": "staff"}, "a"], ["a"]),
        (["internal", {"cmd": "a", "guest": "staff"}, {"cmd": "a", "guest": "chef"}], []),
    ],
)
def test_internal_covers_the_names_below_it_but_not_the_command_of_its_special_case(lines, public):
    async def handler(request: Request, guest: str = "") -> None: ...

    app = Service("shop")
    for line in reversed(lines):
        handler = app.internal(handler) if line == "internal" else app.on(line)(handler)
    assert [endpoint.cmd for endpoint in app.public_endpoints] == public


def test_an_internal_handler_of_a_contract_stays_internal_and_cannot_be_listed():
    async def reset(request: Request) -> None: ...

    api, app = Service("shop", contract=True), Service("shop")
    made = app.implements(api.internal(api.on("reset")(reset)))(reset)
    assert not app.public_endpoints
    with pytest.raises(ConfigError, match=r"remove @app\.internal"):
        asgi.routes(made)


# ----------------------------------------------------------------------------------------------------- typed calls


async def test_a_typed_call_runs_a_handler_with_a_pattern_of_keys_if_its_key_fits(cluster):
    app = Service("chat")

    @app.on({"cmd": "get", "key": re.compile(r"^\d+$")})
    async def get_user(request: Request) -> str:
        return "a user"

    @app.on("get")
    async def get(request: Request) -> str:
        return "anything"

    (one,) = await cluster.start(1, app)
    assert await one.node.call(get_user, 7) == "a user"
    assert (await one.node.call_many(get_user, ["8"]))["8"].value == "a user"
    for key, reason in ("room", "key is not"), (None, "key is missing"):
        with pytest.raises(InvalidRequest, match=reason):
            await one.node.call(get_user, key)


async def test_a_pattern_for_all_commands_takes_no_reminder(cluster):
    app = Service("plans")
    plans = app.own_keys(int, replicas=0)
    ran = []

    @plans.on_reminder("expire", once=False)
    async def expire(request: Request, reminder: Reminder) -> None:
        ran.append("expire")

    @app.on({"cmd": str, "key": re.compile("^trial:")})
    async def any_command(request: Request) -> None:
        ran.append(request.message["cmd"])
        await plans.of(request).remind("expire", after=1)

    (one,) = await cluster.start(1, app)
    await one.node.request({"ns": "plans", "cmd": "reminder of tea", "key": "trial:ada"})
    await trio.sleep(5)
    assert ran == ["reminder of tea", "expire"]
