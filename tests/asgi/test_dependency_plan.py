"""A route answers by its plan as it does through FastAPI, and dependencies act as in a route of the program."""

from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from typing import Annotated

import httpx
import pytest
import trio
from fastapi import BackgroundTasks, Cookie, Depends, FastAPI, Header, HTTPException, Request, Response, Security
from fastapi.security import HTTPBearer
from opentelemetry.sdk.trace import TracerProvider
from pydantic import AfterValidator
from starlette.middleware.body_limit import RequestBodyLimitMiddleware

import swimring
from swimring import asgi
from swimring.asgi import program_state
from swimring.asgi.generated_routes import call_route, dependency_plan
from swimring.testing import open_simulated_network
from tests.support.simulation.simulated_nodes import node_at

pytestmark = [pytest.mark.slow, pytest.mark.usefixtures("autojump_clock")]
app = swimring.Service("shop")
ran = []


@app.on("buy", idempotent=True)
async def buy(
    request: swimring.Request, user: str, count: Annotated[int, AfterValidator(lambda n: ran.append("body") or n)] = 1
) -> str:
    ran.append("handler")
    return f"{request.key} {user} {6 // count}"


@app.on("watch", idempotent=True)
async def watch(request: swimring.Request, user: str) -> AsyncIterator[int]:
    yield 1


async def session(request: Request, token: Annotated[str, Cookie()], x_age: Annotated[int, Header()] = 0):
    ran.append(("session", x_age, await request.body()))
    if token != "ann":
        raise {"own": LookupError(), "bug": OSError(), "call": swimring.Unreachable("x")}.get(token, HTTPException(401))
    return token


async def user(name: Annotated[str, Depends(session)]):
    ran.append("user")
    return name


async def tenant(number: int):
    ran.append(number)


async def deny():
    raise HTTPException(403)


async def transaction():
    yield
    ran.append("committed")


async def renew(response: Response, tasks: BackgroundTasks, x_status: Annotated[int | None, Header()] = None):
    response.set_cookie("token", "new")
    response.set_cookie("seen", "yes")
    response.headers["X-Left"] = "9"
    response.status_code = x_status
    tasks.add_task(ran.append, "afterwards")


PLANNED = {
    "open": [],
    "twice": [Depends(session)],
    "closed": [Depends(deny)],
    "bearer": [Depends(HTTPBearer())],
    "tenant/{number}": [Depends(tenant)],
}
UNPLANNED = {
    "def": [Depends(lambda: ran.append("def"))],
    "yield": [Depends(transaction)],
    "scopes": [Security(session, scopes=["buy"])],
    "uncached": [Depends(session, use_cache=False)] * 2,
    "query": [Depends(tenant)],
    "renew": [Depends(renew)],
}
BODIES = b"", b"{", b"[]", b'{"count": "x"}', b'{"count": 0}', b'{"user": "bob"}', b'{"\xff": 1}', b" " * 70_000 + b"{}"
REQUESTS = [
    *({"body": body} for body in BODIES),
    *({"query": query} for query in ("", "key=", "key=a+%C3%A9", "key=%ff", "key=a&key=b", "number=1")),
    *({"cookie": f"token={token}"} for token in ("eve", "own", "bug", "call")),
    {"cookie": "", "body": b'{"count": "x"}'},
    {"x-age": "x"},
    {"authorization": "Bearer t"},
    {"sec-fetch-site": "cross-site"},
    {"content-type": "text/plain"},
    {"content-type": "application/json; charset=utf-8"},
    {"content-length": "2000000"},
    {"idempotency-key": ""},
    {"method": "GET"},
    {"parts": [b'{"count"', b": 3}"]},
    {"parts": [OSError()]},
]


@pytest.fixture
def plans(monkeypatch):
    """The plans that have run."""
    used = []
    run = dependency_plan.DependencyPlan.run
    monkeypatch.setattr(dependency_plan.DependencyPlan, "run", lambda plan, one: used.append(plan) or run(plan, one))
    return used


@asynccontextmanager
async def serving(**options):
    web = FastAPI(exception_handlers={LookupError: lambda *_: Response("own", 418)}, **options)
    routes = asgi.routes(app, given={"user": user})
    for prefix, dependencies in (PLANNED | UNPLANNED).items():
        web.include_router(routes, prefix=f"/{prefix}", dependencies=dependencies)

    @web.post("/plain", dependencies=[Depends(renew)])
    async def plain() -> str:
        return "k ann 3"

    async with (
        open_simulated_network(seed=1) as network,
        node_at(network, "a", app) as node,
        program_state.publish(web, node),
    ):
        yield web


async def ask(web, path, *, body=b'{"count": 2}', parts=(), query="key=k", method="POST", **headers):
    """Return the status, the headers and the body of the answer, and what has run for it."""
    left = list(parts or [body])
    sent = []

    async def receive():
        part = left.pop(0) if left else await trio.sleep_forever()
        if isinstance(part, Exception):
            raise part
        return {"type": "http.request", "body": part, "more_body": bool(left)}

    async def send(message):
        sent.append(message)

    headers = httpx.Headers({"host": "localhost", "content-type": "application/json", "cookie": "token=ann"} | headers)
    scope = {"type": "http", "method": method, "path": path, "query_string": query.encode(), "headers": headers.raw}
    ran.clear()
    try:
        await web(scope, receive, send)
    except OSError:
        ran.append("raised")
    return sent[0]["status"], sent[0]["headers"], b"".join(one["body"] for one in sent[1:]), ran.copy()


async def stamp(request, go_on):
    response = await go_on(request)
    response.headers["X-Stamp"] = "yes"
    return response


@pytest.mark.parametrize("has_middleware", [False, True])
@pytest.mark.parametrize("prefix", ["open", "twice", "closed", "bearer", "tenant/7", "tenant/x"])
async def test_a_plan_answers_as_fastapi_does_and_runs_the_same(prefix, has_middleware, plans, monkeypatch):
    async with serving() as web:
        if has_middleware:
            web.middleware("http")(stamp)
        by_plan = [await ask(web, f"/{prefix}/shop/buy", **request) for request in REQUESTS]
        assert len(plans) == 18
        monkeypatch.setattr(call_route, "plan_for", lambda *_: None)
        assert by_plan == [await ask(web, f"/{prefix}/shop/buy", **request) for request in REQUESTS]


async def test_each_inclusion_has_its_own_login_which_runs_before_the_body_is_validated(plans):
    async with serving() as web:
        for _ in range(2):
            status, _, body, steps = await ask(web, "/open/shop/buy")
            assert (status, body, steps[1:3]) == (200, b'"k ann 3"', ["user", "body"])
            status, _, _, steps = await ask(web, "/closed/shop/buy")
            assert (status, steps) == (403, [])
    assert plans[0] is plans[2] is not plans[1]


@pytest.mark.parametrize("prefix", UNPLANNED)
async def test_fastapi_runs_the_dependencies_that_a_plan_does_not_know(prefix, plans):
    async with serving() as web:
        status, *_ = await ask(web, f"/{prefix}/shop/buy", query="number=1" if prefix == "query" else "")
    assert (status, plans) == (200, [])


async def test_a_part_of_a_dependency_that_a_later_fastapi_adds_prevents_the_plan(plans, monkeypatch):
    monkeypatch.setattr(dependency_plan, "_KNOWN", dependency_plan._KNOWN - {"cookie_params"})
    async with serving() as web:
        assert (await ask(web, "/open/shop/buy"))[0] == 200
    assert not plans


async def test_an_override_counts_after_the_plan_was_made(plans):
    async with serving() as web:
        await ask(web, "/open/shop/buy")
        web.dependency_overrides[session] = lambda: "tester"
        assert (await ask(web, "/open/shop/buy"))[2] == b'"k tester 3"'
    assert len(plans) == 1


async def test_fastapi_answers_under_a_body_limit_of_the_program(plans):
    async with serving() as web:
        web.add_middleware(RequestBodyLimitMiddleware, max_body_size=1000)
        assert (await ask(web, "/open/shop/buy"))[0] == 200
    assert not plans


async def test_fastapi_answers_while_its_telemetry_is_on(plans):
    async with serving(telemetry={"tracer_provider": TracerProvider()}) as web:
        assert (await ask(web, "/open/shop/buy"))[0] == 200
    assert not plans


@pytest.mark.parametrize("headers", [{}, {"x-status": "201"}, {"x-status": "204"}])
async def test_a_dependency_sets_cookies_headers_status_and_tasks_as_in_a_plain_route(headers):
    async with serving() as web:
        *plain, _ = await ask(web, "/plain", **headers)
        *result, for_result = await ask(web, "/renew/shop/buy", **headers)
        *stream, for_stream = await ask(web, "/renew/shop/watch", method="GET", **headers)
    assert result == plain
    assert (stream[0], stream[1][-3:]) == (plain[0], plain[1][-3:])
    assert for_result[-1] == for_stream[-1] == "afterwards"


async def test_a_failed_call_keeps_its_status_and_still_renews_the_session():
    async with serving() as web:
        status, headers, *_ = await ask(web, "/renew/shop/buy", body=b'{"count": 0}', **{"x-status": "201"})
    assert status == 500
    assert [name for name, _ in headers].count(b"set-cookie") == 2


@pytest.mark.parametrize(
    ("module", "flag", "planned"), [(dependency_plan, "_CAN_READ_FIELDS", 1), (call_route, "_KEEPS_BODY", 2)]
)
async def test_the_answer_is_the_same_without_a_private_name(plans, monkeypatch, module, flag, planned):
    assert getattr(module, flag)
    async with serving() as web:
        expected = await ask(web, "/open/shop/buy")
    monkeypatch.setattr(module, flag, False)
    async with serving() as web:
        assert await ask(web, "/open/shop/buy") == expected
    assert len(plans) == planned
