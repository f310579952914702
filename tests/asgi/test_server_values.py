"""A value that only the server has never reaches a visitor through an error, nor the dashboard without its token.

Each cell lets a marked value fail a type check in one way, at one place, behind one kind of route. One rule judges all:
the request fails, and nothing that is sent has the mark.
"""

import json
import logging
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from dataclasses import dataclass, replace
from typing import Annotated, Any, Literal

import pydantic
import pytest
import trio
from fastapi import Depends, FastAPI

from swimring import Channel, InvalidRequest, Request, Service, asgi
from swimring.admin.http import AdminRoutes
from swimring.admin.http.http_types import HttpRequest
from swimring.asgi.generated_routes import problems
from swimring.asgi.program_state import publish
from swimring.recipes import Step, WorkflowRun, Workflows
from tests.support.simulation.simulated_nodes import nodes_at, simulated
from tests.support.web.asgi_program import RunningProgram

pytestmark = [pytest.mark.slow, pytest.mark.loses_data_on_purpose, pytest.mark.crashes_on_purpose]

MARK = "4111414141"


@dataclass
class Account:
    number: str

    def __post_init__(self):
        float.fromhex(self.number)


def spoilt_account():
    account = Account("1")
    account.number = f"x{MARK}"
    return account


class Card(pydantic.BaseModel):
    kind: Literal["visa"]


MISFITS = {
    "bytes": (str, MARK.encode()),
    "number": (str, int(MARK)),
    "choice": (Literal["a", "b"], MARK),
    "key of a map": (dict[str, int], {f"a: {MARK}": "one"}),
    "words of an error": (int, f", allowed is {MARK}"),
    "field of a model": (Card, Card.model_construct(kind=MARK)),
}
"""For each way to fail, an annotation and a value."""
REFUSED_INPUTS = {
    "constraint": (Annotated[str, pydantic.Field(max_length=3)], MARK),
    "message of a constructor": (Account, spoilt_account()),
    "no unicode": (str, f"{MARK}\ud800"),
}
"""These fail only as input, or only when they are encoded."""
KINDS = ("post", "events", "socket")


def ways_of(ways):
    """Return these ways as parameters. Those that resemble another one run only in the release check."""
    in_ci = {"bytes", "key of a map", "words of an error", "message of a constructor"}
    return [way if way in in_ci else pytest.param(way, marks=pytest.mark.release) for way in ways]


def service_with(hint, value):
    """Return a service with a handler for each place of the wrong value and each kind of route."""
    app = Service("shop")
    states = app.own_keys(list[hint], replicas=1)

    @app.on("inner")
    async def inner(request: Request, secret: hint) -> None: ...

    @app.on("inner_channel")
    async def inner_channel(channel: Channel[hint, None]) -> None:
        async for _ in channel:
            pass

    @app.on("inner_result")
    async def inner_result(request: Request) -> hint:
        return value

    @app.on("store", once=True)
    async def store(request: Request) -> None:
        states.of(request).state.append(value)

    async def send_item(node):
        async with node.open(inner_channel) as call:
            await call.send(value)
            await call.result()

    places = {
        "call": lambda node: node.call(inner, "other", value),
        "message": lambda node: node.request({"ns": "shop", "cmd": "inner", "key": "other", "secret": value}),
        "item": send_item,
        "state": lambda node: node.call(store, "other"),
        "answer": lambda node: node.call(inner_result),
    }
    for place, fail in places.items():
        add_routes_of(app, place, fail)

    @app.on("given_post", once=True)
    async def given_post(request: Request, user: hint) -> None: ...

    @app.on("given_events")
    async def given_events(request: Request, user: hint) -> AsyncIterator[None]:
        yield

    @app.on("given_socket")
    async def given_socket(channel: Channel[None, None], user: hint) -> None: ...

    @app.on("result_events")
    async def result_events(request: Request) -> AsyncIterator[hint]:
        yield value

    @app.on("result_socket")
    async def result_socket(channel: Channel[None, hint]) -> None:
        await channel.send(value)

    async def calling(mesh: Annotated[Any, Depends(asgi.mesh)]):
        await mesh.call(inner, "other", value)

    async def user():
        return value

    app.on("result_post")(inner_result)
    web = FastAPI()
    web.include_router(asgi.routes(app, given={"user": user}, any_key=True), dependencies=[Depends(user)])
    web.include_router(asgi.routes(inner_result, any_key=True), prefix="/guarded", dependencies=[Depends(calling)])
    return app, web, places


def add_routes_of(app, place, fail):
    @app.on(f"{place}_post")
    async def post(request: Request) -> None:
        await fail(request.node)

    @app.on(f"{place}_events")
    async def events(request: Request) -> AsyncIterator[None]:
        yield await fail(request.node)

    @app.on(f"{place}_socket")
    async def socket(channel: Channel[None, None]) -> None:
        await fail(channel.request.node)


@asynccontextmanager
async def serving(network, app, web, nodes=1):
    admin = AdminRoutes()
    async with nodes_at(network, "abc"[:nodes], app, instruments=admin.instruments) as (first, *_):
        admin.attach(first)
        async with publish(None, first) as state:
            yield RunningProgram(web, state), admin


async def all_sent(program, kind, url, **headers):
    if kind == "post":
        return (await program.post(url, {}, **headers)).body.decode()
    if kind == "events":
        return (await program.fetch("GET", url)).body.decode()
    async with program.connect("WS", url) as socket:
        return str([message async for message in socket.messages])


async def dashboard(admin):
    views = ["cluster", "timeline", "keys", "running", "node", "runs", "inspect"]
    requests = [HttpRequest(method="GET", path=f"/api/{view}") for view in views]
    for cmd in "inner", "store", "inner_result", "call_post":
        requests.append(HttpRequest(method="GET", path="/api/handler", query={"ns": "shop", "cmd": cmd}))
    return "".join([(await admin.respond(request)).body.decode() for request in requests])


async def cells_with_mark(network, way, nodes=1):
    app, web, places = service_with(*(MISFITS | REFUSED_INPUTS)[way])
    checked = [*places, "given", "result"] if way in MISFITS else ["call", "given"]
    sent = {}
    async with serving(network, app, web, nodes) as (program, admin):
        for place in checked:
            for kind in KINDS:
                sent[place, kind] = await all_sent(program, kind, f"/shop/{place}_{kind}?key=k")
        sent["named write"] = await all_sent(program, "post", "/shop/given_post?key=k", idempotency_key="1")
        if way in MISFITS:
            sent["dependency"] = await all_sent(program, "post", "/guarded/shop/inner_result")
        assert [cell for cell, text in sent.items() if "maybe_executed" not in text] == [], "these have not failed"
        await trio.sleep(3)
        sent["dashboard"] = await dashboard(admin)
    return [cell for cell, text in sent.items() if MARK in text]


@pytest.mark.parametrize("nodes", [1, pytest.param(3, marks=pytest.mark.release)])
@pytest.mark.parametrize("way", ways_of(MISFITS | REFUSED_INPUTS))
@simulated
async def test_no_error_shows_a_value_of_the_server(network, way, nodes):
    assert await cells_with_mark(network, way, nodes) == []


@simulated
async def test_the_law_fails_if_routes_pass_the_text_on(network, monkeypatch):
    monkeypatch.setattr(problems, "is_worded_by_swimring", lambda _reason: False)
    found = await cells_with_mark(network, "bytes")
    assert {(place, kind) for place in ("call", "item", "given") for kind in KINDS} <= set(found)


@pytest.mark.parametrize("way", ways_of(MISFITS))
async def test_no_run_shows_the_value_of_a_step(cluster, way):
    hint, value = MISFITS[way]
    orders = Workflows("orders")

    async def read_account(step: Step) -> hint:
        return value

    @orders.workflow("stuck")
    async def stuck(run: WorkflowRun) -> None:
        await run.step(read_account)

    @orders.workflow("returning")
    async def returning(run: WorkflowRun) -> hint:
        return value

    @orders.on("inner", idempotent=True)
    async def inner(request: Request, secret: hint) -> None: ...

    @orders.workflow("calling")
    async def calling(run: WorkflowRun) -> None:
        await run.call(inner, "other", value)

    web = FastAPI()
    web.include_router(asgi.routes(orders, any_key=True))
    (one,) = await cluster.start(1, orders)
    admin = AdminRoutes()
    admin.attach(one.node)
    async with publish(None, one.node) as state:
        program = RunningProgram(web, state)
        for name in "stuck", "returning", "calling":
            await program.post(f"/orders/{name}?key={name}", {})
            await trio.sleep(15)
            status = await all_sent(program, "post", f"/orders/status?key={name}")
            assert json.loads(status)["problem"] == "" != (await orders.status(one.node, name)).problem
            assert MARK not in status + await all_sent(program, "post", f"/orders/{name}?key={name}")
            async with program.connect("GET", f"/orders/watch?key={name}") as events:
                assert MARK not in str(await events.event())
        page = await dashboard(admin)
    assert "read_account" in page
    assert MARK not in page


@simulated
async def test_a_visitor_still_reads_what_is_wrong_and_the_log_has_a_line(network, caplog):
    app = Service("shop")

    @app.on("page", schema={"properties": {"size": {"maximum": 9}}})
    async def page(request: Request, number: Annotated[int, pydantic.Field(gt=0)] = 1, size: int = 1) -> None: ...

    @app.on("front")
    async def front(request: Request, number: int) -> None:
        await request.node.call(page, None, number - 1)

    web = FastAPI()
    web.include_router(asgi.routes(app))
    caplog.set_level(logging.INFO, "swimring.asgi")
    async with serving(network, app, web) as (program, _admin):
        own = await program.post("/shop/page", {"size": 77})
        assert not [record for record in caplog.records if record.name == "swimring.asgi"]
        passed_on = await program.post("/shop/front", {"number": -1})
    assert (own.status, passed_on.status) == (400, 400)
    assert "77" in own.json["detail"]
    assert passed_on.json["detail"].startswith("shop:page: number: a value does not fit, allowed is int")
    assert [record.event for record in caplog.records if record.name == "swimring.asgi"] == ["asgi.call_failed"]


@simulated
async def test_a_handlers_own_refusal_stays_whatever_its_words(network, caplog):
    app = Service("shop")
    refusals = ["visa has expired", "size: found 12, allowed is 1 to 9 (see the menu)", "key: found in no list"]

    @app.on("pay")
    async def pay(request: Request, case: int) -> None:
        raise InvalidRequest(refusals[case])

    web = FastAPI()
    web.include_router(asgi.routes(app))
    caplog.set_level(logging.INFO, "swimring.asgi")
    async with serving(network, app, web) as (program, _admin):
        answers = [await program.post("/shop/pay", {"case": case}) for case in range(len(refusals))]
    assert [answer.json["detail"] for answer in answers] == refusals
    assert not [record for record in caplog.records if record.name == "swimring.asgi"]


def with_at_sign(text):
    if "@" not in text:
        raise ValueError("an address needs an @")
    return text


@simulated
async def test_a_visitor_reads_why_another_handler_has_refused_its_own_value(network):
    app = Service("shop")
    address = Annotated[str, pydantic.AfterValidator(with_at_sign)]

    @app.on("mail")
    async def mail(request: Request, to: address = "a@b", copies: dict[str, address] | None = None) -> None: ...

    @app.on("invite")
    async def invite(request: Request, account: Account) -> None:
        await request.node.call(mail, None, account.number)

    @app.on("copy")
    async def copy(request: Request, to: str) -> None:
        await request.node.call(mail, None, copies={MARK: to})

    @app.on("follow")
    async def follow(request: Request, to: str) -> AsyncIterator[None]:
        yield await request.node.call(mail, None, to)

    @app.on("talk")
    async def talk(channel: Channel[None, None], to: str) -> None:
        await channel.request.node.call(mail, None, to)

    web = FastAPI()
    web.include_router(asgi.routes(app))
    async with serving(network, app, web) as (program, _admin):
        answers = [
            (await program.post("/shop/invite", {"account": {"number": "ada"}})).json["detail"],
            (await program.post("/shop/copy", {"to": "ada"})).json["detail"],
            await all_sent(program, "events", "/shop/follow?to=ada"),
            await all_sent(program, "socket", "/shop/talk?to=ada"),
        ]
    for answer in answers:
        assert "ada" in answer
        assert "an address needs an @" in answer
        assert MARK not in answer


@simulated
async def test_no_error_shows_an_argument_that_middleware_has_added(network):
    app = Service("shop")

    @app.middleware
    async def add_tenant(request: Request, call_next):
        return await call_next(replace(request, message={**request.message, "tenant": int(MARK)}))

    @app.on("list")
    async def list_all(request: Request, tenant: str = "") -> None: ...

    web = FastAPI()
    web.include_router(asgi.routes(app))
    async with serving(network, app, web) as (program, _admin):
        answer = await program.post("/shop/list", {})
    assert answer.json["detail"] == "shop:list: tenant: a value does not fit, allowed is str"
