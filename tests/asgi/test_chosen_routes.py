"""Routes whose method and path the program chooses. Each request takes the fast path and FastAPI's own way."""

import re
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from dataclasses import dataclass, field
from decimal import Decimal
from typing import Annotated

import pytest
import trio
from fastapi import Cookie, Depends, FastAPI, Header, HTTPException, Query, Response

from swimring import Channel, ConfigError, Request, Service, asgi
from swimring.asgi.generated_routes import router
from swimring.asgi.generated_routes.result_route import ResultRoute
from tests.support.simulation.simulated_nodes import simulated
from tests.support.web.asgi_program import ProgramFailed, running_program

pytestmark = pytest.mark.loses_data_on_purpose  # the only node leaves with its tabs

app = Service("tabs")


@dataclass
class Tab:
    drinks: list[str] = field(default_factory=list)


tabs = app.own_keys(Tab, replicas=0)


@app.on("add", once=True)
async def add(request: Request, drink: str, count: int = 1) -> int:
    drinks = tabs.of(request).state.drinks
    drinks += [drink] * count
    return len(drinks)


@app.on("remove", once=True)
async def remove(request: Request, place: int) -> None:
    del tabs.of(request).state.drinks[place]


@app.on("show", idempotent=True)
async def show(request: Request) -> Tab:
    return tabs.of(request).state


@app.on("echo", idempotent=True)
async def echo(request: Request, number: int, price: Decimal = Decimal(1), tags: list[str] | None = None) -> str:
    if number < 0:
        raise ValueError("below zero")
    return f"{request.key} {number!r} {price} {tags}"


@app.on("whose", idempotent=True)
async def whose(request: Request, guest: str) -> str:
    return f"{request.key} {guest}"


@app.on("note")
async def note(request: Request, topic: str, **more: str) -> list[str]:
    return [topic, *more]


@app.on("count", idempotent=True)
async def count(request: Request, last: int, step: int = 1) -> AsyncIterator[str]:
    for number in range(0, last + 1, step):
        yield f"{request.key} {number}"


@app.on("times")
async def times(channel: Channel[int, str], factor: int) -> None:
    async for number in channel:
        await channel.send(f"{channel.request.key} {number * factor}")


async def signed_in(session: Annotated[str, Cookie()] = "") -> str:
    if not session:
        raise HTTPException(401, "sign in first")
    return session


async def is_member(org: str) -> None:
    pass


async def key_in_org(org: str, key: str) -> str:
    return f"{org}/{key}"


async def checked_guest(guest: str, user: Annotated[str, Depends(signed_in)]) -> str:
    if guest != user:
        raise HTTPException(403)
    return guest


async def with_yield() -> AsyncIterator[None]:
    yield


@pytest.fixture(params=[[], [Depends(with_yield)]], ids=["fast path", "FastAPI"])
def way(request):
    return request.param


@asynccontextmanager
async def served(network, *routers, **of_inclusion):
    web = FastAPI(lifespan=asgi.lifespan(app, cluster="test", network=network.at("a"), host=network.host("a")))
    for each in routers:
        web.include_router(each, **of_inclusion)
    async with running_program(web) as running:
        with trio.fail_after(120):
            yield running


def places(response):
    assert response.status == 422, response.body
    return [".".join(map(str, mistake["loc"])) for mistake in response.json["detail"]]


def tab_routes():
    return [
        asgi.route("GET /tabs/{key}", show, any_key=True),
        asgi.route("POST /tabs/{key}/drinks", add, status=201, any_key=True),
        asgi.route("PUT /tabs/{key}/drinks/{drink}", add, any_key=True),
        asgi.route("DELETE /tabs/{key}/drinks/{place}", remove, status=204, any_key=True),
    ]


@simulated
async def test_each_method_reaches_the_key_in_the_path_and_answers_with_its_status(network, way):
    async with served(network, *tab_routes(), dependencies=way) as web:
        added = await web.post("/tabs/t2/drinks", {"drink": "tea", "count": 2})
        assert (added.status, added.json) == (201, 2)
        put = await web.fetch("PUT", "/tabs/t2/drinks/milk", b"{}", content_type="application/json")
        assert (put.status, put.json) == (200, 3)
        removed = await web.fetch("DELETE", "/tabs/t2/drinks/0")
        assert (removed.status, removed.body, removed.headers) == (204, b"", {})
        assert (await web.fetch("GET", "/tabs/t2")).json == {"drinks": ["tea", "milk"]}
        assert (await web.fetch("GET", "/tabs/t3")).json == {"drinks": []}
        assert (await web.fetch("HEAD", "/tabs/t2")).status == 200
        refused = await web.post("/tabs/t2/drinks/0")
        assert (refused.status, refused.headers["allow"]) == (405, "DELETE, PUT")
        assert (await web.post("/tabs/t2")).headers["allow"] == "GET, HEAD"


@simulated
async def test_chosen_routes_have_the_fast_path(network, monkeypatch):
    planned = []
    respond = ResultRoute.respond_by_plan
    monkeypatch.setattr(ResultRoute, "respond_by_plan", lambda *given: planned.append(1) or respond(*given))
    async with served(network, *tab_routes(), dependencies=[Depends(signed_in)]) as web:
        assert (await web.post("/tabs/t/drinks", {"drink": "tea"}, cookie="session=ada")).status == 201
        assert (await web.fetch("DELETE", "/tabs/t/drinks/0", cookie="session=ada")).status == 204
        assert (await web.fetch("GET", "/tabs/t")).status == 401
    assert len(planned) == 3


@pytest.mark.parametrize("number", ["{number}", "{number:int}"])
@simulated
async def test_the_path_and_the_query_are_converted_and_checked(network, way, number):
    async with served(network, asgi.route(f"GET /echo/{number}", echo, any_key=True), dependencies=way) as web:
        assert (await web.fetch("GET", "/echo/7")).json == "None 7 1 None"
        assert (await web.fetch("GET", '/echo/7?key=k&price=0.10&tags=["a"]')).json == "k 7 0.10 ['a']"
        assert places(await web.fetch("GET", "/echo/7?price=much")) == ["query.price"]
        assert places(await web.fetch("GET", "/echo/7?price=1&price=2")) == ["query.price"]
        assert places(await web.fetch("GET", "/echo/7?prize=1")) == ["query.prize"]
        if number == "{number}":
            assert places(await web.fetch("GET", "/echo/seven")) == ["path.number"]
            failed = await web.fetch("GET", "/echo/-1")
            assert (failed.status, failed.json["detail"]) == (400, "below zero")
        assert (await web.fetch("GET", f"/echo/{'7' * 5000}")).status == (422 if number == "{number}" else 404)


@simulated
async def test_a_convertor_of_a_prefix_that_refuses_its_text_matches_no_route(network):
    async def member(org: int) -> str:
        return f"{org}/t"

    given = {"key": member}
    routers = asgi.route("GET /tab", show, given=given), asgi.routes(show, times, given=given)
    async with served(network, *routers, prefix="/{org:int}") as web:
        for org, status in ("7", 200), ("7" * 5000, 404):
            assert (await web.fetch("GET", f"/{org}/tab")).status == status
            assert (await web.post(f"/{org}/tabs/show")).status == status
            async with web.connect("WS", f"/{org}/tabs/times?factor=3") as socket:
                await socket.send({"item": 2})
                assert await socket.receive() in ([{"item": "7/t 6"}] if status == 200 else [404, 1000])
        assert (await web.post("/7/tab")).headers["allow"] == "GET, HEAD"


@simulated
async def test_a_client_cannot_send_a_value_of_the_path_again_nor_a_body_that_would_be_ignored(network, way):
    routers = (
        *tab_routes(),
        asgi.route("GET /echo/{number}", echo, any_key=True),
        asgi.route("POST /notes/{topic}", note, any_key=True),
    )
    async with served(network, *routers, dependencies=way) as web:
        assert places(await web.fetch("GET", "/tabs/mine?key=yours")) == ["query.key"]
        assert places(await web.fetch("GET", "/echo/7?number=8")) == ["query.number"]
        assert places(await web.post("/notes/a", {"topic": "b"})) == ["body.topic"]
        assert places(await web.post("/tabs/t/drinks?count=2", {"drink": "tea"})) == ["query.count"]
        assert (await web.post("/notes/a", {"colour": "b"})).json == ["a", "colour"]
        assert (await web.fetch("GET", "/echo/7", b'{"price": 2}', content_type="application/json")).status == 415
        assert (await web.fetch("PUT", "/tabs/t/drinks/tea", b"count=2", content_type="text/plain")).status == 415


@simulated
async def test_a_key_in_the_path_is_utf8_and_has_slashes_only_if_the_path_says_so(network, way):
    async with served(network, asgi.route("GET /of/{key:path}", whose, any_key=True), dependencies=way) as web:
        assert (await web.fetch("GET", "/of/a/b?guest=ada")).json == "a/b ada"
        assert (await web.fetch("GET", "/of/%EF%BF%BD?guest=ada")).json == "\ufffd ada"
        assert places(await web.fetch("GET", "/of/%FF?guest=ada")) == ["path.key"]


@simulated
async def test_an_encoded_slash_separates_nothing(network, way):
    routers = *tab_routes(), asgi.route("GET /of/{guest}/{key:path}/name", whose, any_key=True)
    async with served(network, *routers, dependencies=way) as web:
        assert places(await web.post("/tabs/bar%2Fdrinks", {"drink": "tea"})) == ["path.key"]
        assert (await web.fetch("GET", "/tabs/bar")).json == {"drinks": []}
        for path in "ada%2fa/b/c/name", "ada/a/b%2Fname":
            assert (await web.fetch("GET", f"/of/{path}")).status == 422
        assert (await web.fetch("GET", "/of/%C3%A4/%2Fname/name%2f/name")).json == "/name/name/ ä"
        assert (await web.fetch("GET", "/tabs/bar%252Fdrinks")).status == 200


@simulated
async def test_a_dependency_gives_no_empty_key_that_the_url_does_not_name(network, way):
    async def of_cookie(session: Annotated[str, Cookie()] = "") -> str:
        return session

    async def of_path(key: str) -> str:
        return key

    mine = asgi.routes(show, given={"key": of_cookie})
    async with served(
        network, mine, asgi.route("GET /{key:path}", show, given={"key": of_path}), dependencies=way
    ) as web:
        assert (await web.post("/tabs/show", {}, cookie="session=a")).status == 200
        with pytest.raises(ConfigError, match="would share a state"):
            await web.post("/tabs/show", {})
        assert (await web.post("/tabs/show?key=", {})).status == 422
        assert (await web.fetch("GET", "/")).status == 200


@simulated
async def test_an_idempotency_key_covers_the_arguments_in_the_url(network, way):
    async with served(network, *tab_routes(), dependencies=way) as web:
        for _ in range(2):
            added = await web.post("/tabs/t/drinks", {"drink": "tea", "count": 3}, idempotency_key="a")
            assert (added.status, added.json) == (201, 3)
            assert (await web.fetch("DELETE", "/tabs/t/drinks/0", idempotency_key="b")).status == 204
        assert (await web.fetch("DELETE", "/tabs/t/drinks/1", idempotency_key="b")).status == 400
        assert (await web.fetch("GET", "/tabs/t")).json == {"drinks": ["tea", "tea"]}


@pytest.mark.parametrize(("of_program", "most"), [(1000, 1000), (2_000_000, 1024 * 1024), (None, 1024 * 1024)])
@simulated
async def test_the_smaller_limit_of_a_body_holds_and_is_named_in_json(network, of_program, most):
    routers = asgi.route("POST /notes/{topic}", note, any_key=True), asgi.routes(note, any_key=True)
    async with served(network, *routers, max_body_size=of_program) as web:
        for url, fields in ("/notes/a", {}), ("/tabs/note", {"topic": "a"}):
            assert (await web.post(url, fields | {"text": "x" * 900})).status == 200
            for size in most, 3_000_000:
                refused = await web.post(url, fields | {"text": "x" * size}, content_length=str(size + 12))
                assert (refused.status, refused.json) == (413, {"detail": f"the body has at most {most} bytes"})


@simulated
async def test_a_get_from_another_site_needs_its_origin(network, way):
    async with served(
        network, asgi.route("GET /{key}", show, origins=["https://a.example"], any_key=True), dependencies=way
    ) as web:
        for origin, status in ("https://a.example", 200), ("https://b.example", 403), ("", 403):
            assert (await web.fetch("GET", "/t", sec_fetch_site="cross-site", origin=origin)).status == status
        assert (await web.fetch("GET", "/t", sec_fetch_site="none")).status == 200


@simulated
async def test_dependencies_read_the_path_and_give_the_key_or_an_argument(network, way):
    chosen = asgi.route("GET /{key}/{guest}", whose, given={"key": key_in_org, "guest": checked_guest})
    async with served(network, chosen, prefix="/orgs/{org}", dependencies=way) as web:
        assert (await web.fetch("GET", "/orgs/acme/7/ada", cookie="session=ada")).json == "acme/7 ada"
        assert (await web.fetch("GET", "/orgs/acme/7/bob", cookie="session=ada")).status == 403


@simulated
async def test_a_dependency_overrides_the_status_and_sees_no_failure_in_it(network):
    ends = []

    async def accepting(response: Response) -> AsyncIterator[None]:
        response.status_code = 202
        yield
        ends.append("committed")

    async with served(network, *tab_routes(), dependencies=[Depends(accepting)]) as web:
        assert (await web.post("/tabs/t/drinks", {"drink": "tea"})).status == 202
        assert (await web.fetch("DELETE", "/tabs/t/drinks/0")).status == 202
        assert (await web.fetch("DELETE", "/tabs/t/drinks/0", idempotency_key="x" * 300)).status == 400
    assert ends == ["committed"] * 2


@simulated
async def test_an_event_stream_and_a_websocket_take_a_path(network):
    routers = (
        asgi.route("GET /{key}/count/{last}", count, any_key=True),
        asgi.route("GET /{key}/times/{factor:int}", times, any_key=True),
    )
    async with served(network, *routers, asgi.route("GET /count", count, any_key=True)) as web:
        events = (await web.fetch("GET", "/k/count/4?step=2")).events
        assert [event.data for event in events] == ["k 0", "k 2", "k 4", None]
        assert places(await web.fetch("GET", "/k/count/4?key=other")) == ["query.key"]
        async with web.connect("WS", "/k/times/3") as socket:
            await socket.send({"item": 2})
            assert await socket.receive() == {"item": "k 6"}
        async with web.connect("WS", f"/k/times/{'3' * 5000}") as socket:
            assert await socket.receive() in {404, 1000}  # as Starlette refuses each unknown path
        script = (await web.fetch("GET", "/live.js")).body.decode()
        for path in "*/count/*", "count":
            assert f'"{router._checksum(path)}": false' in script


@pytest.mark.parametrize(
    ("operation", "handler", "status", "words"),
    [
        ("GET /tabs/{key}", add, 200, "idempotent=True"),
        ("GET /notes", note, 200, "idempotent=True"),
        ("POST /count", count, 200, "takes GET"),
        ("GET /times", times, 201, "no status"),
        ("POST /tabs/{key}", add, 204, "-> None"),
        ("POST /tabs/{key}", add, 404, "from 200 to 299"),
        ("/tabs/{key}", show, 200, "such as 'GET /tabs/{key}'"),
        ("GET /tabs?key={key}", show, 200, "without a query"),
        ("GET /tabs/{the key}", show, 200, "such as"),
        ("GET /tabs/{key", show, 200, "braces"),
        ("GET /tabs/:key", show, 200, "as in {key}"),
        ("GET /tabs/<int:key>", show, 200, "as in {key}"),
        ("GET /tabs/{key}:show", show, 200, "may choose any key"),  # a colon elsewhere is plain text
        ("GET /tabs/{key}/{key}", show, 200, "key twice"),
        ("GET /tabs/{key:text}", show, 200, "a convertor"),
        ("GET /tabs/{key}", app, 200, "one handler"),
    ],
)
def test_an_operation_that_is_malformed_or_does_not_suit_its_handler_is_refused(operation, handler, status, words):
    with pytest.raises(ConfigError, match=re.escape(words)):
        asgi.route(operation, handler, status=status)


async def key_of_query(checked: Annotated[str, Query(alias="key")]) -> None:
    pass


async def guest_of_header(checked: Annotated[str, Header(alias="guest")]) -> None:
    pass


@pytest.mark.parametrize(
    ("prefix", "operation", "handler", "given", "guard", "words"),
    [
        ("", "GET /tabs/{table}", show, {}, None, "table, which nothing reads"),
        ("/orgs/{org}", "GET /tabs/{key}", show, {}, None, "org, which nothing reads"),
        ("", "POST /notes/{colour}", note, {}, None, "colour, which nothing reads"),
        ("", "GET /tabs/{key}", show, {"key": signed_in}, None, "key in the path and in given"),
        ("", "GET /{guest}", whose, {"guest": signed_in}, checked_guest, "guest in the path and in given"),
        ("", "GET /tabs/{key}", show, {}, key_of_query, "key in the query for dependencies, but in the path"),
        ("", "GET /{guest}", whose, {}, guest_of_header, "guest in the headers for dependencies, but in the path"),
        ("/{guest}", "GET /whose", whose, {}, None, "guest in the path for dependencies, but in the query"),
        ("", "GET /orgs/{org}/tabs/{key}", show, {}, is_member, "a check of org, and any key in the path"),
    ],
)
@simulated
async def test_a_path_that_only_seems_to_decide_stops_the_start(
    network, prefix, operation, handler, given, guard, words
):
    chosen = asgi.route(operation, handler, given=given, any_key="key" not in given)
    with pytest.raises(ProgramFailed, match=words):
        async with served(network, chosen, prefix=prefix, dependencies=[Depends(guard)] if guard else []):
            pass


@simulated
async def test_a_guard_may_check_the_key_or_an_argument_of_the_path(network):
    chosen = asgi.route("GET /orgs/{org}/tabs/{key}", show, any_key=True)
    async with served(network, chosen, dependencies=[Depends(key_in_org)]) as web:
        assert (await web.fetch("GET", "/orgs/acme/tabs/t")).status == 200
    async with served(
        network, asgi.route("GET /{guest}", whose, any_key=True), dependencies=[Depends(checked_guest)]
    ) as web:
        assert (await web.fetch("GET", "/ada", cookie="session=ada")).json == "None ada"


@simulated
async def test_a_route_cannot_hide_a_guarded_one_whose_parameter_has_another_name(network):
    routers = (
        asgi.route("GET /{key}", whose, any_key=True),
        asgi.route("GET /{guest}", whose, given={"guest": checked_guest}, any_key=True),
    )
    with pytest.raises(ProgramFailed, match="two routes"):
        async with served(network, *routers):
            pass


@pytest.mark.parametrize("wide", ["{key}", "{key:path}"])
@simulated
async def test_a_parameter_cannot_take_the_path_of_a_later_route_whose_key_the_server_decides(network, wide):
    anyones = asgi.route(f"POST /tabs/{wide}/drinks", add, any_key=True)
    own = asgi.route("POST /tabs/mine/drinks", add, given={"key": signed_in})
    with pytest.raises(ProgramFailed, match="include the narrower one first"):  # all users would share the key "mine"
        async with served(network, anyones, own):
            pass
    async with served(
        network, own, anyones, asgi.route("GET /tabs/mine/drinks", show, given={"key": signed_in})
    ) as web:
        for user in "ada", "bob":
            assert (await web.post("/tabs/mine/drinks", {"drink": "tea"}, cookie=f"session={user}")).json == 1


@simulated
async def test_a_guarded_route_may_take_the_paths_that_an_earlier_one_leaves(network):
    routers = (
        asgi.route("GET /tabs/{key:int}", show, any_key=True),
        asgi.route("GET /tabs/{guest}", whose, given={"guest": checked_guest}, any_key=True),
        asgi.route("GET /tabs/{guest:path}", whose, given={"guest": checked_guest, "key": signed_in}),
    )
    async with served(network, *routers) as web:
        assert (await web.fetch("GET", "/tabs/ada", cookie="session=ada")).json == "None ada"
        assert (await web.fetch("GET", "/tabs/a/b", cookie="session=a/b")).json == "a/b a/b"


def test_a_convertor_that_may_change_a_value_is_refused():
    async def price(request: Request, exact: Decimal, code: str, share: Annotated[float, "of one"]) -> None: ...

    handler = Service("prices").on("price")(price)
    for parameter in "exact:float", "code:int", "code:uuid", "key:float":
        with pytest.raises(ConfigError, match=rf"write \{{{parameter.partition(':')[0]}\}}"):
            asgi.route(f"POST /{{{parameter}}}", handler)
    asgi.route("POST /{key:int}/{exact}/{share:float}/{code:path}", handler)


def test_the_convertor_of_its_type_suits_an_optional_parameter():
    async def pages(request: Request, page: int | None = None) -> None: ...

    asgi.route("GET /{key}/{page:int}", Service("books").on("pages", idempotent=True)(pages))


def test_the_document_has_each_parameter_once_and_in_its_place():
    async def logged(key: str) -> None:
        pass

    web = FastAPI()
    for each in (
        *tab_routes(),
        asgi.route("GET /echo/{number}", echo, any_key=True),
        asgi.route("GET /{key}/count/{last}", count, any_key=True),
    ):
        web.include_router(each, dependencies=[Depends(logged)])
    paths = web.openapi()["paths"]

    def summary(method, path):
        operation = paths[path][method]
        named = sorted(f"{each['in']}.{each['name']}" for each in operation["parameters"])
        return min(operation["responses"]), "requestBody" in operation, *named

    header = "header.Idempotency-Key"
    assert summary("get", "/tabs/{key}") == ("200", False, "path.key")
    assert summary("post", "/tabs/{key}/drinks") == ("201", True, header, "path.key")
    assert summary("delete", "/tabs/{key}/drinks/{place}") == ("204", False, header, "path.key", "path.place")
    assert summary("get", "/echo/{number}") == ("200", False, "path.number", "query.key", "query.price", "query.tags")
    assert summary("get", "/{key}/count/{last}") == ("200", False, "path.key", "path.last", "query.step")
    schemas = web.openapi()["components"]["schemas"]
    assert [*schemas["tabs_add_fields"]["properties"]] == ["drink", "count"]
    assert [*schemas["tabs_add_fields_without_drink"]["properties"]] == ["count"]
