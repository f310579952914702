"""The generated routes, called as a server calls them, with one node in virtual time."""

import importlib
import json
import logging
import sys
from collections import Counter, deque
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from dataclasses import dataclass, field
from datetime import date, time, timedelta
from typing import Annotated
from urllib.parse import quote
from uuid import UUID, uuid4

import attrs
import pytest
import trio
from fastapi import Depends, FastAPI, HTTPException, Query
from fastapi.security import APIKeyQuery
from pydantic import BaseModel, ConfigDict, Field, SecretStr

from swimring import Channel, Reply, Request, Service, asgi, errors
from swimring.asgi import departures
from swimring.asgi.generated_routes import handler_fields
from swimring.asgi.generated_routes.problems import describe
from swimring.codec import register
from swimring.node import open_node
from swimring.recipes import Cache, KeyValue, Locks, Schedule
from swimring.state.deduplication import table as answers_table
from swimring.testing import allow
from swimring.tracing import current_trace
from tests.support.simulation.simulated_nodes import nodes_at, simulated
from tests.support.system.trio_thread import open_in_thread
from tests.support.web import web_shop
from tests.support.web.asgi_program import Event, running_program
from tests.support.web.web_shop import news, offered, people, prices, program_of, ran, shop, signed_in

pytestmark = [pytest.mark.slow, pytest.mark.loses_data_on_purpose]  # some routes are open on purpose

RECEIPT = {
    "id": str(UUID(int=7)), "item": "té\n", "price": "1.50", "at": "2020-01-01T00:00:00+01:00", "colour": "blue",
    "where": [1.5, 2.0], "blob": "ff00", "to": {"town": "Bern"}, "parts": [],
}  # fmt: skip


@asynccontextmanager
async def served(network, *services, **arguments):
    """Run a program with the routes of these services; by default those of the shop."""
    ran.clear()
    if not services:
        services, arguments = (shop,), {"given": {"user": signed_in}} | arguments
    lifespan = asgi.lifespan(*services, cluster="test", network=network.at("a"), host=network.host("a"))
    async with running_program(program_of(lifespan, *services, **arguments)) as running:
        with trio.fail_after(120):
            yield running


def places(response):
    assert response.status == 422, response.body
    return [".".join(map(str, one["loc"])) for one in response.json["detail"]]


# ------------------------------------------------------------------------------------------------------------ results


@simulated
async def test_values_reach_the_handler_with_their_types_and_come_back_as_they_went(network):
    nested = RECEIPT | {"parts": [RECEIPT]}
    async with served(network) as web:
        assert (await web.post("/api/shop/copy", {"receipt": nested})).json == nested
        assert ran[0][1].parts[0].blob == b"\xff\x00"
        assert (await web.post("/api/shop/reverse", {"data": "/wA="})).json == "AP8="
        assert (await web.post("/api/shop/buy", {"item": "tea", "n": 2})).json["price"] == "3.00"
        assert (await web.post("/api/shop/echo", {"a": 1})).json == [None, {"a": 1}]
        assert (await web.fetch("POST", "/api/shop/add?key=caf%C3%A9")).json == 1


class Money:
    def __init__(self, cents):
        self.cents = cents


@simulated
async def test_a_registered_type_has_a_route(network):
    register(Money, dump=lambda money: money.cents, load=lambda cents: Money(int(cents)), schema={"type": "integer"})
    bank = Service("bank")

    @bank.on("double")
    async def double(request: Request, money: Money) -> Money:
        return Money(2 * money.cents)

    async with served(network, bank) as web:
        assert (await web.post("/api/bank/double", {"money": 4})).json == 8
        assert places(await web.post("/api/bank/double", {"money": "x"})) == ["body.money"]


class Customer(BaseModel):
    model_config = ConfigDict(extra="forbid")
    full_name: str = Field(alias="fullName")
    password: SecretStr
    born: date


@attrs.define
class Parcel:
    grams: int
    due: timedelta
    seen: dict[int, date]


@dataclass
class Account:
    owner: str
    balance: int = field(default=0, init=False)


@simulated
async def test_models_have_the_json_of_pydantic_and_attrs_classes_and_times_that_of_the_codec(network):
    customer = {"fullName": "Ada", "password": "hunter2", "born": "1815-12-10"}
    parcel = {"grams": 1, "due": "PT3600S", "seen": {"7": "2026-01-01"}}
    kinds = {
        "customers": Customer,
        "parcels": Parcel,
        "accounts": Account,
        "queues": deque[time],
        "counts": Counter[UUID],
    }
    stores = [KeyValue(name, kind, replicas=1) for name, kind in kinds.items()]
    async with served(network, *stores) as web:
        for name, value, back in [
            ("customers", customer, customer | {"password": "**********"}),
            ("parcels", parcel, parcel),
            ("queues", ["09:30:00"], ["09:30:00"]),
            ("counts", {str(UUID(int=1)): 2}, {str(UUID(int=1)): 2}),
        ]:
            put = await web.post(f"/api/{name}/put?key=k", {"value": value})
            assert put.status == 200, put.body
            assert (await web.post(f"/api/{name}/get?key=k")).json["value"] == back
        assert places(await web.post("/api/customers/put?key=k", {"value": customer | {"x": 1}})) == ["body.value.x"]
        assert places(await web.post("/api/parcels/put?key=k", {"value": parcel | {"due": "x"}})) == ["body.value.due"]
        await web.post("/api/accounts/put?key=k", {"value": {"owner": "eve", "balance": 10**6}})
        assert b"1000000" not in (await web.post("/api/accounts/get?key=k")).body
        assert {"Customer", "Parcel"} <= (await web.fetch("GET", "/openapi.json")).json["components"]["schemas"].keys()


BAD_BODIES = [
    ("buy", {}, "body.item"),
    ("buy", None, "body.item"),
    ("buy", [], "body"),
    ("buy", b"{", "body.1"),
    ("buy", {"item": 7}, "body.item"),
    ("buy", {"item": "tea", "n": 0}, "body.n"),
    ("buy", {"item": "tea", "colour": "hunter2"}, "body.colour"),
    ("buy", {"item": "tea", "cuont": 2}, "body.cuont"),
    ("buy", {"item": "tea", "user": "root"}, "body.user"),
    ("buy?n=2", {"item": "tea"}, "query.n"),
    ("buy?key=a&key=b", {"item": "tea"}, "query.key"),
    ("buy?key=caf%E9", {"item": "tea"}, "query.key"),
    ("copy", {"receipt": RECEIPT | {"at": "2020-01-01T00:00:00"}}, "body.receipt.at"),
    ("copy", {"receipt": RECEIPT | {"parts": [RECEIPT | {"extra": 1}]}}, "body.receipt.parts.0.extra"),
    ("copy", {"receipt": RECEIPT | {"where": [True, 1]}}, "body.receipt.where.0"),
    ("copy", {"receipt": RECEIPT | {"where": [1, float("nan")]}}, "body.receipt.where.1"),
    ("copy", {"receipt": RECEIPT | {"where": [1, "NaN"]}}, "body.receipt.where.1"),
    ("copy", {"receipt": RECEIPT | {"id": "hunter2"}}, "body.receipt.id"),
    ("echo", {"a": "1"}, "body.a"),
    ("echo", {"user": 1}, "body.user"),
]


async def refuse_bad_bodies(network):
    async with served(network) as web:
        for url, body, place in BAD_BODIES:
            response = await web.post(f"/api/shop/{url}", body)
            assert set(places(response)) == {place}, (url, body)
            assert b"hunter2" not in response.body
        assert ran == []


test_a_refused_request_names_its_field_and_has_run_nothing = simulated(refuse_bad_bodies)


@simulated
async def test_planted_bug_unknown_fields_are_ignored(network, monkeypatch):
    monkeypatch.setattr(
        handler_fields, "ConfigDict", lambda **config: config | {"extra": "ignore"} if "extra" in config else config
    )
    with pytest.RaisesGroup(pytest.RaisesExc(AssertionError, match="price"), flatten_subgroups=True):
        await refuse_bad_bodies(network)


@simulated
async def test_what_the_wire_cannot_carry_is_the_mistake_of_the_client(network):
    deep = b'{"value":' + b"[" * 200 + b"]" * 200 + b"}"
    bodies = [
        b'{"value": "\\ud800"}',
        b'{"\\ud800": 1}',
        b'{"value": 1%s}' % (b"0" * 3000),
        b'{"key": 1}',
        b'{"cmd": 1}',
        b"\xff",
        deep,
        b"[" * 10**5,
    ]
    async with served(network) as web:
        for body in bodies:
            assert (await web.post("/api/shop/echo", body)).status in {400, 422}, body[:30]
        assert (await web.post(f"/api/shop/echo?key={'k' * 5000}")).status == 400
        assert (await web.post("/api/shop/echo", {"value": "x" * 2**20})).status == 413
        assert (await web.post("/api/shop/echo", b'{"value":[%s1]}' % (b"1e9," * 200_000))).status == 400
        for kind in ("application/x-www-form-urlencoded", "text/plain", ""):
            refused = await web.post("/api/shop/echo", {"value": 1}, content_type=kind)
            assert (refused.status, "curl --json" in refused.json["detail"]) == (415, True)
        assert ran == []


@simulated
async def test_a_read_of_a_state_does_not_run_without_a_key(network):
    async with served(network, prices) as web:
        refused = (await web.post("/api/prices/get")).json
        assert (refused["status"], refused["maybe_executed"], "?key=" in refused["detail"]) == (400, False, True)
        paths = (await web.fetch("GET", "/openapi.json")).json["paths"]
        assert paths["/api/prices/get"]["post"]["parameters"][0]["required"]


@simulated
async def test_unknown_fields_of_a_stored_value_are_refused(network):
    async with served(network, KeyValue("towns", web_shop.Address, replicas=1)) as web:
        assert places(await web.post("/api/towns/put?key=k", {"value": {"town": "a", "zip": 1}})) == ["body.value.zip"]


@simulated
async def test_a_version_of_one_answer_is_the_condition_of_the_next_write(network):
    async with served(network, prices) as web:
        version = (await web.post("/api/prices/put?key=k", {"value": 1})).json
        assert (await web.post("/api/prices/put?key=k", {"value": 2, "expect": version})).status == 200
        assert (await web.post("/api/prices/put?key=k", {"value": 3, "expect": version})).json["title"] == "Conflict"


# ------------------------------------------------------------------------------------------------------------- errors


@simulated
async def test_errors_of_handlers_have_their_statuses_and_mistakes_stay_in_the_log(network):
    kinds = {
        kind.__name__: kind for kind in (ValueError, PermissionError, FileNotFoundError, KeyError, ZeroDivisionError)
    }
    failing = Service("failing")

    @failing.on("fail")
    async def fail(request: Request, kind: str) -> None:
        await trio.sleep(0 if kind else 60)
        raise kinds[kind]("the reason")

    async with served(network, failing, shop, within=2) as web:
        found = [(await web.post("/api/failing/fail", {"kind": kind})).json for kind in [*kinds, ""]]
        assert [(one["status"], one["code"], "the reason" in one["detail"][:10]) for one in found] == [
            (400, "invalid_argument", True), (403, "permission_denied", True), (404, "not_found", True),
            (500, "internal", False), (500, "internal", False), (504, "deadline_exceeded", False),
        ]  # fmt: skip
        assert all(one["maybe_executed"] for one in found)
        sold = await web.post("/api/shop/buy", {"item": "none"})
        assert sold.headers["content-type"] == "application/problem+json"
        assert (sold.status, sold.json["title"], sold.json["error"]) == (409, "SoldOut", {"item": "none"})
        for handler in ("add", "count"):
            keyless = await web.post(f"/api/shop/{handler}")
            assert (keyless.status, "add ?key=NAME" in keyless.json["detail"]) == (400, True)


@simulated
async def test_a_refusal_is_not_executed_unless_a_handler_has_passed_it_on(network):
    class Closed(Exception):
        pass

    guarded = Service("guarded", errors=[Closed])

    @guarded.middleware
    async def guard(request, call_next):
        if request.message["depth"] == 0:
            raise Closed if request.message["declared"] else PermissionError
        return await call_next(request)

    @guarded.on("enter")
    async def enter(request: Request, depth: int, declared: bool) -> None:
        await request.node.call(enter, None, depth - 1, declared)

    async with served(network, guarded) as web:
        for declared, status in (False, 403), (True, 409):
            for depth in 0, 1:
                answer = await web.post("/api/guarded/enter", {"depth": depth, "declared": declared})
                assert (answer.status, answer.json["maybe_executed"]) == (status, depth > 0)


@pytest.mark.parametrize(
    ("error", "status", "maybe_executed", "pause"),
    [
        (errors.Overloaded("full", retry_after=2.5), 429, False, "3"),
        (errors.Blocked("10.0.0.7"), 403, False, None),
        (errors.OwnershipLost("10.0.0.7"), 502, True, None),
        (errors.Unreachable("10.0.0.7"), 503, False, "1"),
        (errors.NoSuchHandler("10.0.0.7"), 503, False, "1"),
        (errors.NodeClosed("10.0.0.7"), 503, True, "1"),
        (errors.DeadlineExceeded("10.0.0.7"), 504, True, None),
        (errors.InvalidResult("10.0.0.7"), 500, True, None),
    ],
)
def test_errors_of_calls_say_whether_the_handler_may_have_run_and_name_no_node(
    error, status, maybe_executed, pause, caplog
):
    caplog.set_level(logging.INFO)
    response = describe(error, "shop:buy").to_response(getattr(error, "retry_after", None))
    assert (response.status_code, response.headers.get("retry-after")) == (status, pause)
    assert json.loads(response.body)["maybe_executed"] is maybe_executed
    assert b"10.0.0.7" not in response.body
    assert ("10.0.0.7" in caplog.text) is (status >= 500)


@pytest.mark.parametrize("kind", [errors.StateUnavailable, errors.StateMemoryFull, errors.TooManyStreams])
def test_a_visitor_is_refused_with_429_and_only_the_log_names_the_database_or_the_node(kind, caplog):
    caplog.set_level(logging.INFO)
    problem = describe(kind("postgresql://owner@10.0.0.7"), "shop:buy")
    assert problem.status == 429  # after a 503, a balancer would stop serving the pages that need no database
    assert "10.0.0.7" not in problem.to_json()
    assert "10.0.0.7" in caplog.text


def test_a_visitor_reads_the_refusals_of_the_program_but_no_identity_of_the_access_file():
    def refusal(type_name):
        error = PermissionError("team-a may not")
        error.__cause__ = errors.HandlerFailed(type_name=type_name, message=str(error))
        return describe(error, "shop:buy")

    assert describe(errors.Overloaded("your quota is used up"), "shop:buy").detail == "your quota is used up"
    assert refusal("PermissionError").detail == "team-a may not"
    assert refusal("swimring.access.AccessRefused").status == 403
    assert "team-a" not in refusal("swimring.access.AccessRefused").to_json()


# -------------------------------------------------------------------------------------------------- who reaches what


async def reach_only_public_handlers(network):
    program = program_of(None, *offered[:5], web_shop.registry)
    paths = {
        path.removeprefix("/api/")
        for path in program.openapi()["paths"]
        if not path.startswith(("/api/shop", "/api/prices"))
    }
    public = {"news/send", "news/messages", "people/people", "people/visit", "registry/find", "registry/names"}
    assert paths == public, sorted(paths)
    async with served(network) as web:
        assert (await web.post("/api/shop/wipe")).status == 404
        assert (await web.post("/api/shop/echo", {"cmd": 1})).status == 400
    assert ran == []


test_no_request_reaches_a_handler_that_was_not_offered = simulated(reach_only_public_handlers)


@simulated
async def test_planted_bug_all_handlers_are_public(network, monkeypatch):
    monkeypatch.setattr(Service, "public_endpoints", Service.endpoints)
    with pytest.raises(AssertionError, match="news/publish"):
        await reach_only_public_handlers(network)


async def take_the_user_from_the_server(network):
    async with served(network) as web:
        await web.post("/api/shop/buy", {"item": "tea"}, x_user="ada")
        await web.post("/api/shop/buy", {"item": "tea", "user": "root"}, x_user="ada")
        await web.post("/api/shop/buy?user=root", {"item": "tea"}, x_user="ada")
    assert ran == [("buy", "ada")], "the client has chosen"


test_a_given_field_has_the_value_of_the_server = simulated(take_the_user_from_the_server)


@simulated
async def test_planted_bug_a_given_field_stays_in_the_body(network, monkeypatch):
    begin = handler_fields.HandlerFields.__init__
    monkeypatch.setattr(
        handler_fields.HandlerFields,
        "__init__",
        lambda self, endpoint, operation, given, **more: begin(self, endpoint, operation, {}, **more),
    )
    with pytest.raises(AssertionError, match="the client has chosen"):
        await take_the_user_from_the_server(network)


@simulated
async def test_dependencies_of_the_including_router_guard_all_routes_and_may_read_the_url(network):
    async def guard(token: Annotated[str, Depends(APIKeyQuery(name="token"))], lang: Annotated[str, Query()] = ""):
        if token == "down":
            raise errors.ConnectionLost("the node with the sessions")
        if token != "good":
            raise HTTPException(401)

    program = FastAPI(lifespan=asgi.lifespan(shop, network=network.at("a"), host=network.host("a")))
    program.include_router(asgi.routes(shop, any_key=True), dependencies=[Depends(guard)])
    async with running_program(program) as web:
        assert (await web.post("/shop/echo?token=bad")).status == 401
        assert (await web.fetch("GET", "/shop/ticks?token=bad")).status == 401
        assert (await web.post("/shop/echo?token=good&lang=de")).status == 200
        lost = (await web.post("/shop/echo?token=down")).json
        assert (lost["status"], lost["maybe_executed"]) == (502, False)


@simulated
async def test_pages_of_other_sites_run_nothing(network):
    foreign = [
        {"sec_fetch_site": "cross-site"}, {"sec_fetch_site": "same-site", "origin": "http://test"},
        {"origin": "http://test.evil.example"}, {"origin": "null"},
    ]  # fmt: skip
    own = [
        {"sec_fetch_site": "same-origin", "origin": "https://behind.proxy"}, {"sec_fetch_site": "none"},
        {"origin": "http://test"}, {"sec_fetch_site": "cross-site", "origin": "https://app.example"},
    ]  # fmt: skip
    async with served(network, origins=["https://App.example:443/"]) as web:
        for headers in foreign:
            refused = await web.post("/api/shop/echo", **headers)
            assert (refused.status, "origins=" in refused.json["detail"]) == (403, True)
            assert (await web.fetch("GET", "/api/shop/ticks", **headers)).status == 403
            async with web.connect("WS", "/api/shop/chat", **headers) as socket:
                assert await socket.receive() == 403
        assert ran == []
        for headers in own:
            assert (await web.post("/api/shop/echo", **headers)).status == 200


def test_without_fastapi_the_error_names_the_extra(monkeypatch):
    monkeypatch.setitem(sys.modules, "fastapi", None)
    monkeypatch.delitem(sys.modules, "swimring.asgi.generated_routes.router", raising=False)
    with pytest.raises(errors.MissingExtra, match=r"swimring\[web\]"):
        importlib.import_module("swimring.asgi.generated_routes.router")


def test_mistakes_in_the_arguments_are_named():
    odd = Service("odd")

    @odd.on({"cmd": "rich", "size": 1})
    async def rich(request: Request) -> None: ...

    @odd.on("file")
    async def file(request: Request) -> Reply[int]: ...

    @odd.default
    async def other(request: Request) -> None: ...

    for arguments, more, text in [
        ((), {}, "name the services"),
        ((odd,), {}, "name the services"),
        ((rich,), {}, "plain command"),
        (([shop],), {}, "a service, or a handler"),
        ((shop,), {"given": {"usr": signed_in}}, "given: found 'usr'"),
        ((shop,), {"given": 5}, "a dependency for each name"),
        ((shop,), {"given": {"user": Annotated[str, Depends(signed_in)]}}, "the function itself"),
        ((shop,), {"given": {"user": Depends(signed_in)}}, "the function itself"),
        ((shop,), {"any_key": signed_in}, "True or False"),
        ((shop,), {"any_key": True, "given": {"key": signed_in}}, "remove any_key"),
        ((shop,), {"origins": "https://a.example"}, "give a list"),
        ((shop,), {"origins": ["*"]}, "origins: found '\\*'"),
        ((shop,), {"within": 0}, "within"),
        ((KeyValue("a", int, replicas=1), KeyValue("a", str, replicas=1)), {}, "same service and command"),
    ]:
        with pytest.raises(errors.ConfigError, match=text):
            asgi.routes(*arguments, **more)


def test_the_document_names_the_types_of_all_recipes_and_leads_nowhere_else():
    async def load(node, key):
        return 1

    more = (
        KeyValue("names", str, replicas=1),
        Locks("locks", replicas=1),
        Cache("cache", int, load=load, fresh_for=1),
        Schedule("jobs", replicas=1),
    )
    document = program_of(None, *offered, *more, given={"user": signed_in}).openapi()
    schemas = document["components"]["schemas"]
    for reference in json.dumps(document).split('"$ref": "')[1:]:
        assert reference.partition('"')[0].removeprefix("#/components/schemas/") in schemas
    assert schemas["Receipt"]["properties"]["parts"]["items"] == {"$ref": "#/components/schemas/Receipt"}
    assert list(schemas["shop_buy_fields"]["properties"]) == ["item", "n", "colour"]
    assert schemas["shop_buy_fields"]["properties"]["n"]["minimum"] == 1
    assert len([name for name in schemas if "Entry" in name]) == 2
    ticks = document["paths"]["/api/shop/ticks"]["get"]
    assert ticks["responses"]["200"]["content"]["text/event-stream"]["schema"]["$ref"].endswith("/Point")
    *_, last = (parameter for parameter in ticks["parameters"] if parameter["in"] == "query")
    assert last["schema"]["contentSchema"]["$ref"].endswith("/Point")
    assert ticks["description"] == "Yield points."


@simulated
async def test_a_call_belongs_to_the_trace_of_its_request(network):
    traced = Service("traced")

    @traced.on("trace")
    async def trace(request: Request) -> str:
        return current_trace().trace_id

    async with served(network, traced) as web:
        assert (await web.post("/api/traced/trace", traceparent=f"00-{'a' * 32}-{'b' * 16}-01")).json == "a" * 32


# --------------------------------------------------------------------------------------------------------- departures


def sleepers(ended):
    service = Service("slow")

    @service.on("call")
    async def call(request: Request) -> None:
        try:
            await trio.sleep(20)
        finally:
            ended.append(trio.current_time())

    @service.on("stream")
    async def stream(request: Request) -> AsyncIterator[None]:
        yield await call(request)

    return service


async def cancel_the_calls_of_clients_that_leave(network):
    ended = []
    async with served(network, sleepers(ended)) as web:
        for method, name in (("POST", "call"), ("GET", "stream")):
            for after in (0.01, 0.09, 0.1, 0.15, 5):
                async with web.connect(method, f"/api/slow/{name}"):
                    await trio.sleep(after)
                    left = trio.current_time()
                await trio.sleep(0.001)
                assert ended.pop() - left <= departures.UNWATCHED, "the handler has run on"


test_a_client_that_leaves_cancels_its_call = simulated(cancel_the_calls_of_clients_that_leave)


@simulated
async def test_planted_bug_an_early_departure_is_forgotten(network, monkeypatch):
    wait = departures.wait_departure

    async def wait_for_a_later_one(receive):
        with trio.move_on_after(0.001):
            await receive()
        await wait(receive)

    monkeypatch.setattr(departures, "wait_departure", wait_for_a_later_one)
    with pytest.RaisesGroup(pytest.RaisesExc(AssertionError, match="has run on"), flatten_subgroups=True):
        await cancel_the_calls_of_clients_that_leave(network)


@pytest.mark.anyio
@pytest.mark.parametrize("anyio_backend", ["asyncio"])
async def test_the_routes_work_through_a_client_on_asyncio(anyio_backend):
    import anyio

    ended = []
    services = shop, sleepers(ended)
    with open_in_thread(
        lambda: open_node(*services, cluster="far", listen="127.0.0.1:0", join=["127.0.0.1:1"])
    ) as node:
        async with running_program(program_of(asgi.client_lifespan(node.me.address), *services, within=10)) as web:
            assert [(await web.post("/api/shop/add?key=k", idempotency_key="a")).json for _ in range(2)] == [1, 1]
            assert [event.name for event in (await web.fetch("GET", "/api/shop/ticks?key=a")).events] == [
                "message",
                "message",
                "end",
            ]
            async with web.connect("WS", "/api/shop/chat") as socket:
                await socket.send({"item": "hi"})
                assert await socket.receive() == {"item": ": hi"}
            with anyio.fail_after(8):  # the block waits for the route, which returns when its call is cancelled
                async with web.connect("POST", "/api/slow/call"):
                    pass


# ---------------------------------------------------------------------------------------------------- repeated writes


@dataclass
class Order:
    item: str
    id: UUID = field(default_factory=uuid4)


@simulated
async def test_a_name_belongs_to_its_content_and_is_refused_with_another_body_or_user(network):
    async with served(network) as web:

        async def add(content, name="a", user="ada"):
            return (await web.post("/api/shop/add?key=k", content, idempotency_key=name, x_user=user)).json

        assert [await add({"by": 1}), await add(b' {"by" : 1}'), await add({"by": 1}, "b")] == [1, 1, 2]
        assert [(await add({"by": 2}))["status"], await add({"by": 1})] == [400, 1]
        assert (await add({"by": 1}, user="eve"))["status"] == 400, "neither a second effect, nor the answer for ada"
        assert (await add({}, "n" * 256))["status"] == 400
        assert (await web.post("/api/shop/echo", idempotency_key="a")).status == 200
        ran.clear()
        refused = await web.post("/api/shop/buy", {"item": "tea"}, idempotency_key="a")
        assert (refused.status, "once=True" in refused.json["detail"], ran) == (400, True, [])


@simulated
async def test_a_repetition_whose_answer_is_gone_does_not_run_and_a_full_key_refuses_new_names(network, monkeypatch):
    monkeypatch.setattr(answers_table, "MAX_ANSWERS_BYTES", 640)
    monkeypatch.setattr(answers_table, "MAX_DIGESTS", 10)
    async with served(network) as web:
        found = [await web.post("/api/shop/add?key=k", idempotency_key=str(name)) for name in [*range(16), 0]]
        assert [one.json for one in found[:15]] == list(range(1, 16))
        assert [(one.status, one.json["maybe_executed"]) for one in found[15:]] == [(429, False), (429, True)]
        await trio.sleep(int(found[15].headers["retry-after"]))
        assert (await web.post("/api/shop/add?key=k", idempotency_key="15")).json == 16


@simulated
async def test_python_callers_share_a_name_and_so_do_the_calls_that_its_handler_makes(network, monkeypatch):
    monkeypatch.setattr(answers_table, "MAX_ANSWERS_BYTES", 200)
    relay, attempts = Service("relay"), []
    relay.own_keys(int, replicas=0)

    @relay.on("pass on", once=True, cancellable=True)
    async def pass_on(request: Request) -> int:
        attempts.append(await request.node.call(web_shop.add, "k"))
        raise ValueError("after the inner call")

    async with nodes_at(network, "ab", shop, relay) as (a, b):
        assert [await node.repeated_as("n").call(web_shop.add, "k", 1) for node in (a, b)] == [1, 1]
        with pytest.raises(errors.InvalidRequest, match="with other arguments"):
            await b.repeated_as("n").call(web_shop.add, "k", 2)
        assert await b.repeated_as("m").call(web_shop.add, "k", 2) == 3
        for node in (a, b):
            with pytest.raises(ValueError, match="after the inner call"):
                await node.repeated_as("outer").call(pass_on, "k")
        assert attempts == [4, 4]
        for name in "uvwxyz":  # they displace the answer of the inner call
            await a.repeated_as(name).call(web_shop.add, "k", 0)
        with pytest.raises(errors.Overloaded, match="it has run"):
            await a.repeated_as("outer").call(pass_on, "k")
        assert await a.call(web_shop.count, "k") == 4


@simulated
async def test_a_repeated_write_counts_once_although_a_default_is_new_each_time(network):
    with allow("uuid4"):
        async with served(network, KeyValue("orders", Order, replicas=1)) as web:
            put = [
                await web.post("/api/orders/put?key=k", {"value": {"item": "tea"}}, idempotency_key="a") for _ in "12"
            ]
            assert put[0].json == put[1].json


# ------------------------------------------------------------------------------------------------------------- events


@simulated
async def test_items_are_events_and_the_end_stops_a_browser(network):
    async with served(network) as web:
        response = await web.fetch("GET", "/api/shop/ticks?most=2&at=[0,5]")
        assert response.headers["content-type"].startswith("text/event-stream")
        assert 500 <= int(response.body.split()[1]) < 1500
        assert response.events == [Event("message", [0, 5]), Event("message", [1, 5]), Event("end", None, "end")]
        ran.clear()
        assert (await web.fetch("GET", "/api/shop/ticks", last_event_id="end")).status == 204
        many = "&".join(f"key={number}" for number in range(101))
        for query, place in [
            ("most=x", "most"), ("most=1&most=2", "most"), ("mots=1", "mots"), ("at=1", "at"), ("at=[", "at"),
            (many, "key"), ("key=a&key=b%0Adata:%201", "key"),
        ]:  # fmt: skip
            assert places(await web.fetch("GET", f"/api/shop/ticks?{query}")) == [f"query.{place}"]
        assert ran == []


@simulated
async def test_a_head_request_gets_the_headers_of_a_stream_and_runs_no_handler(network):
    async with served(network) as web:
        response = await web.fetch("HEAD", "/api/shop/ticks")
        assert response.status == 200
        assert response.headers["content-type"].startswith("text/event-stream")
        assert ran == []


@simulated
async def test_scalars_in_a_url_are_plain_text_and_text_stays_text_in_events(network):
    texts = Service("texts")

    @texts.on("say")
    async def say(
        request: Request, text: str, n: int | None = 3, loud: bool = False, of: UUID | None = None
    ) -> AsyncIterator[str]:
        yield f"{text} {n} {loud} {of and of.int}"

    text = "007\r\n\nevent: end\u2028"
    async with served(network, texts) as web:
        response = await web.fetch("GET", f"/api/texts/say?text={quote(text)}&loud=True&of={UUID(int=7)}")
        assert response.events[:-1] == [Event("message", f"{text} 3 True 7")]


@simulated
async def test_several_keys_share_a_stream_and_a_quiet_one_has_comments(network):
    async with served(network, prices) as web, web.connect("GET", "/api/prices/watch?key=a&key=b&key=a") as stream:
        assert {await stream.event(), await stream.event()} == {Event("key:a", None), Event("key:b", None)}
        await web.post("/api/prices/put?key=b", {"value": 7})
        assert await stream.event() == Event("key:b", 7)
        began = trio.current_time()
        assert (await stream.messages.receive())["body"].startswith(b":")
        assert trio.current_time() - began == pytest.approx(15, abs=0.1)


@simulated
async def test_an_error_is_an_event_that_stops_a_browser_only_if_it_lasts(network):
    failing = Service("failing")

    @failing.on("fail", idempotent=True)
    async def fail(request: Request) -> AsyncIterator[int]:
        if request.key == "closed":
            raise PermissionError("closed")
        await trio.sleep(1)
        yield 1 // (request.key != "bug")

    async with served(network, failing) as web:

        async def events(query):
            found = (await web.fetch("GET", f"/api/failing/fail?{query}")).events
            return [
                (one.data["status"], one.data.get("key"), one.id) if one.name == "problem" else one.name
                for one in found
            ]

        assert await events("key=closed") == [(403, None, "end")]
        assert await events("key=closed&key=open") == [(403, "closed", None), "key:open", "end"]
        assert await events("key=closed&key=bug") == [(403, "closed", None), (500, "bug", None)]
        assert b"retry: 10000" in (await web.fetch("GET", "/api/failing/fail?key=bug")).body


@simulated
async def test_a_page_that_does_not_read_holds_its_handler_back(network):
    flood, made = Service("flood"), []

    @flood.on("flood")
    async def run(request: Request) -> AsyncIterator[str]:
        while True:
            made.append(1)
            yield "x" * 10_000

    async with served(network, flood) as web, web.connect("GET", "/api/flood/flood") as stream:
        await stream.event()
        await trio.sleep(10)
        assert len(made) < 500


@simulated
async def test_a_page_is_present_while_its_stream_is_open(network):
    async with (
        served(network, people) as web,
        web.connect("GET", "/api/people/visit?place=p&name=ada&person=red") as ada,
    ):
        assert (await ada.event()).data["present"] == {"ada": "red"}
        async with web.connect("GET", "/api/people/visit?place=p&name=bob&person=7"):
            assert (await ada.event()).data["joined"] == {"bob": "7"}
        assert (await ada.event()).data["left"] == {"bob": "7"}
        assert (await web.post("/api/people/people", {"place": "p"})).json == {"ada": "red"}


@simulated
async def test_a_reader_of_topics_learns_when_it_cannot_go_on(network):
    url = f"/api/news/messages?filters={quote(json.dumps([f't{n}' for n in range(60)]))}"
    async with served(network, news) as web:
        for number in range(60):
            await web.post("/api/news/send", {"topic": f"t{number}", "payload": "old"})
        async with web.connect("GET", url) as stream:
            assert (await stream.event())[::2] == ("position", "?")
        async with web.connect("GET", url, last_event_id="?") as stream:
            assert (await stream.event()).name == "missed"
        [problem] = (await web.fetch("GET", url, last_event_id="junk")).events
        assert (problem.data["status"], problem.id) == (400, "end")


# ----------------------------------------------------------------------------------------------------------- channels


@simulated
async def test_a_channel_is_a_websocket(network):
    async with served(network) as web, web.connect("WS", "/api/shop/chat?key=k&times=2", x_user="ada") as socket:
        await socket.send({"item": "hi"})
        assert await socket.receive() == {"item": "ada: hihi"}
        await socket.send({"end": True})
        assert [await socket.receive(), await socket.receive()] == [{"result": 1}, 1000]


@simulated
async def test_a_websocket_that_closes_cancels_its_call(network):
    async with served(network) as web:
        async with web.connect("WS", "/api/shop/chat") as socket:
            await socket.send({"item": "hi"})
            await socket.receive()
        await trio.sleep(0.01)
        assert ran == [("chat", "cancelled")]


def slow_reader(pause):
    """Return a service whose handler waits before each item that it reads."""
    service = Service("slow")

    @service.on("read")
    async def read(channel: Channel[str, str]) -> int:
        count = 0
        try:
            await trio.sleep(pause)
            async for _ in channel:
                count += 1
                await trio.sleep(pause)
        except trio.Cancelled:
            ran.append("cancelled")
            raise
        return count

    return service


@simulated
async def test_a_websocket_that_closes_behind_a_full_window_cancels_its_call(network):
    async with served(network, slow_reader(1000)) as web:
        with trio.fail_after(2):
            async with web.connect("WS", "/api/slow/read") as socket:
                for _ in range(30):
                    await socket.send({"item": "x" * 100_000})
                await trio.sleep(1)
        await trio.sleep(0.01)
        assert ran == ["cancelled"]


@pytest.mark.parametrize("pause", [0.2, 1000])
@simulated
async def test_a_client_far_ahead_waits_for_a_slow_handler_but_not_for_one_that_stalls(network, pause):
    async with served(network, slow_reader(pause), within=5) as web, web.connect("WS", "/api/slow/read") as socket:
        for _ in range(90):
            await socket.send({"item": "x" * 100_000})
        await socket.send({"end": True})
        last = await socket.receive()
        if pause < 5:
            assert last == {"result": 90}
        else:
            assert (last["problem"]["status"], last["problem"]["maybe_executed"]) == (429, True)
            assert await socket.receive() == 1011
            await trio.sleep(0.01)
            assert ran == ["cancelled"]
            for _ in range(200):  # hypercorn can end a connection only if its messages are read
                await socket.send({"item": "x"})


@simulated
async def test_a_wrong_message_or_url_of_a_websocket_is_a_problem_that_names_it(network):
    cases = [
        ("", {"item": 7}, 400, "item: found int"), ("", {"itme": "a"}, 400, '{"item": ...}'), ("", b"a", 400, "text"),
        ("", {"item": "x" * 2**20}, 400, "1 MiB"),
        ("", {"item": "\ud800"}, 400, ""), ("", {"item": "sold"}, 409, "sold"),
        ("times=x", {}, 400, "times: found str"), ("user=root", {}, 400, "query.user"),
    ]  # fmt: skip
    async with served(network) as web:
        for query, message, status, text in cases:
            async with web.connect("WS", f"/api/shop/chat?{query}") as socket:
                await socket.send(message)
                problem = (await socket.receive())["problem"]
                assert (problem["status"], text in problem["detail"], await socket.receive()) == (status, True, 1008), (
                    problem
                )
