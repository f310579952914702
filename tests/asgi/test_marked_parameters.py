"""A handler's parameter that FastAPI would fill on the server never comes from the client."""

from collections.abc import AsyncIterator
from dataclasses import dataclass
from types import SimpleNamespace
from typing import Annotated

import pytest
from fastapi import Cookie, Depends, FastAPI, Header, HTTPException, Security

from swimring import Channel, ConfigError, Request, Service, asgi
from swimring.codec import FOR_WEB_SERVER
from swimring.service import contract_source
from tests.support.simulation.simulated_nodes import simulated
from tests.support.values.written_contracts import check, imported
from tests.support.web.asgi_program import running_program


async def signed_in(session: Annotated[str, Cookie()] = "") -> str:
    if not session:
        raise HTTPException(401)
    return session


@dataclass
class Paging:
    size: int = 10


@dataclass
class Visitor:
    role: Annotated[str, Header()]


type Me = Annotated[str, Security(signed_in)]
type SignedIn[T] = Annotated[T, Depends(signed_in)]


async def annotated(request: Request, me: Annotated[str, Depends(signed_in)]) -> str:
    return me


async def as_default(request: Request, me: str = Depends(signed_in)) -> str:
    return me


async def aliased(request: Request, me: Me) -> str:
    return me


async def generic(request: Request, me: SignedIn[str]) -> str:
    return me


async def optional(request: Request, me: Me | None = None) -> None: ...


async def of_header(request: Request, me: Annotated[str, Header()]) -> None: ...


async def of_cookie(request: Request, me: Annotated[str, Cookie()] = "") -> None: ...


async def in_class(request: Request, me: Annotated[Visitor, Depends()]) -> None: ...


async def stream(request: Request, me: Me) -> AsyncIterator[str]:
    yield me


async def socket(channel: Channel[str, str], me: Me) -> None: ...


async def paged(request: Request, paging: Annotated[Paging, Depends()]) -> int:
    return paging.size


@pytest.mark.parametrize(
    "function", [annotated, as_default, aliased, generic, optional, of_header, of_cookie, in_class, stream, socket]
)
@pytest.mark.parametrize("is_of_contract", [False, True])
def test_a_marked_parameter_is_refused_with_the_remedy(function, is_of_contract):
    app = Service("office")
    handler = app.on("report", idempotent=True)(function)
    if is_of_contract:
        handler = imported(contract_source(app)).report
    asgi.routes(handler, given={"me": signed_in}, any_key=True)
    with pytest.raises(ConfigError, match=r"given=\{'me'"):
        asgi.routes(handler)
    for operation in "GET /report", "GET /report/{me}":
        with pytest.raises(ConfigError, match=r"given=\{'me'"):
            asgi.route(operation, handler)


@pytest.mark.parametrize("function", [annotated, as_default, paged])
def test_the_mark_is_no_difference_between_a_contract_and_its_service(function):
    app = Service("office")
    app.on("report")(function)
    assert check(imported(contract_source(app)), SimpleNamespace(app=app)) == ([], [])


@pytest.mark.parametrize("function", [annotated, as_default, aliased, generic])
@simulated
async def test_with_the_remedy_the_server_decides_and_a_class_without_marks_stays_with_the_client(network, function):
    app = Service("office")
    web = FastAPI(lifespan=asgi.lifespan(app, cluster="test", network=network.at("a"), host=network.host("a")))
    web.include_router(asgi.routes(app.on("report")(function), given={"me": signed_in}))
    web.include_router(asgi.routes(app.on("paged")(paged)))
    async with running_program(web) as running:
        assert (await running.post("/office/report", {}, cookie="session=bob")).json == "bob"
        assert (await running.post("/office/report", {"me": "ada"}, cookie="session=bob")).status == 422
        assert (await running.post("/office/report", {"me": "ada"})).status == 401
        assert (await running.post("/office/paged", {"paging": {"size": 3}})).json == 3


@pytest.mark.parametrize("function", [annotated, as_default, generic, stream])
@simulated
async def test_the_node_refuses_a_client_the_parameter_whose_mark_an_old_contract_lacks(network, function):
    app = Service("office")
    app.on("report", idempotent=True)(function)
    app.on("paged")(paged)
    old = imported(contract_source(app).replace(FOR_WEB_SERVER, "no mark"))
    web = FastAPI(lifespan=asgi.lifespan(app, cluster="test", network=network.at("a"), host=network.host("a")))
    web.include_router(asgi.route("GET /open", old.report, any_key=True))
    web.include_router(asgi.route("GET /mended", old.report, given={"me": signed_in}, any_key=True))
    web.include_router(asgi.routes(old.paged, any_key=True))
    async with running_program(web) as running:
        refusal = await running.fetch("GET", "/open?me=ada")
        assert b"given=" in refusal.body
        assert b"ada" not in refusal.body
        assert b'"bob"' in (await running.fetch("GET", "/mended", cookie="session=bob")).body
        assert (await running.post("/office/paged", {"paging": {"size": 3}})).json == 3
