"""Workflows over HTTP: which routes exist, and whose runs a user can reach."""

from contextlib import asynccontextmanager
from dataclasses import dataclass
from functools import partial
from typing import Annotated

import pytest
from fastapi import FastAPI, Header, HTTPException

from swimring import ConfigError, Request, Service, asgi, upgrade
from swimring.asgi.program_state import publish
from swimring.recipes import WorkflowRun, Workflows
from tests.support.web.asgi_program import RunningProgram

pytestmark = pytest.mark.slow


@dataclass
class User:
    name: str


orders, office = Workflows("orders"), Service("office")
confirmed, approved = orders.signal("confirmed", bool, public=True), orders.signal("approved", str)


@orders.workflow("purchase")
async def purchase(run: WorkflowRun, seat: str, customer: User) -> str:
    if not await run.wait(confirmed):
        raise KeyError("the password of the database")
    return f"{seat} for {customer.name}"


@orders.workflow("report")
async def report(run: WorkflowRun) -> int:
    return 7


@office.on("audit")
async def audit(request: Request, admin: str) -> None: ...


async def signed_in(user: Annotated[str, Header()]) -> User:
    return User(user)


async def only_admins() -> str:
    raise HTTPException(403)


@asynccontextmanager
async def serving(cluster, **options):
    [one], web = await cluster.start(1, orders, office), FastAPI()
    web.include_router(asgi.routes(orders, **options))
    web.include_router(asgi.routes(office, given={"admin": only_admins}))
    async with publish(None, one.node) as state:
        yield one.node, RunningProgram(web, state)


GIVEN = {"customer": signed_in}


def test_operators_commands_and_signals_that_are_not_public_have_no_route():
    web = FastAPI()
    web.include_router(asgi.routes(orders, given={"customer": signed_in}))
    commands = {"purchase", "purchase.result", "report", "report.result", "status", "watch", "confirmed"}
    assert set(web.openapi()["paths"]) == {f"/orders/{command}" for command in commands}
    assert "swimring_given" not in str(web.openapi())
    responses = web.openapi()["paths"]["/orders/status"]["post"]["responses"]
    assert ["NoSuchRun" in str(responses[status]) for status in ("404", "409")] == [True, False]


@pytest.mark.parametrize("starter", ["the web client", "a node"])
async def test_only_the_user_in_the_arguments_reaches_a_run(cluster, starter):
    async with serving(cluster, given=GIVEN) as (node, web):
        if starter == "a node":
            await purchase.start(node, "o1", "A7", User("ada"))
        else:
            assert (await web.post("/orders/purchase?key=o1", {"seat": "A7"}, user="ada")).status == 200
        for command, fields in ("status", {}), ("purchase.result", {}), ("confirmed", {"value": False}):
            foreign = await web.post(f"/orders/{command}?key=o1", fields, user="eve")
            missing = await web.post(f"/orders/{command}?key=o2", fields, user="eve")
            assert (foreign.json["title"], foreign.body) == ("NoSuchRun", missing.body.replace(b"o2", b"o1"))
            assert (foreign.status, foreign.json["status"], foreign.json["code"]) == (404, 404, "not_found")
        async with web.connect("GET", "/orders/watch?key=o1", user="ada") as of_ada:  # pages may share a stream
            assert (await of_ada.event()).data["status"] == "running"
            assert b"NoSuchRun" in (await web.fetch("GET", "/orders/watch?key=o1", user="eve")).body
        assert (await web.post("/orders/purchase?key=o1", {"seat": "A7"}, user="eve")).json["title"] == "RunExists"
        forged = {"swimring_given": {"customer": {"name": "ada"}}}
        assert (await web.post("/orders/status?key=o1", forged, user="eve")).status == 422

        assert (await web.post("/orders/confirmed?key=o1", {"value": True}, user="ada")).status == 200
        assert (await web.post("/orders/purchase.result?key=o1", user="ada")).json == "A7 for ada"
        assert (await web.fetch("GET", "/orders/watch?key=o1", user="ada")).events[0].data["status"] == "done"


async def test_chosen_routes_keep_a_run_to_its_user(cluster):
    [one], program = await cluster.start(1, orders), FastAPI()
    handlers = {handler.cmd: handler for handler in orders.public_endpoints}
    for operation, command in ("PUT /orders/{key}", "purchase"), ("GET /orders/{key}", "status"):
        program.include_router(asgi.route(operation, handlers[command], given=GIVEN))
    with pytest.raises(ConfigError, match="none of these handlers"):
        asgi.route("GET /orders/{key}", handlers["status"], given={"costumer": signed_in})
    async with publish(None, one.node) as state:
        web = RunningProgram(program, state)
        await web.fetch("PUT", "/orders/o1", b'{"seat": "A7"}', content_type="application/json", user="ada")
        assert [(await web.fetch("GET", "/orders/o1", user=user)).status for user in ("ada", "eve")] == [200, 404]


async def test_a_run_without_the_user_among_its_arguments_belongs_to_its_starter(cluster):
    async with serving(cluster, given=GIVEN) as (node, web):
        await web.post("/orders/report?key=r1", user="ada")
        await report.start(node, "r2")
        assert (await web.post("/orders/report.result?key=r1", user="ada")).json == 7
        assert (await web.post("/orders/report?key=r1", user="eve")).json["title"] == "RunExists"
        for run_id, user in ("r1", "eve"), ("r2", "ada"):
            assert (await web.post(f"/orders/report.result?key={run_id}", user=user)).json["title"] == "NoSuchRun"


async def test_a_run_that_takes_only_the_tenant_belongs_to_its_starter(cluster):
    flows = Workflows("flows")

    @flows.workflow("export")
    async def export(run: WorkflowRun, tenant: str) -> str:
        return tenant

    @flows.workflow("invite")
    async def invite(run: WorkflowRun, tenant: str, customer: User) -> None: ...

    async def acme() -> str:
        return "acme"

    [one], program = await cluster.start(1, flows), FastAPI()
    program.include_router(asgi.routes(flows, given={"tenant": acme, "customer": signed_in}))
    async with publish(None, one.node) as state:
        web = RunningProgram(program, state)
        await web.post("/flows/export?key=e1", user="ada")
        assert (await web.post("/flows/export.result?key=e1", user="ada")).json == "acme"
        assert (await web.post("/flows/export.result?key=e1", user="eve")).json["title"] == "NoSuchRun"


@pytest.mark.parametrize("of_workflows", [{}, {"customer": signed_in}])
def test_a_name_of_given_that_cannot_restrict_the_runs_is_refused(of_workflows):
    with pytest.raises(ConfigError, match=r"admin.*a workflow of orders"):
        asgi.routes(orders, office, given={**of_workflows, "admin": only_admins})


async def test_a_user_keeps_a_run_when_the_class_of_users_is_upgraded(cluster):
    @upgrade(2, lambda old: {"login": old["name"]})
    @dataclass
    class Account:
        login: str

    def program(kind):
        flows, web = Workflows("flows"), FastAPI()

        @flows.workflow("count")
        async def count(run: WorkflowRun) -> int:
            return 7

        @flows.workflow("invite")
        async def invite(run: WorkflowRun, customer: kind) -> None: ...

        async def customer(user: Annotated[str, Header()]):
            return kind(user)

        web.include_router(asgi.routes(flows, given={"customer": customer}))
        return flows, web

    flows, web = program(User)
    [old] = await cluster.start(1, flows)
    async with publish(None, old.node) as state:
        await RunningProgram(web, state).post("/flows/count?key=c1", user="ada")
    flows, web = program(Account)
    [new] = await cluster.start(1, flows)
    await old.drain()
    async with publish(None, new.node) as state:
        result = partial(RunningProgram(web, state).post, "/flows/count.result?key=c1")
        assert (await result(user="ada")).json == 7
        assert (await result(user="eve")).json["title"] == "NoSuchRun"


async def test_a_user_does_not_see_the_text_of_an_undeclared_error(cluster):
    async with serving(cluster, given=GIVEN) as (node, web):
        await web.post("/orders/purchase?key=o1", {"seat": "A7"}, user="ada")
        await web.post("/orders/confirmed?key=o1", {"value": False}, user="ada")
        result = await web.post("/orders/purchase.result?key=o1", user="ada")
        status = await web.post("/orders/status?key=o1", user="ada")
        assert (result.json["title"], status.json["error"]) == ("RunFailed", "RunFailed")
        assert b"password" not in result.body + status.body
        assert "password" in (await orders.status(node, "o1")).problem


async def test_without_given_every_client_reaches_every_run(cluster):
    async with serving(cluster, any_key=True) as (_, web):
        await web.post("/orders/report?key=r1")
        assert (await web.post("/orders/report.result?key=r1")).json == 7


async def test_a_web_client_cannot_start_a_workflow_that_is_not_public_but_gets_its_result(cluster):
    flows = Workflows("flows")

    @flows.workflow("refund", public=False)
    async def refund(run: WorkflowRun, customer: User, cents: int) -> int:
        return cents

    [one], program = await cluster.start(1, flows), FastAPI()
    program.include_router(asgi.routes(flows, given={"customer": signed_in}))
    async with publish(None, one.node) as state:
        web = RunningProgram(program, state)
        assert (await web.post("/flows/refund?key=r1", {"cents": 999}, user="eve")).status == 404
        await refund.start(one.node, "r1", User("ada"), 30)
        assert (await web.post("/flows/refund.result?key=r1", user="ada")).json == 30
        assert (await web.post("/flows/refund.result?key=r1", user="eve")).json["title"] == "NoSuchRun"
