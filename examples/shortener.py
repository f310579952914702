"""A URL shortener. Each process is a web server and a node, and any of them may die without a loss.

Install ``pip install -e ".[examples]"``, and start it on as many ports as you like:

    hypercorn -k trio -b 127.0.0.1:8001 examples.shortener:web

    curl localhost:8001/api/links --json '{"url": "https://docs.python.org/3/", "name": "py"}'
    curl -i localhost:8001/py
    curl localhost:8001/api/links/py

If SHORTENER_PASSWORD is set, it is needed to make links: ``curl -u me:PASSWORD ...``. The links are in the SQLite file
.swimring/links.sqlite. For several machines, set SWIMRING_STORAGE to the URL of a PostgreSQL.
"""

import os
import secrets
from typing import Annotated

from fastapi import Depends, FastAPI, HTTPException, Request
from fastapi.responses import HTMLResponse, JSONResponse, RedirectResponse
from fastapi.security import HTTPBasic, HTTPBasicCredentials
from pydantic import BaseModel, Field, HttpUrl

from swimring import Caller, CallError, InvalidRequest, asgi
from swimring.recipes import Cache, Conflict, KeyValue

links = KeyValue("links", str, durable=True)
visits = KeyValue("visits", int, durable=True)
targets = Cache("targets", str, load=links.get, fresh_for=3600, near_for=60)  # most visits need no call to find a link

web = FastAPI(
    title="Short links",
    lifespan=asgi.lifespan(
        links, visits, targets, storage=os.environ.get("SWIMRING_STORAGE", ".swimring/links.sqlite")
    ),
    docs_url="/api/docs",
    openapi_url="/api/openapi.json",
    redoc_url=None,
)
Mesh = Annotated[Caller, Depends(asgi.mesh)]


class NewLink(BaseModel):
    """The request for a link. Without a name, the link gets a random one."""

    url: HttpUrl
    name: Annotated[str, Field(pattern="^[A-Za-z0-9_-]{1,64}$")] | None = None


class Link(BaseModel):
    """A link, and how often it was followed."""

    name: str
    url: str
    visits: int


async def check_password(found: Annotated[HTTPBasicCredentials | None, Depends(HTTPBasic(auto_error=False))]) -> None:
    password = os.environ.get("SHORTENER_PASSWORD", "")
    if password and not (found and secrets.compare_digest(found.password.encode(), password.encode())):
        raise HTTPException(401, "the password is wrong", {"WWW-Authenticate": "Basic"})


@web.exception_handler(InvalidRequest)
async def no_such_link(_request: Request, _error: Exception) -> JSONResponse:
    return JSONResponse({"detail": "no link has such a long name"}, 404)


@web.exception_handler(CallError)
async def unavailable(_request: Request, error: Exception) -> JSONResponse:
    return JSONResponse({"detail": f"{type(error).__name__}: try again"}, 503)


@web.post("/api/links", status_code=201, dependencies=[Depends(check_password)])
async def make_link(new: NewLink, mesh: Mesh) -> Link:
    name = new.name or secrets.token_urlsafe(6)
    try:
        await links.put(mesh, name, str(new.url), expect=0)
    except Conflict:
        await targets.invalidate(mesh, name)  # this may repeat a request that has failed after its `put`
        raise HTTPException(409, f"{name} exists") from None
    await targets.invalidate(mesh, name)  # some process may know that there was none
    return Link(name=name, url=str(new.url), visits=0)


@web.get("/api/links", dependencies=[Depends(check_password)])
async def all_links(mesh: Mesh) -> list[Link]:
    found = await links.get_many(mesh, [str(name) async for name in links.keys(mesh)])
    counts = await visits.get_many(mesh, found)
    return [Link(name=name, url=url, visits=counts.get(name, 0)) for name, url in sorted(found.items())]


@web.get("/api/links/{name}")
async def one_link(name: str, mesh: Mesh) -> Link:
    url = await links.get(mesh, name)
    if url is None:
        raise HTTPException(404, f"no link {name}")
    return Link(name=name, url=url, visits=await visits.get(mesh, name) or 0)


@web.delete("/api/links/{name}", status_code=204, dependencies=[Depends(check_password)])
async def delete_link(name: str, mesh: Mesh) -> None:
    await links.delete(mesh, name)
    await visits.delete(mesh, name)
    await targets.invalidate(mesh, name)


@web.head("/{name}")
@web.get("/{name}")
async def follow(name: str, request: Request, mesh: Mesh) -> RedirectResponse:
    url = await targets.get(mesh, name)
    if url is None:
        raise HTTPException(404, f"no link {name}")
    if request.method == "GET":  # programs that check links send HEAD
        await visits.add(mesh, name)
    return RedirectResponse(url, 302)


@web.get("/", dependencies=[Depends(check_password)])
async def page() -> HTMLResponse:
    return HTMLResponse(PAGE)


PAGE = """<!doctype html><meta name="viewport" content="width=device-width"><title>Short links</title>
<style>body { font: 1rem system-ui; max-width: 40rem; margin: 3rem auto; padding: 0 1rem } input { width: 100% }</style>
<h1>Short links</h1>
<form><label>Long address <input name="url" type="url" required></label>
<label>Name, if you want one <input name="name" pattern="[A-Za-z0-9_\\-]{1,64}"></label><button>Shorten</button></form>
<p role="status"></p>
<script>
document.forms[0].onsubmit = async event => {
  event.preventDefault()
  const {url, name} = Object.fromEntries(new FormData(event.target))
  const headers = {"Content-Type": "application/json"}
  const response = await fetch("/api/links", {method: "POST", headers, body: JSON.stringify({url, name: name || null})})
  const answer = await response.json(), link = document.createElement("a")
  link.href = link.textContent = new URL(answer.name ?? "", location)
  document.querySelector("p").replaceChildren(response.ok ? link : JSON.stringify(answer.detail))
}
</script>"""
