"""The dashboard's views keep users' data private, change nothing, and read bounded amounts."""

import json
import re
from contextlib import suppress

import pytest
import trio

from swimring import CallError
from swimring.admin.http.http_types import HttpRequest
from swimring.admin.http.inspection_right import InspectionRight
from swimring.admin.http.recent_calls import MOST_FAULTS, RECENT_CALLS
from swimring.service import builtin_api
from tests.support.access import access_teams
from tests.support.access.access_teams import teams  # noqa: F401
from tests.support.monitoring.admin_ports import TOKEN, WITH_TOKEN, start_ports
from tests.support.monitoring.marked_shop import buy, fail, follow, nap, orders, put, shop
from tests.support.simulation.rare_probes import RARE_PROBES

SHOWN_BY_0_10 = {"/api/running": {"task"}, "/api/keys": {"run"}}
"""The tasks below a running handler, and the recently called keys."""


async def body_of(response):
    if isinstance(response.body, bytes):
        return response.body.decode()
    pieces = []

    async def send(piece):
        pieces.append(piece.decode())

    with trio.move_on_after(1):
        await response.body(send)
    return "".join(pieces)


async def markers_by_path(port, headers, idempotency_key):
    """Ask every route of the port about everything that has a marker."""
    common = {"name": port.node.name, "roles": "", "token": TOKEN}  # in a URL, the token must not count
    queries = [{"service": "shop", "key": "ada", "handler": handler} for handler in ("put", "nap", "fail")]
    queries += [
        {"service": "orders", "key": "", "handler": "buy", "status": "failed", "id": "MARK-run"},
        {"service": "orders", "key": "retried", "handler": "reminder run", "status": "running", "id": "retried"},
    ]
    found = {}
    for path in port.routes._views:
        for query in queries:
            body = await body_of(await port.respond(path, headers, **common, **query))
            for marker in re.findall(r"MARK-([a-z]+)", body.replace(idempotency_key, "MARK-idempotency")):
                found.setdefault(path, set()).add(marker)
    return found


@pytest.mark.parametrize("visitor", ["without a token", "with a wrong token", "without --admin-inspect"])
async def test_no_marker_reaches_a_visitor_that_did_not_in_0_10(cluster, visitor):
    (port,) = await start_ports(cluster, 1, shop, orders)
    node = port.node
    await node.call(put, "ada", "MARK-state", "MARK-reminder")
    await buy.start(node, "MARK-run", "MARK-card")
    await buy.start(node, "retried", "down")
    with suppress(CallError):
        await node.call(fail, "ada")
    await trio.sleep(30)  # the run's key closes; 0.10 lists open keys
    (step,) = await orders.steps(node, "retried")
    async with trio.open_nursery() as nursery:
        nursery.start_soon(node.within(100).call, nap, "ada", 50, "MARK-argument")
        right = port.routes.inspection
        headers = {"without a token": {}, "with a wrong token": {"authorization": f"Bearer {TOKEN}x"}}.get(visitor)
        if headers is None:
            port.routes.inspection = InspectionRight()
            headers = WITH_TOKEN
        assert await markers_by_path(port, headers, step.idempotency_key) == SHOWN_BY_0_10
        port.routes.inspection = right
        shown = set().union(*(await markers_by_path(port, WITH_TOKEN, step.idempotency_key)).values())
        assert shown >= {"state", "reminder", "run", "receipt", "idempotency", "task", "error", "try", "problem"}
        nursery.cancel_scope.cancel()


async def test_without_the_token_a_key_with_a_state_looks_like_one_without(cluster):
    port, _ = await start_ports(cluster, 2, shop)
    before = await port.read("/api/key", {}, service="shop", key="ada")
    await port.node.call(put, "ada", "tea", "mail")
    assert await port.read("/api/key", {}, service="shop", key="ada") | {"now": 0} == before | {"now": 0}


async def test_the_right_to_inspect_allows_no_order(cluster):
    (port,) = await start_ports(cluster, 1, shop)
    headers = WITH_TOKEN | {"content-type": "application/json"}
    order = HttpRequest(method="POST", path="/api/orders/cordon", headers=headers, body=b'{"node": "n1"}')
    assert (await port.routes.respond(order)).status == 403


@pytest.mark.parametrize("key", ["ada", b"\xff\x00"])
async def test_a_view_shows_the_actual_copies_and_neither_makes_a_state_nor_prolongs_one(cluster, key):
    port, *_ = await start_ports(cluster, 3, shop, profile=RARE_PROBES)
    await port.node.call(put, key, "tea")
    line = (await port.read("/api/handler", service="shop", handler="put"))["slowest"][0]["key"]
    view = await port.read("/api/key", service="shop", key=line)
    assert json.loads(view["state"]) == {"text": "tea", "number": 2**53 + 1}
    assert {copy["node"] for copy in view["copies"]} == {view["owner"], view["next_owners"][0]}
    assert (await port.respond("/api/run", WITH_TOKEN, service="shop", id="other")).status == 400
    for _ in range(10):
        assert "state" not in await port.read("/api/key", service="shop", key="other")
        await trio.sleep(20)
        view = await port.read("/api/key", service="shop", key=line)
    assert "state" not in view


async def test_many_followers_of_a_key_do_not_hide_the_holder_of_its_turn(cluster):
    (port,) = await start_ports(cluster, 1, shop)
    async with trio.open_nursery() as nursery:
        for _ in range(120):
            nursery.start_soon(port.node.call, follow, "k")
        await trio.sleep(1)
        nursery.start_soon(port.node.call, nap, "k", 5)
        await trio.sleep(1)
        assert "nap" in [call["handler"] for call in (await port.read("/api/key", service="shop", key="k"))["running"]]
        nursery.cancel_scope.cancel()


async def test_the_steps_of_a_run_come_in_pages_and_looking_does_not_keep_the_run(cluster):
    (port,) = await start_ports(cluster, 1, orders, profile=RARE_PROBES)
    await buy.start(port.node, "long", "visa", steps=210)
    await trio.sleep(3000)
    first = await port.read("/api/run", service="orders", id="long")
    second = await port.read("/api/run", service="orders", id="long", after=str(first["after"]))
    assert (len(first["steps"]), second["after"]) == (200, None)
    assert [step["number"] for step in first["steps"] + second["steps"]] == list(range(1, 212))
    await trio.sleep(700)
    assert (await port.respond("/api/run", WITH_TOKEN, service="orders", id="long")).status == 400


@pytest.mark.parametrize("count", [350, pytest.param(10_000, marks=pytest.mark.release)])
async def test_a_view_reads_one_page_of_many_runs(cluster, count):
    (port,) = await start_ports(cluster, 1, orders)
    await buy.start(port.node, "first", "sold out")
    await trio.sleep(1)
    ask = port.node.peer(port.node.name).request
    stored = await builtin_api.send(ask, builtin_api.read_key, "orders", b"first")
    for number in range(count - 1):
        copy = {"state": stored.state, "reminders": [], "replace": True}
        await builtin_api.send(ask, builtin_api.write_state, "orders", b"%d" % number, **copy)
    first = await port.read("/api/runs", service="orders", status="failed")
    before = port.node.statistics().ownership.storage.statements
    second = await port.read("/api/runs", service="orders", status="failed", after=first["after"])
    after = port.node.statistics().ownership.storage.statements
    assert len({run["id"] for run in first["runs"] + second["runs"]}) == 200
    assert [after[kind].batches - before[kind].batches for kind in ("find", "take", "save")] == [1, 0, 0]


async def test_the_lists_of_a_handler_are_short_and_an_old_incident_hides_no_new_one(cluster):
    (port,) = await start_ports(cluster, 1, shop)
    for number in range(30):
        await port.node.call(nap, f"old {number}", 0.1 + number / 1000)
        with suppress(CallError):
            await port.node.call(fail, f"k{number}")
    await trio.sleep(60)
    await port.node.call(nap, "new", 0.01)
    slowest = (await port.read("/api/handler", service="shop", handler="nap"))["slowest"]
    assert [call["key"] for call in slowest] == ["old 29", "old 28", "old 27", "old 26", "old 25", "new"]
    faults = (await port.read("/api/handler", service="shop", handler="fail"))["faults"]
    assert [call["key"] for call in faults] == [f"k{29 - number}" for number in range(MOST_FAULTS)]
    assert RECENT_CALLS not in json.dumps(await port.read("/api/cluster"))
    await trio.sleep(300)
    assert (await port.read("/api/handler", service="shop", handler="nap"))["slowest"] == []


@pytest.mark.parametrize(("identity", "may_read"), [("orders", False), ("ops", True)])
async def test_a_view_has_the_rights_of_its_node_under_the_access_file(cluster, teams, identity, may_read):  # noqa: F811
    (owner,) = await start_ports(cluster, 1, access_teams.inventory, tls=teams["inventory"])
    (port,) = await start_ports(cluster, 1, tls=teams[identity])
    await owner.node.call(access_teams.put, "tea", 7)
    handler = await port.read("/api/handler", service="inventory", handler="put")
    key = await port.read("/api/key", service="inventory", key="tea")
    node = await port.read("/api/member", name=owner.node.name)
    shown = handler["slowest"], key.get("state"), key["copies"], node["tasks"], node["connections"]
    assert {bool(part) for part in shown} == {may_read}
    assert {bool(view["gaps"]) for view in (handler, key, node)} == {not may_read}
    assert await port.findings() == {}
