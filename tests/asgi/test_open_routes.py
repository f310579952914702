"""Routes that only look guarded do not start, and no dependency checks one of several keys."""

import re
from collections.abc import AsyncIterator
from contextlib import nullcontext
from typing import Annotated

import httpx
import pytest
from fastapi import APIRouter, Body, Cookie, Depends, FastAPI, Header, HTTPException, Query, WebSocket
from fastapi import Request as WebRequest
from fastapi.middleware.gzip import GZipMiddleware
from fastapi.requests import HTTPConnection
from fastapi.security import APIKeyHeader
from pydantic import BaseModel, Field

from swimring import Caller, Channel, ConfigError, Request, Service, asgi
from swimring.asgi.program_state import publish
from swimring.asgi.server.web_server import default_program
from swimring.recipes import KeyValue, Presence, Topics, Workflows
from tests.support.web.asgi_program import ProgramFailed, RunningProgram, running_program

pytestmark = pytest.mark.slow

room = Presence("room", str)
prices = KeyValue("prices", int, replicas=0)
app = Service("app")


@app.on("talk")
async def talk(channel: Channel[str, str]) -> None: ...


async def signed_in() -> str:
    raise HTTPException(401)


GUARD = [Depends(signed_in)]


async def refusal_of(web):
    """Return the error with which the start of a program fails; an empty text if it starts."""
    try:
        async with running_program(web):
            return ""
    except ProgramFailed as failed:
        return str(failed).rpartition("ConfigError: ")[2]


@pytest.mark.parametrize(("handler", "path"), [(room, "/room/people"), (talk, "/app/talk")])
async def test_a_route_that_given_does_not_guard_is_refused_and_each_remedy_works(handler, path):
    @(own := Service("own")).on("greet")
    async def greet(request: Request, name: str) -> None: ...

    routes = asgi.routes(handler, greet, given={"name": signed_in}, any_key=True)
    refused, guarded, public = FastAPI(), FastAPI(), FastAPI()
    refused.include_router(routes, prefix="/closed", dependencies=GUARD)
    refused.include_router(routes, prefix="/open", dependencies=[Depends(reads_nothing)])
    guarded.include_router(routes, dependencies=GUARD)
    public.include_router(asgi.routes(own, given={"name": signed_in}))
    public.include_router(asgi.routes(handler, any_key=True))
    assert (refusal := await refusal_of(refused)).startswith(f"/open{path}")
    assert "dependencies=" in refusal
    assert "without given" in refusal
    assert not await refusal_of(public)
    async with running_program(guarded) as program, program.connect("WS" if handler is talk else "POST", path) as ask:
        assert await ask.receive() == 401


@pytest.mark.parametrize("given", [{}, {"key": signed_in}])
async def test_a_router_runs_its_own_event_handlers(given):
    events = []
    web, routes = FastAPI(lifespan=lambda _program: nullcontext()), asgi.routes(talk, given=given)
    routes.add_event_handler("startup", lambda: events.append("startup"))
    routes.add_event_handler("shutdown", lambda: events.append("shutdown"))
    web.include_router(routes)
    async with running_program(web):
        assert events == ["startup"]
    assert events == ["startup", "shutdown"]


@pytest.mark.parametrize("given", [{}, {"key": signed_in}])
async def test_a_router_that_is_included_in_the_generated_one_keeps_its_lifespan(given):
    inner = APIRouter(lifespan=lambda _program: nullcontext({"pool": "open"}))

    @inner.get("/pool")
    async def pool(request: WebRequest) -> str:
        return request.state.pool

    web, routes = FastAPI(), asgi.routes(talk, given=given)
    routes.include_router(inner)
    web.include_router(routes)
    async with running_program(web) as program:
        assert (await program.fetch("GET", "/pool")).json == "open"


@pytest.mark.parametrize("way", ["mount", "middleware", "router"])
async def test_a_mounted_program_is_refused_at_the_start_of_the_outer_one(cluster, way):
    (one,) = await cluster.start(1)
    web, inner, router = FastAPI(lifespan=lambda program: publish(program, one.node)), FastAPI(), APIRouter()
    inner.include_router(asgi.routes(room, given={"name": signed_in}, any_key=True))
    (router if way == "router" else web).mount("/api", GZipMiddleware(inner) if way == "middleware" else inner)
    web.include_router(router)
    assert (await refusal_of(web)).startswith("/room/people")


async def test_without_a_start_each_request_is_refused():
    web = FastAPI()
    web.include_router(asgi.routes(room, given={"name": signed_in}, any_key=True))
    for _ in range(2):
        with pytest.raises(ConfigError, match="no dependency for name"):
            await RunningProgram(web, {}).post("/room/people", {"place": "lobby"})


@pytest.mark.parametrize(
    ("given", "of_program", "of_router"), [("name", GUARD, []), ("name", [], GUARD), ("key", [], []), ("", [], [])]
)
async def test_routes_that_are_guarded_or_have_no_sign_in_start(given, of_program, of_router):
    web, outer = FastAPI(dependencies=of_program), APIRouter(dependencies=of_router)
    offered = prices if given == "key" else room
    outer.include_router(
        asgi.routes(offered, talk, given=dict.fromkeys(given.split(), signed_in), any_key=given != "key")
    )
    web.include_router(outer)
    assert not await refusal_of(web)


@app.on("invoices")
async def invoices(request: Request, org: str = "") -> None: ...


@app.on("feed")
async def feed(request: Request, org: str = "") -> AsyncIterator[str]:
    yield org


@app.on("chat")
async def chat(channel: Channel[str, str], org: str = "") -> None: ...


class Place(BaseModel):
    name: str = Field(validation_alias="org")


class NamedPlace(BaseModel, validate_by_name=True):
    org: str = Field(alias="o")


class PopulatedPlace(BaseModel, populate_by_name=True):
    org: str = Field(alias="o")


class Keyed(BaseModel):
    key: str


async def reads_nothing() -> None: ...


async def reads_org(org: str) -> str:
    raise HTTPException(403)


async def reads_key(key: str) -> str:
    return key


async def reads_all_keys(key: Annotated[list[str], Query()]) -> None: ...


async def reads_alias(name: Annotated[str, Query(validation_alias="org")]) -> None: ...


async def reads_model(place: Annotated[Place, Query()]) -> None: ...


async def reads_optional_model(place: Annotated[Place | None, Query()] = None) -> None: ...


async def reads_named_model(place: Annotated[NamedPlace, Query()]) -> None: ...


async def reads_populated_model(place: Annotated[PopulatedPlace, Query()]) -> None: ...


async def reads_through_another(org: Annotated[str, Depends(reads_org)]) -> None: ...


async def reads_header(org: Annotated[str, Header()]) -> None: ...


async def reads_cookie(org: Annotated[str, Cookie()]) -> None: ...


API_KEY = APIKeyHeader(name="X-Key")


async def database() -> None: ...


async def checks_api_key(key: Annotated[str, Depends(API_KEY)]) -> None: ...


async def user_of_api_key(key: Annotated[str, Depends(API_KEY)]) -> None: ...


async def user_of_cookie(session: Annotated[str, Cookie()], db: Annotated[None, Depends(database)]) -> None: ...


async def user_of_guard(
    token: Annotated[str, Depends(signed_in)],
    db: Annotated[None, Depends(database)],
    mesh: Annotated[object, Depends(asgi.mesh)],
) -> None: ...


@pytest.mark.parametrize(
    ("given", "guard", "starts"),
    [
        ({"name": user_of_guard}, user_of_guard, True),
        ({"name": signed_in}, user_of_guard, True),
        ({"name": user_of_guard}, signed_in, False),
        ({"name": user_of_api_key}, checks_api_key, False),
        ({"name": user_of_api_key}, API_KEY, False),
        ({"name": user_of_cookie}, database, False),
        ({"name": user_of_guard}, asgi.mesh, False),
        ({"name": signed_in, "place": reads_nothing}, reads_nothing, False),
    ],
)
async def test_a_login_guards_a_route_only_if_that_very_function_runs_for_it(given, guard, starts):
    web = FastAPI()
    web.include_router(asgi.routes(room, given=given, any_key=True), dependencies=[Depends(guard)])
    assert (not await refusal_of(web)) == starts


@pytest.mark.parametrize(
    ("prefix", "dependency", "given", "refused"),
    [
        ("/{org}", reads_org, "", ["invoices", "feed", "chat"]),
        ("/{key}", reads_key, "", ["invoices", "feed", "chat"]),
        ("/{org}", reads_org, "key", ["invoices", "feed", "chat"]),
        ("", reads_org, "", ["invoices"]),  # the others take it from the query, too
        ("", reads_alias, "", ["invoices"]),
        ("", reads_model, "", ["invoices"]),
        ("", reads_optional_model, "", ["invoices"]),
        ("", reads_named_model, "", ["invoices"]),
        ("", reads_populated_model, "", ["invoices"]),
        ("", reads_through_another, "", ["invoices"]),
        ("", reads_header, "", ["invoices", "feed", "chat"]),
        ("", reads_cookie, "", ["invoices", "feed", "chat"]),
        ("/{org}", reads_org, "org", []),
        ("/{key}", reads_key, "key", []),
        ("", reads_org, "org", []),
        ("", reads_key, "", []),
        ("/{tenant}", reads_nothing, "", []),
    ],
)
@pytest.mark.parametrize("is_override", [False, True])
async def test_a_route_whose_dependency_gets_another_value_is_refused(prefix, dependency, given, refused, is_override):
    for handler in invoices, feed, chat:
        web = FastAPI()
        if is_override:
            web.dependency_overrides[signed_in] = dependency
        routes = asgi.routes(handler, given=dict.fromkeys(given.split(), dependency))
        web.include_router(routes, prefix=prefix, dependencies=GUARD if is_override else [Depends(dependency)])
        refusal = await refusal_of(web)
        assert bool(refusal) == (handler.cmd in refused)
        assert not refusal or (refusal.startswith(f"{prefix}/app/{handler.cmd}") and "given={" in refusal)


@pytest.mark.parametrize("is_given", [False, True])
async def test_the_path_of_a_mount_reaches_a_handler_only_through_given(cluster, is_given):
    async def org_of_mount(connection: HTTPConnection) -> str:
        return connection.path_params["org"]

    (one,) = await cluster.start(1, app)
    web, inner = FastAPI(lifespan=lambda program: publish(program, one.node)), FastAPI()
    inner.include_router(asgi.routes(feed, given={"org": org_of_mount} if is_given else {}))
    web.mount("/orgs/{org}", inner)
    if not is_given:
        assert "org in the path" in await refusal_of(web)
        return
    async with running_program(web) as program:
        assert [event.data for event in (await program.fetch("GET", "/orgs/a/app/feed")).events] == ["a", None]


notes = Service("notes")
notebooks = notes.own_keys(list[str], replicas=0)


@notes.on("add", once=True)
async def add(request: Request, text: str) -> list[str]:
    notebooks.of(request).state.append(text)
    return notebooks.of(request).state


@notes.on("file", once=True)
async def file(request: Request, tenant: str) -> None: ...


async def member_of(org: str) -> str:
    return org


async def key_in_org(key: str, org: Annotated[str, Depends(member_of)]) -> str:
    return f"{org}/{key}"


@pytest.mark.parametrize(
    ("offered", "given", "guard", "starts"),
    [
        (add, {}, member_of, False),
        (prices, {}, member_of, False),
        (file, {"tenant": signed_in}, member_of, False),
        (file, {"tenant": member_of}, member_of, True),  # the handler can compare it with its state
        (add, {}, key_in_org, True),  # a dependency can check the key
        (add, {}, reads_nothing, True),  # nothing looks like a guard
        (talk, {}, member_of, True),  # no state
        (room, {}, member_of, True),  # no key
    ],
)
async def test_a_checked_path_that_confines_no_key_is_refused(offered, given, guard, starts):
    web = FastAPI()
    web.include_router(asgi.routes(offered, given=given, any_key=True), prefix="/{org}", dependencies=[Depends(guard)])
    refusal = await refusal_of(web)
    assert (not refusal, "given={'key'" in refusal) == (starts, not starts)


async def test_a_given_key_keeps_two_organisations_apart(cluster):
    (one,) = await cluster.start(1, notes)
    web = FastAPI(lifespan=lambda program: publish(program, one.node))
    web.include_router(asgi.routes(add, given={"key": key_in_org}), prefix="/{org}", dependencies=[Depends(member_of)])
    async with running_program(web) as program:
        for org in "north", "south":
            assert (await program.post(f"/{org}/notes/add?key=plans", {"text": org})).json == [org]


@pytest.mark.parametrize("recipe", [room, Topics("news", str)])
async def test_a_given_key_is_refused_for_a_recipe_that_would_ignore_it(recipe):
    with pytest.raises(ConfigError, match=f"does not confine {recipe.name}.*without a given key"):
        asgi.routes(prices, recipe, given={"key": signed_in})
    web = FastAPI()
    web.include_router(asgi.routes(prices, given={"key": signed_in}))
    web.include_router(asgi.routes(recipe, any_key=True), dependencies=GUARD)
    assert not await refusal_of(web)


@pytest.mark.parametrize(
    ("offered", "given", "free"),
    [
        (file, "tenant", "key"),  # although it uses no state
        (Service("notes", contract=True).on("file")(file.function), "tenant", "key"),
        (prices, "", "key"),
        (room, "name", "place"),
        (room, "place", None),
        (Topics("news", str), "topic", "filters"),
        (Topics("news", str), "topic filters", None),
        (Workflows("orders"), "", "key"),
        (talk, "", None),
    ],
)
def test_a_route_to_states_says_who_chooses_their_key(offered, given, free):
    given = dict.fromkeys(given.split(), signed_in)
    asgi.routes(offered, given=given, any_key=True)
    words = f"can one user reach the data of another by changing the {free}.*given=.*any_key=True"
    with pytest.raises(ConfigError, match=words) if free else nullcontext():
        asgi.routes(offered, given=given)


async def test_states_that_are_declared_after_a_route_stop_the_start():
    late, web = Service("late"), FastAPI()
    web.include_router(asgi.routes(late.on("invoices")(invoices.function)))
    late.own_keys(int, replicas=0)
    assert "may choose any key" in await refusal_of(web)


def test_a_whole_service_that_sends_calls_has_to_mark_its_receivers():
    wallets = Service("wallets")
    wallets.own_keys(int, durable=True, sends=True)

    @wallets.on("pay", once=True)
    async def pay(request: Request) -> None: ...

    @wallets.on("credit", once=True)
    async def credit(request: Request) -> None: ...

    def paths(offered):
        return {route.path for route in asgi.routes(offered, any_key=True).routes} - {"/live.js"}

    with pytest.raises(ConfigError, match=r"receivers of own\.send: write @app\.internal .* or list"):
        asgi.routes(wallets)
    assert "/wallets/credit" in default_program([wallets]).openapi()["paths"]  # it serves only this machine
    assert paths(pay) == {"/wallets/pay"}
    wallets.internal(credit)
    assert paths(wallets) == {"/wallets/pay"}


@pytest.mark.parametrize("handler", [invoices, feed, talk])
@pytest.mark.parametrize(
    ("first", "second", "starts"), [([], GUARD, False), (GUARD, [], True), (GUARD, GUARD, True), ([], [], True)]
)
async def test_a_route_may_hide_only_one_that_has_no_further_dependency(handler, first, second, starts):
    web = FastAPI()
    web.include_router(asgi.routes(handler), dependencies=first)
    web.include_router(asgi.routes(handler), dependencies=second)
    web.include_router(asgi.routes(handler), prefix="/other", dependencies=[Depends(reads_nothing)])
    refusal = await refusal_of(web)
    assert (not refusal, "remove one" in refusal) == (starts, not starts)


@pytest.mark.parametrize("name", ["tenant", "key"])
@pytest.mark.parametrize("is_first", [False, True])
async def test_a_route_may_not_let_the_client_choose_what_a_hidden_route_gives(name, is_first):
    routers = [asgi.routes(file, any_key=True), asgi.routes(file, given={name: signed_in}, any_key=name != "key")]
    web = FastAPI()
    for router in reversed(routers) if is_first else routers:
        web.include_router(router, dependencies=GUARD)
    refusal = await refusal_of(web)
    assert (not refusal, "remove one" in refusal) == (is_first, not is_first)


@pytest.mark.parametrize(("of_own", "starts"), [([], False), ([Depends(signed_in)], True)])
async def test_a_route_of_the_program_may_replace_a_generated_one_with_its_dependencies(of_own, starts):
    web = FastAPI()
    web.post("/notes/file", dependencies=of_own)(reads_nothing)
    web.post("/notes/file", dependencies=[Depends(reads_nothing)])(reads_nothing)  # two of its own are not compared
    web.include_router(asgi.routes(file, given={"tenant": signed_in}, any_key=True))
    refusal = await refusal_of(web)
    assert (not refusal, "add these to the first" in refusal) == (starts, not starts)


@pytest.mark.parametrize(("methods", "starts"), [(["GET", "POST"], False), (["GET", "PUT"], True)])
async def test_a_route_with_several_methods_hides_a_generated_one_that_has_any_of_them(methods, starts):
    web = FastAPI()
    web.add_api_route("/notes/file", reads_nothing, methods=methods)
    web.include_router(asgi.routes(file, any_key=True), dependencies=GUARD)
    refusal = await refusal_of(web)
    assert (not refusal, "add these to the first" in refusal) == (starts, not starts)


async def has_no_check(key: str, mesh: Annotated[Caller, Depends(asgi.mesh)]) -> None: ...


async def checks_by_a_dependency(org: Annotated[str, Depends(reads_org)]) -> None: ...


async def checks_a_header(token: Annotated[str | None, Header()] = None) -> None:
    await signed_in()


async def checks_a_cookie(session: Annotated[str | None, Cookie()] = None) -> None:
    await signed_in()


async def checks_the_connection(connection: HTTPConnection) -> None:
    await signed_in()


async def checks_the_request(request: WebRequest) -> None:
    await signed_in()


async def checks_the_socket(socket: WebSocket) -> None:
    await signed_in()


@pytest.mark.parametrize(
    "own", [has_no_check, checks_by_a_dependency, checks_a_header, checks_a_cookie, checks_the_connection]
)
async def test_a_route_of_the_program_may_replace_a_generated_one_with_a_check_of_its_own(own):
    web = FastAPI()
    web.post("/notes/file")(own)
    web.include_router(asgi.routes(file, any_key=True), dependencies=GUARD)
    assert bool(await refusal_of(web)) == (own is has_no_check)


@pytest.mark.parametrize("is_plain", [False, True])
async def test_a_route_of_the_program_that_takes_the_request_or_the_socket_may_check_it(is_plain):
    web = FastAPI()
    (web.router.add_route if is_plain else web.add_api_route)("/notes/file", checks_the_request, methods=["POST"])
    (web.router.add_websocket_route if is_plain else web.add_api_websocket_route)("/app/talk", checks_the_socket)
    web.include_router(asgi.routes(file, talk, any_key=True), dependencies=GUARD)
    async with running_program(web) as program:
        assert (await program.post("/notes/file")).status == 401


async def test_without_a_start_a_route_that_hides_a_guarded_one_refuses_its_requests():
    web = FastAPI()
    web.include_router(asgi.routes(invoices))
    web.post("/app/invoices", dependencies=GUARD)(reads_nothing)
    with pytest.raises(ConfigError, match="two routes"):
        await RunningProgram(web, {}).post("/app/invoices")


async def takes_a_field(captcha: Annotated[str, Body(embed=True)]) -> None: ...


async def takes_the_body(body: Annotated[dict, Body()]) -> None: ...


async def takes_a_header(captcha: Annotated[str, Header()]) -> None: ...


@pytest.mark.parametrize("dependency", [takes_a_field, takes_the_body, takes_a_header])
async def test_a_dependency_takes_no_field_of_the_body(dependency):
    web = FastAPI()
    web.include_router(asgi.routes(invoices), dependencies=[Depends(dependency)])
    assert ("send this value in a header" in await refusal_of(web)) == (dependency is takes_a_field)


async def looks_key_up(connection: HTTPConnection) -> None:
    connection.query_params.get("key")


async def logs_the_query(connection: HTTPConnection) -> None:
    assert dict(connection.query_params) == dict(connection.query_params.items()) == {"key": ["a", "b"]}


async def reads_key_by_alias(name: Annotated[str, Query(validation_alias="key")]) -> None: ...


async def reads_key_in_optional_model(keyed: Annotated[Keyed | None, Query()] = None) -> None: ...


@pytest.mark.parametrize(
    ("declared", "override", "status"),
    [
        (reads_key_by_alias, None, 422),
        (reads_key_in_optional_model, None, 422),
        (reads_nothing, reads_key, 422),
        (looks_key_up, None, 422),
        (logs_the_query, None, 200),
        (reads_key, reads_all_keys, 200),
    ],
)
async def test_several_keys_are_refused_if_the_dependency_that_runs_sees_only_one(cluster, declared, override, status):
    (one,) = await cluster.start(1, app)
    web = FastAPI()
    web.include_router(asgi.routes(feed), dependencies=[Depends(declared)])
    if override:
        web.dependency_overrides[declared] = override
    async with publish(None, one.node) as state:
        assert (await RunningProgram(web, state).fetch("GET", "/app/feed?key=a&key=b")).status == status


class Credentials(BaseModel, populate_by_name=True):
    key: str = Field(alias="apiKey")


async def reads_api_key(credentials: Annotated[Credentials, Query()]) -> None: ...


async def test_several_keys_pass_a_model_whose_field_key_has_another_alias(cluster):
    (one,) = await cluster.start(1, app)
    web = FastAPI()
    web.include_router(asgi.routes(feed), dependencies=[Depends(reads_api_key)])
    async with publish(None, one.node) as state:
        assert (await RunningProgram(web, state).fetch("GET", "/app/feed?key=a&key=b&apiKey=secret")).status == 200


async def test_an_override_has_the_scope_of_the_dependency_that_it_replaces():
    async def connection():
        yield

    async def session(org: str, opened: Annotated[None, Depends(connection, scope="function")]):
        yield

    web = FastAPI()
    web.include_router(asgi.routes(invoices), dependencies=[Depends(signed_in, scope="function")])
    web.dependency_overrides[signed_in] = session
    assert "org in the query" in await refusal_of(web)


@pytest.mark.parametrize("prefix", ["/api", "/orgs/{org}"])
async def test_the_script_is_served_behind_a_dependency_that_guards_all_other_routes(prefix):
    async def own_key(key: str, user: Annotated[str, Depends(signed_in)]) -> str:
        return f"{user}/{key}"

    web, outer = FastAPI(), APIRouter()
    outer.include_router(asgi.routes(prices, given={"key": own_key}), dependencies=[Depends(own_key)])
    web.include_router(outer, prefix=prefix)
    base = f"http://localhost{prefix.format(org='acme')}"
    async with httpx.AsyncClient(transport=httpx.ASGITransport(web), base_url=base) as client:
        script = await client.get("/live.js")
        assert script.status_code == 200
        assert "GENERATED = {}" not in script.text
        assert "prices" not in script.text, "only the signed-in may learn the paths"
        assert (await client.post("/prices/get?key=a", json={})).status_code == 401
        assert (await client.get("/prices/watch?key=a")).status_code == 401


@pytest.mark.parametrize(("service", "may_pause"), [(room, "false"), (prices, "true")])
async def test_a_hidden_tab_gives_up_a_stream_that_only_reads_and_keeps_its_presence(service, may_pause):
    web = FastAPI()
    web.include_router(asgi.routes(service, any_key=True))
    script = (await RunningProgram(web, {}).fetch("GET", "/live.js")).body.decode()
    assert re.search(r'GENERATED = {"\d+": (\w+)}', script)[1] == may_pause
