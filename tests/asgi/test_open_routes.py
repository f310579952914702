"""The warning about routes that a sign-in in ``given`` does not reach."""

import httpx
import pytest
from fastapi import APIRouter, Depends, FastAPI, HTTPException

from swimring import Channel, Service, asgi
from swimring.recipes import Presence
from tests.support.web.asgi_program import running_program

pytestmark = pytest.mark.slow

room = Presence("room", str)
app = Service("app")


@app.on("talk")
async def talk(channel: Channel[str, str]) -> None: ...


async def signed_in() -> str:
    raise HTTPException(401)


GUARD = [Depends(signed_in)]


def warnings_in(caplog):
    return [one.getMessage() for one in caplog.records if getattr(one, "event", "") == "asgi.unguarded"]


async def test_the_start_names_each_inclusion_without_a_guard_in_one_line(caplog):
    web, routes = FastAPI(), asgi.routes(room, talk, given={"name": signed_in})
    web.include_router(routes, prefix="/open")
    web.include_router(routes, prefix="/closed", dependencies=GUARD)
    async with running_program(web) as program:
        (line,) = warnings_in(caplog)
        assert (await program.post("/closed/room/people", {"place": "lobby"})).status == 401
    assert "/open/room/people" in line
    assert "/open/app/talk" in line
    assert not any(path in line for path in ("/closed", "/room/visit", "live.js"))
    assert warnings_in(caplog) == [line]


async def test_a_mounted_program_warns_at_its_first_request(caplog):
    web, inner = FastAPI(), FastAPI()
    inner.include_router(asgi.routes(room, given={"name": signed_in}))
    web.mount("/api", inner)
    async with httpx.AsyncClient(transport=httpx.ASGITransport(web), base_url="http://localhost") as client:
        assert (await client.get("/api/room/visit?place=lobby&person=x")).status_code == 401
    (line,) = warnings_in(caplog)
    assert "/room/people" in line


@pytest.mark.parametrize(
    ("given", "of_program", "of_router"), [("name", GUARD, []), ("name", [], GUARD), ("key", [], []), ("", [], [])]
)
async def test_routes_that_are_guarded_or_have_no_sign_in_are_not_named(caplog, given, of_program, of_router):
    web, outer = FastAPI(dependencies=of_program), APIRouter(dependencies=of_router)
    outer.include_router(asgi.routes(room, talk, given=dict.fromkeys(given.split(), signed_in)))
    web.include_router(outer)
    async with running_program(web):
        assert not warnings_in(caplog)
