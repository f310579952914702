"""What visitors, dependencies and own routes get when a call fails, and what a visitor cannot set."""

import importlib
import shutil
import sys
import uuid
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager, suppress
from functools import partial, wraps
from typing import Annotated

import httpx
import pytest
import trio
from fastapi import BackgroundTasks, Depends, FastAPI, HTTPException, Response

from swimring import Caller, Channel, HandlerFailed, Overloaded, Reminder, Request, Service, asgi
from swimring.asgi.program_state import publish
from swimring.recipes import Cache, KeyValue, Locks, Schedule, WorkflowRun, Workflows
from swimring.service.handlers import worded_errors
from tests.support.web.asgi_program import running_program

pytestmark = pytest.mark.slow

CARD = "4111-1111"
app, flows = Service("shop"), Workflows("flows")
declaring = Workflows("declaring", errors=[ValueError])
app.own_keys(int, durable=True)


def check(how):
    if how == "own":
        raise ValueError("sold out")
    {"": str, "python": int, "stdlib": uuid.UUID}[how](CARD)


@app.on("pay", once=True)
@app.on("buy")
async def buy(request: Request, how: str) -> None:
    check(how)


@app.on("relay")
async def relay(request: Request, how: str) -> None:
    await request.node.call(buy, "other", how)


@app.on("feed", idempotent=True)
async def feed(request: Request, how: str) -> AsyncIterator[None]:
    yield check(how)


@app.on("talk")
async def talk(channel: Channel[str, str], how: str) -> None:
    check(how)


@app.on("hang")
async def hang(request: Request) -> None:
    await trio.sleep_forever()


@app.on("busy")
async def busy(request: Request) -> None:
    raise Overloaded("the warehouse is busy")


@flows.workflow("order")
async def order(run: WorkflowRun) -> None:
    check("python")


async def check_card(step, how: str) -> None:
    check(how)


@declaring.workflow("order")
async def declared_order(run: WorkflowRun, how: str, where: str) -> None:
    try:
        if where == "step":
            await run.step(check_card, how)
        elif where == "call":
            await run.call(pay_card, "k", how)
        else:
            check(how)
    finally:
        await run.sleep(3600)  # the error is then read from the journal


@app.on("pay_card", once=True)
async def pay_card(request: Request, how: str) -> None:
    check(how)


@asynccontextmanager
async def serving(cluster, web, *services):
    (one,) = await cluster.start(1, *services or (app, flows))
    async with publish(web, one.node) as state, running_program(web) as program:
        program._state.update(state)
        yield program


def routes_of(*offered, dependencies=()):
    web = FastAPI()
    web.include_router(asgi.routes(*offered, any_key=True), dependencies=dependencies)
    return web


# ------------------------------------------------------------------------------------------------- texts of errors


@pytest.mark.parametrize("how", ["own", "python", "stdlib"])
async def test_a_visitor_reads_only_the_texts_that_the_program_has_worded(cluster, how):
    async with serving(cluster, routes_of(app, flows)) as site:
        answers = [await site.post(f"/shop/{name}?key=a", {"how": how}) for name in ("buy", "relay")]
        answers += [await site.post("/shop/pay?key=a", {"how": how}, idempotency_key="1") for _ in range(2)]
        answers.append(await site.fetch("GET", f"/shop/feed?how={how}"))
        async with site.connect("WS", f"/shop/talk?how={how}") as socket:
            texts = [str(await socket.receive()), *(answer.body.decode() for answer in answers)]
    assert all(("sold out" if how == "own" else "the log has the reason") in text for text in texts), texts
    assert not any(CARD in text for text in texts)


async def test_no_visitor_reads_the_problem_of_a_run(cluster):
    async with serving(cluster, routes_of(flows)) as site:
        await site.post("/flows/order?key=o")
        result, status = [await site.post(f"/flows/{name}?key=o") for name in ("order.result", "status")]
    assert (result.json["title"], status.json["error"]) == ("RunFailed", "RunFailed")
    assert CARD.encode() not in result.body + status.body


@pytest.mark.parametrize("how", ["own", "python"])
async def test_the_result_of_a_run_shows_a_visitor_only_the_texts_of_the_program(cluster, how):
    places = "workflow", "step", "call"
    async with serving(cluster, routes_of(declaring), app, declaring) as site:
        for where in places:
            await site.post(f"/declaring/order?key={where}", {"how": how, "where": where})
        await trio.sleep(4000)
        for where in places:
            answer = await site.post(f"/declaring/order.result?key={where}")
            assert (answer.status, answer.json["title"]) == (400, "ValueError"), where
            assert ("sold out" if how == "own" else "the log has the reason") in answer.json["detail"], where
            with pytest.raises(ValueError, match="sold out" if how == "own" else CARD):
                await declared_order.result(cluster.nodes[0].node, where)


@pytest.mark.parametrize("folder", ["site-packages", "target", "zipped"])
async def test_an_installed_program_shows_the_texts_of_its_distribution_only(cluster, tmp_path, monkeypatch, folder):
    worded_errors._siblings.cache_clear()
    files = {
        "editable-1.dist-info/METADATA": "Metadata-Version: 2.1\nName: editable\nVersion: 1\n",
        "editable-1.dist-info/RECORD": "__editable__.editable-1.pth,,\n",
        "other-1.dist-info/METADATA": "Metadata-Version: 2.1\nName: other\nVersion: 1\n",
        "other-1.dist-info/RECORD": "other_library.py,,\n",
        "shop_rules.py": "def reserve(): raise ValueError('sold out')",
        "other_library.py": "def reserve(): raise ValueError('a secret')",
        "shop_handlers.py": "async def buy(request, module: str) -> None: __import__(module).reserve()",
        "shop-1.dist-info/METADATA": "Metadata-Version: 2.1\nName: shop\nVersion: 1\n",
        "shop-1.dist-info/RECORD": "shop_rules.py,,\nshop_handlers.py,,\n",
    }
    for name, text in files.items():
        (file := tmp_path / folder / name).parent.mkdir(parents=True, exist_ok=True)
        file.write_text(text)
    installed = str(tmp_path / folder)
    monkeypatch.syspath_prepend(shutil.make_archive(installed, "zip", installed) if folder == "zipped" else installed)
    (sources := tmp_path / "my-packages").mkdir()
    (sources / "editable.py").write_text("def reserve(): raise ValueError('closed')")
    monkeypatch.syspath_prepend(sources)
    modules = "shop_rules", "editable", "other_library"
    service = Service("shop")
    service.on("buy")(importlib.import_module("shop_handlers").buy)
    async with serving(cluster, routes_of(service), service) as site:
        own, editable, other = [(await site.post("/shop/buy", {"module": name})).json["detail"] for name in modules]
    for name in *modules, "shop_handlers":
        del sys.modules[name]
    assert (own, editable, "secret" in other) == ("sold out", "closed", False)


async def test_a_program_may_be_mounted_into_itself(cluster):
    web = routes_of(app)
    web.mount("/v1", web)
    async with serving(cluster, web) as site:
        assert (await site.post("/v1/shop/buy?key=a", {"how": "own"})).json["detail"] == "sold out"


# ----------------------------------------------------------------------------------------------------- dependencies


@pytest.mark.parametrize(("how", "end"), [("", "commit"), ("own", 400)])
@pytest.mark.parametrize("way", ["POST", "GET", "WS", "dependency"])
async def test_a_dependency_commits_only_after_a_success(cluster, how, end, way):
    ends = []

    async def transaction():
        try:
            yield
        except HTTPException as error:
            ends.append(error.status_code)
            raise
        ends.append("commit")

    async def call_first(mesh: Annotated[Caller, Depends(asgi.mesh)]):
        if way == "dependency" and how:
            await mesh.call(busy, "k")

    async with serving(cluster, routes_of(app, dependencies=[Depends(transaction), Depends(call_first)])) as site:
        if way == "WS":
            async with site.connect("WS", f"/shop/talk?how={how}") as socket:
                await socket.receive()
        elif way == "GET":
            await site.fetch("GET", f"/shop/feed?how={how}")
        else:
            await site.post("/shop/buy?key=a", {"how": how})
    assert ends == [429 if way == "dependency" and how else end]


@pytest.mark.parametrize("scope", ["function", "request"])
async def test_a_failed_call_keeps_its_problem_document_and_its_background_tasks(cluster, scope):
    ran = []

    async def audit(tasks: BackgroundTasks, response: Response):
        response.headers["x-audit"] = "1"
        tasks.add_task(ran.append, "task")
        with suppress(HTTPException):
            yield
            ran.append("commit")

    web = routes_of(app, dependencies=[Depends(audit, scope=scope)])
    for caught in 400, HTTPException:
        web.add_exception_handler(caught, lambda _request, _error: Response(status_code=418))
    async with serving(cluster, web) as site:
        answer = await site.post("/shop/buy?key=a", {"how": "own"})
    assert (answer.status, answer.json["detail"], answer.headers["x-audit"], ran) == (400, "sold out", "1", ["task"])


async def test_no_cache_keeps_an_error_that_passes(cluster):
    kept = {
        "cache-control": "max-age=60",
        "cdn-cache-control": "max-age=60",
        "expires": "Fri, 01 Jan 2100 00:00:00 GMT",
    }

    async def cache(response: Response):
        response.headers.update(kept)

    async with serving(cluster, routes_of(app, dependencies=[Depends(cache)])) as site:
        answers = [await site.post("/shop/buy?key=a", {"how": how}) for how in ("", "own")]
        answers += [await site.post(f"/shop/{name}?key=a") for name in ("busy", "hang")]
    found = {one.status: {name: one.headers[name] for name in kept if name in one.headers} for one in answers}
    assert found == {200: kept, 400: kept, 429: {"cache-control": "no-store"}, 504: {"cache-control": "no-store"}}


# ------------------------------------------------------------------------------------------------------- own routes


@pytest.mark.parametrize("prefix", ["", "/mounted"])
@pytest.mark.parametrize(
    ("caught", "statuses"), [(KeyError, [504, 502, 500]), (trio.TooSlowError, [418, 502, 500]), (Exception, [418] * 3)]
)
async def test_an_own_route_invites_no_retry_and_its_error_handlers_come_first(cluster, prefix, caught, statuses):
    (one,) = await cluster.start(1, app)
    web = FastAPI(lifespan=lambda program: publish(program, one.node))
    inner = FastAPI() if prefix else web
    inner.add_exception_handler(caught, lambda _request, _error: Response(status_code=418))

    @inner.get("/{name}")
    async def own(name: str) -> None:
        call = one.node.within(1).call
        await (call(buy, "k", "python") if name == "bug" else call(hang if name == "late" else busy, "k"))

    if prefix:
        web.mount(prefix, inner)
    transport = httpx.ASGITransport(web, raise_app_exceptions=False)
    async with running_program(web), httpx.AsyncClient(transport=transport, base_url="http://localhost") as client:
        answers = [await client.get(f"{prefix}/{name}") for name in ("late", "busy", "bug")]
    assert [answer.status_code for answer in answers] == statuses
    assert not any("retry-after" in answer.headers or CARD in answer.text for answer in answers)


# ------------------------------------------------------------------------------------------------ fields of a route


def decorated(function):
    @wraps(function)
    async def wrapper(*args, **kwargs):
        return await function(*args, **kwargs)

    return wrapper


async def price(request: Request, *, discount: int) -> int:
    return 100 - discount


async def quote(request: Request, **fields: int) -> int:
    return 100 - fields["discount"]


@pytest.mark.parametrize("function", [price, quote])
@pytest.mark.parametrize("wrap", [partial, decorated])
async def test_a_keyword_that_partial_has_bound_is_no_field(cluster, function, wrap):
    service = Service("shop")
    service.on("price")(wrap(partial(function, discount=5)))
    async with serving(cluster, web := routes_of(service), service) as site:
        assert (await site.post("/shop/price")).json == 95
        assert (await site.post("/shop/price", {"discount": 100})).status in {400, 422}
    assert "discount" not in str(web.openapi())


async def test_the_header_of_the_last_event_is_read_as_the_type_of_its_parameter(cluster):
    service = Service("shop")

    @service.on("lines")
    async def lines(request: Request, last_event_id: int = 0) -> AsyncIterator[dict[str, int]]:
        yield {"id": last_event_id + 1}

    async with serving(cluster, routes_of(service), service) as site:
        assert (await site.fetch("GET", "/shop/lines", last_event_id="3")).events[0].id == "4"
        assert (await site.fetch("GET", "/shop/lines", last_event_id="three")).status == 422


# ---------------------------------------------------------------------------------------------------- a missing key


async def test_a_request_without_its_key_is_told_so_and_logs_no_failure(cluster, caplog):
    tabs = Service("tabs")
    drinks = tabs.own_keys(int, replicas=0)

    @tabs.on("add", once=True)
    async def add(request: Request) -> None:
        drinks.of(request).state += 1

    @tabs.on("watch", idempotent=True, shared=True)
    async def watch(request: Request) -> AsyncIterator[int]:
        yield drinks.of(request).view

    @tabs.on("talk", shared=True)
    async def talk(channel: Channel[int, int]) -> None:
        await channel.send(drinks.of(channel.request).view)

    @tabs.on("show", once=False)
    async def show(request: Request) -> int:
        return drinks.of(request).state

    @tabs.on("forget")
    async def forget(request: Request) -> int:
        return await request.node.call(show, None)

    async with serving(cluster, routes_of(tabs), tabs) as site:
        problems = [(await site.post("/tabs/add")).json, (await site.fetch("GET", "/tabs/watch")).events[-1].data]
        async with site.connect("WS", "/tabs/talk") as socket:
            problems.append((await socket.receive())["problem"])
        problems.append((await site.post("/tabs/show")).json)
        assert {(problem["status"], "add ?key=" in problem["detail"]) for problem in problems} == {(400, True)}
        # Only their runs show that the last three need a key, and they may have called others by then.
        assert [problem["maybe_executed"] for problem in problems] == [False, True, True, True]
        assert [record for record in caplog.records if record.levelname == "ERROR"] == []

        # A handler that leaves out a key has a bug, for which the client is not to blame.
        assert (await site.post("/tabs/forget?key=a")).status == 500
        assert "calls without a key have no state" in caplog.text


async def test_a_shared_stream_may_do_without_a_key(cluster):
    tabs = Service("tabs")
    drinks = tabs.own_keys(int, replicas=0)

    def text_for(request):
        return "choose a table" if request.key is None else f"{drinks.of(request).view} drinks"

    @tabs.on("watch", idempotent=True, shared=True)
    async def watch(request: Request) -> AsyncIterator[str]:
        yield text_for(request)

    @tabs.on("talk", shared=True)
    async def talk(channel: Channel[int, str]) -> None:
        await channel.send(text_for(channel.request))

    async with serving(cluster, routes_of(tabs), tabs) as site:
        assert (await site.fetch("GET", "/tabs/watch")).events[0].data == "choose a table"
        async with site.connect("WS", "/tabs/talk") as socket:
            assert await socket.receive() == {"item": "choose a table"}


@pytest.mark.parametrize("key", ["a", None])
async def test_a_handler_that_leaves_out_a_key_is_logged_as_failed(cluster, caplog, key):
    tabs = Service("tabs")
    drinks = tabs.own_keys(int, replicas=0)

    @tabs.on("show", once=False)
    async def show(request: Request) -> int:
        return drinks.of(request).state

    @tabs.on("forget")
    async def forget(request: Request) -> int:
        return await request.node.call(show, None)

    [one] = await cluster.start(1, tabs)
    with pytest.raises(HandlerFailed):
        await one.node.call(forget, key)
    errors = [record.getMessage() for record in caplog.records if record.levelname == "ERROR"]
    assert errors == ["the call tabs:forget failed"]


async def test_a_reminder_that_leaves_out_a_key_is_logged_as_failed(cluster, caplog):
    tabs = Service("tabs")
    drinks = tabs.own_keys(int, replicas=0)

    @tabs.on("show", once=False)
    async def show(request: Request) -> int:
        return drinks.of(request).state

    @drinks.on_reminder("close", once=False)
    async def close(request: Request, reminder: Reminder[None]) -> None:
        await request.node.call(show, None)

    @tabs.on("open", once=True)
    async def open_tab(request: Request) -> None:
        await drinks.of(request).remind("close", after=1)

    [one] = await cluster.start(1, tabs)
    await one.node.call(open_tab, "a")
    await trio.sleep(10)
    assert "reminder" in [getattr(record, "unanswered", None) for record in caplog.records]


async def test_a_recipe_refuses_a_request_without_its_key_before_the_handler_begins(cluster):
    async def load(node, key) -> int:
        return 1

    recipes = [
        Cache("cache", int, load=load, fresh_for=1),
        KeyValue("values", int, replicas=0),
        Locks("locks", replicas=0),
        Schedule("jobs", replicas=0),
        Workflows("flows"),
    ]
    posts = "cache/get", "cache/refresh", "cache/invalidate", "locks/ticket", "locks/holders", "jobs/status"
    streams = "values/watch", "flows/watch", "locks/acquire?ticket=1"
    async with serving(cluster, routes_of(*recipes), *recipes) as site:
        problems = [(await site.post(f"/{path}")).json for path in posts]
        problems.append((await site.post("/locks/renew", {"ticket": 1})).json)
        problems += [(await site.fetch("GET", f"/{path}")).events[-1].data for path in streams]
        found = {
            (problem["status"], "add ?key=" in problem["detail"], problem["maybe_executed"]) for problem in problems
        }
        assert found == {(400, True, False)}
        assert (await site.post("/jobs/statuses")).json == {}
        assert (await site.post("/cache/get?key=a")).json == 1
