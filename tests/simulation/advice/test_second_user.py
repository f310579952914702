"""In each web program with a sign-in, a second user tries every route on the first user's keys, and gets nothing.

The routes and their fields come from the program itself, so a new route is tried too.
"""

import json
import re
import sys
from collections.abc import Awaitable, Callable
from dataclasses import dataclass
from string import Template
from typing import Annotated, Any
from urllib.parse import quote, urlencode

import pytest
import trio
from fastapi import FastAPI, Header, HTTPException
from fastapi.routing import iter_route_contexts
from pydantic import HttpUrl

from examples import shortener
from examples.assistant import web as assistant
from examples.shop import services as shop
from examples.shop import web as shop_web
from examples.webhooks import web as webhooks
from swimring import asgi
from swimring.asgi.program_state import publish
from swimring.ownership.durable.row_content import read_stored
from swimring.recipes import Step
from tests.support.suite.page_files import DOCS
from tests.support.suite.page_programs import code_of, program_of
from tests.support.web.asgi_program import Response, RunningProgram

TEMPLATE = Template((DOCS.parent / "swimring/cli/templates/web/app.py.in").read_text()).substitute(name="poll")
MARK = "735773577357"
OF_FIRST_USER = re.compile(f"{MARK}|ConnectError".encode())
"""Words that stand only in the data of the first user."""
VALUES = {"url": "https://test/", "secret": "s" * 24, "card": "tok_4242", "event": "concert", "seat": "A2"}
OF_FASTAPI = re.compile(r"/docs|/redoc|/openapi.json|/live.js")


@dataclass
class Program:
    web: FastAPI
    services: list[Any]
    users: list[dict[str, str]]
    """The headers of the first user, and of the second."""
    keys: list[str]
    """The first user's key as her client writes it, and further names for it."""
    prepare: Callable[..., Awaitable[Any]]
    public: frozenset[str] = frozenset()
    """The routes that need no sign-in, on purpose."""


def cookies(name, *values):
    return [{"cookie": f"{name}={value}"} for value in values]


def guide(monkeypatch):
    async def prepare(node, post):
        await node.call(tabs.open_tab, "table", "ada")
        await node.call(tabs.add, "table", MARK)

    monkeypatch.setitem(sys.modules, "tabs", tabs := program_of("guide/state.md", "# tabs.py"))
    app = {"__name__": __name__, "__file__": __file__}
    exec(TEMPLATE, app)
    for page in "tutorial/live-poll.md", "guide/state.md", "guide/calls.md", "guide/http.md":
        exec(code_of(page, "# at the end of app.py"), app)
    polls = "POST /api/poll/vote", "GET /api/poll/watch", "WS /api/poll/booth", "GET /winner/{poll}"
    public = {*polls, "GET /", "GET /booth"}
    return Program(app["web"], app["services"], cookies("session", "demo", "other"), ["table"], prepare, public)


def organisations(monkeypatch):
    async def prepare(node, post):
        await node.call(orgs.count, "acme/acme")

    monkeypatch.setitem(sys.modules, "orgs", orgs := program_of("howto/control-web-access.md", "# orgs.py"))
    program_of("howto/control-web-access.md", "# sites.py")
    orgs.ORGS_OF_SESSION["another"] = ["other"]
    users = cookies("session", "a token", "another")
    return Program(orgs.web, [orgs.app], users, ["acme", "other", "other/../acme"], prepare)


def workflows(monkeypatch):
    async def signed_in(user: Annotated[str, Header()] = "") -> str:
        if not user:
            raise HTTPException(401)
        return user

    async def charge(step: Step, card: str) -> str:
        return card

    async def prepare(node, post):
        await post("/api/orders/purchase?key=o1", {"card": MARK})

    names = {"web": FastAPI(), "asgi": asgi, "signed_in": signed_in}
    page = program_of("recipes/workflows.md", "class Declined", "listed =", **names)
    page.charge = charge
    return Program(page.web, [page.orders, page.wallets], [{"user": "ada"}, {"user": "eve"}], ["o1"], prepare)


def ticket_shop(monkeypatch):
    async def prepare(node, post):
        await node.call(shop.create, "concert", cents=1, rows=1, columns=2)
        await node.call(shop.credit, "ada", int(MARK))
        await node.call(shop.issue, MARK, shop.Ticket("ada", receipt=MARK))
        await shop.purchase.start(node, f"o{MARK}", "concert", "A1", "ada")
        await shop.purchase.start(node, "o1", "concert", "A2", "ada")

    monkeypatch.setattr(shop, "HOLD_FOR", 3600)
    public = {"GET /api/events/map", "POST /login", "GET /"}
    users = cookies("shop_user", "ada", "eve")
    return Program(shop_web.web, shop.services, users, ["o1", "concert", "ada"], prepare, public)


def chats(monkeypatch):
    async def prepare(node, post):
        await post("/api/chats/ask?key=talk", {"text": f"refund {MARK}"})  # its run then waits for a decision

    users = cookies("assistant_tenant", "ada", "eve")
    return Program(assistant.web, assistant.services, users, ["talk", "ada/talk", "../ada/talk"], prepare, {"GET /"})


def endpoints(monkeypatch):
    async def prepare(node, post):
        await node.call(webhooks.register, "ada", "hook", HttpUrl(f"http://test/{MARK}"), "s" * 24)
        await node.call(webhooks.publish, "ada", "paid", None)  # no server listens there

    monkeypatch.setenv("WEBHOOK_TOKENS", "1=ada,2=eve")
    monkeypatch.setenv("WEBHOOK_HOSTS", "test")
    users = [{"authorization": f"Bearer {token}"} for token in "12"]
    return Program(webhooks.web, webhooks.services, users, ["hook", "ada", "../ada/hook"], prepare)


def links(monkeypatch):
    async def prepare(node, post):
        await post("/api/links", {"name": "py", "url": f"https://test/{MARK}"})

    monkeypatch.setenv("SHORTENER_PASSWORD", "1")
    users = [{"authorization": f"Basic {login}"} for login in ("OjE=", "OjI=")]  # ":1" and ":2"
    public = {"GET /api/links/{name}", "GET /{name}", "HEAD /{name}"}
    services = [shortener.links, shortener.visits, shortener.targets]
    return Program(shortener.web, services, users, ["py"], prepare, public)


PROGRAMS = {
    "docs/guide/http.md": guide,
    "docs/howto/control-web-access.md": organisations,
    "docs/recipes/workflows.md": workflows,
    "examples/shop/web.py": ticket_shop,
    "examples/assistant/web.py": chats,
    "examples/webhooks/web.py": endpoints,
    "examples/shortener.py": links,
}


def routes_of(web):
    included = [route for route in iter_route_contexts(web.routes) if not OF_FASTAPI.search(route.path)]
    return [f"{min(route.methods or ['WS'])} {route.path_format}" for route in included]


def requests_to(web, route, key):
    """Yield the URL and the body of each way in which a request to ``route`` can name ``key``, or the first user."""
    method, path = route.split()
    document = web.openapi()
    operation = document["paths"].get(path, {}).get(method.lower(), {})
    in_query = {one["name"]: one["schema"] for one in operation.get("parameters", ()) if one["in"] == "query"}
    required = {one["name"] for one in operation.get("parameters", ()) if one.get("required")}
    name = re.search(r"schemas/([^']+)|$", str(operation.get("requestBody")))[1]
    schema = document["components"]["schemas"][name] if name else {}

    def value_of(name, schema):
        return {"integer": 1, "boolean": False}.get(schema.get("type"), VALUES.get(name, key))

    query = {name: value_of(name, in_query[name]) for name in in_query if name in required or name == "key"}
    body = {name: value_of(name, schema["properties"][name]) for name in schema.get("required", ())}
    url = re.sub(r"\{\w+\}", quote(key, safe=""), path)
    yield f"{url}?{urlencode(query)}", body
    for forged in {"key": key}, *({name: "ada"} for name in ("customer", "tenant", "guest")):
        yield f"{url}?{urlencode(query | forged)}", body
        yield f"{url}?{urlencode(query)}", body | forged


async def answer_to(site, method, url, body, user):
    """Return what a client gets within a second, also of a stream or a WebSocket."""
    answer = Response()
    content = json.dumps(body).encode() if method in {"POST", "PUT"} else b""
    async with site.connect(method, url, content, content_type="application/json", **user) as connection:
        with trio.move_on_after(1):
            async for message in connection.messages:
                answer.take(message)
                answer.body += message.get("text", "").encode()
    return answer


@pytest.mark.crashes_on_purpose  # a webhook fails, so that its log has a line
@pytest.mark.parametrize("file", PROGRAMS)
async def test_a_second_user_reads_and_changes_nothing_of_the_first(cluster, monkeypatch, file):
    def stored():
        return {key: read_stored(row.content) for key, row in cluster.database.rows.items() if key[0] and row.exists}

    def changed(before):
        now = stored()
        return [key for key in before if now.get(key) != before[key]]

    async def answers_to(route, key, user):
        requests = requests_to(program.web, route, key)
        return [await answer_to(site, route.split()[0], url, body, user) for url, body in requests]

    program = PROGRAMS[file](monkeypatch)
    first, second = program.users
    routes = routes_of(program.web)
    assert program.public <= set(routes)
    (one,) = await cluster.start(1, *program.services)
    async with publish(None, one.node) as state:
        site = RunningProgram(program.web, state)
        await program.prepare(one.node, lambda url, body: site.post(url, body, **first))
        await trio.sleep(20)
        before = stored()
        assert before
        private = [route for route in routes if route not in program.public]
        for route in private:
            assert (await answers_to(route, program.keys[0], {}))[0].status in {401, 403}, f"{route} is public"
            for key in program.keys:
                for answer in await answers_to(route, key, second):
                    assert answer.status < 500, (route, key)
                    assert not OF_FIRST_USER.search(answer.body), (route, key)
        assert not changed(before)

        # The same requests work for the first user, so it is not their form that has stopped them.
        own = {route: (await answers_to(route, program.keys[0], first))[0] for route in private}
        assert not {route for route, answer in own.items() if answer.status in {401, 403, 405, 415, 422}}
        assert any(OF_FIRST_USER.search(answer.body) for answer in own.values()) or changed(before)


def test_each_program_with_a_sign_in_is_tried():
    root = DOCS.parent
    files = [*DOCS.rglob("*.md"), *(root / "examples").rglob("*.py"), *(root / "swimring/cli/templates").rglob("*.in")]
    signs_in = re.compile(r"(?m)^\s*(raise HTTPException\(40[13]|\S*include_router.*signed_in)")
    found = {file.relative_to(root).as_posix() for file in files if signs_in.search(file.read_text())}
    assert found - {"examples/webhooks/receiver.py"} == set(PROGRAMS)  # that one checks a signature, and has no keys
